"""A recorded step trains as an eager one does, never waits, and is dropped if it cannot be trusted."""

import itertools
import logging

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import degan.settings
from degan.core.runtime.training import Training
from degan.data.base import Batch, ImageSource
from degan.data.shard import Shard
from degan.models.projected import ProjectedDiscriminator
from degan.settings import dotted
from degan.training import build
from degan.training.device import capture
from degan.training.gan import frechet_loss, gan_pair
from degan.training.loading.loader import Loader
from degan.utils import device_backend
from peers.types import Slice
from tests.golden import cases, runs
from tests.support.devices import REAL, assert_same, counted, on_device
from tests.support.pretrained import RANDOM, random_resnet, small_efficientnet

pytestmark = pytest.mark.slow

SMALL = {
    "model": {"name": "mlp", "latent": 2, "hidden": 3, "image_size": 8},
    "mode": {"name": "local", "updates": "alternating"},
    "regularisation": {"reconstruction": 2, "reconstruction_fades_after": 20, "warm_start": 8},
    "optimiser.decay_after": 10,
}
SOAP = {"optimiser.algorithm": "soap", "optimiser.refresh_delay": 3}
RECIPE = {"mode.name": "local", "regularisation.warm_start": 7, "optimiser.decay_after": 2}
RECIPE |= {"regularisation.reconstruction_fades_after": 3}
PHOTOS = RECIPE | {"recipe": "photos"}
PHOTOS["model"] = {"name": "projected", "features": RANDOM, "latent": 4, "width": 2, "min_width": 2, "head_width": 2}
CLASSES = {"conditional": True, "class_statistics": True}


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("weights")
    random_resnet(folder, below="layer4")
    return folder


class Trainer:
    def __init__(self, values, device, weights=None):
        if weights:
            pytest.MonkeyPatch().setenv("DEGAN_CACHE", str(weights))
        small_efficientnet(pytest.MonkeyPatch())
        pytest.MonkeyPatch().setattr(frechet_loss, "RENEW_EVERY", 3)
        # A real GPU then repeats its results too.
        torch.use_deterministic_algorithms(bool(REAL))
        blocks = {"name": "a", "data": {"name": "digits", "batch_size": 2, "flip": True}}
        self.settings = degan.settings.build(dotted.with_values(blocks, values))
        side = self.settings.image_size
        pixels = np.random.default_rng(0).integers(256, size=(7, 3, side, side))
        source = ImageSource(pixels, np.arange(7) % 3, "abc")
        self.shard = Shard(source, np.arange(7), 0, 0, 2, flips=True)
        self.shard.reader = Loader(self.settings, 0, source, device)
        self.learner = build.of_source(self.settings, source, 0, device)
        self.learner.adapt_to(self.shard)
        self.lines, self.losses = [], []
        self.training = Training(self.settings, self.learner, self.lines.append)
        self.training.copies, self.training.may_lag = False, True
        torch.manual_seed(1)

    def steps(self, count, is_broken=False):
        def next_batch():
            samples, labels = self.shard.next_batch()
            return Batch(samples * (torch.nan if is_broken else 1), labels)

        for _ in range(count):
            self.learner.scale_rates(1 / (1 + len(self.losses) % 3))
            self.training.begin(next_batch)
            self.training.train()
            self.training.end()
            self.losses.append(self.training.losses)
        return self

    def state(self):
        self.training.settle()
        (vectors, counters), (local, local_counters) = self.learner.state(), self.learner.local_state()
        return vectors | local | self.learner.random_state() | counters | local_counters


def both_ways(values, device, train, weights=None):
    """The trainer that captures, after checking that it ends as an eager one does."""
    trainers, states = [], []
    for captures in (False, "auto"):
        trainers.append(Trainer({"capture": captures} | values, device, weights))
        train(trainers[-1])
        states.append(trainers[-1].state())
    assert trainers[0].learner.captures.replays == 0
    torch.testing.assert_close(*states, rtol=0, atol=0)
    np.testing.assert_equal(*(one.losses for one in trainers))
    return trainers[1]


def assert_captured(trainer):
    assert trainer.learner.captures.is_enabled and trainer.learner.captures.replays


@pytest.mark.parametrize("values", [pytest.param({}, marks=pytest.mark.release), SOAP], ids=["adam", "soap"])
@on_device
def test_200_replays_equal_eager_steps(device, values):
    trainer = both_ways(SMALL | values, device, lambda one: one.steps(218))
    # Each step has one recording, and one for the EMA.
    assert trainer.learner.captures.replays >= 2 * 200


@pytest.mark.costly
@on_device
def test_a_planted_host_value_fails_that_comparison(device):
    """It begins to change only after the worker's own check."""
    pytest.MonkeyPatch().setattr(gan_pair, "scalars", lambda compute: compute())
    with pytest.raises(AssertionError, match="not equal"):
        both_ways(SMALL, device, lambda one: one.steps(25))


OPTIONS = {
    "drawings": RECIPE | CLASSES | {"recipe": "drawings", "model": {"name": "dcgan", "latent": 4, "width": 2}},
    "photos": PHOTOS | {"model.pixel_head": 1},
    "photos with classes": PHOTOS | CLASSES | {"model.class_gain": 10, "model.class_gain_fades_after": 9},
    "local discriminator": SMALL | SOAP | {"keep_local": ["discriminator"], "discriminator_steps": 2},
    "penalties": SMALL | {"loss": "wasserstein_gp", "regularisation.r1_gamma": 1, "optimiser.clip": 0.1},
    "accumulation": SMALL | {"optimiser.accumulate": 2, "optimiser.weight_decay": 0.1},
    "augmentation": SMALL | {"regularisation.augment": ["color", "translation", "cutout"]},
    "frechet": SMALL | {"regularisation.frechet": 2, "regularisation.warm_start": 0, "conditional": True},
    "float16": SMALL | {"optimiser.mixed_precision": "float16"},
}
OPTIONS["augmentation"]["regularisation.augment_target"] = 0.001


IN_CI = ("photos with classes", "local discriminator", "accumulation", "frechet", "float16")


@pytest.mark.costly
@pytest.mark.parametrize(
    "name", [pytest.param(one, marks=() if one in IN_CI else pytest.mark.release) for one in OPTIONS]
)
@on_device
def test_each_option_is_replayed(device, name, weights):
    assert_captured(both_ways(OPTIONS[name], device, lambda one: one.steps(14), weights))


@on_device
def test_a_new_stage_gets_its_own_recording(device, weights):
    def train(trainer):
        trainer.steps(7).learner.set_progress(0.9)
        trainer.steps(7)

    values = PHOTOS | {"conditional": True, "model.image_size": 128, "regularisation.warm_start": 0}
    assert both_ways(values, device, train, weights).learner.captures.replays == 2 * 2 * 2


@pytest.mark.parametrize("values", [{}, SOAP | {"keep_local": ["discriminator"]}], ids=["adam", "local soap"])
@on_device
def test_a_skipped_replay_changes_no_weight_statistic_moment_or_step_count(device, values):
    def train(trainer):
        before = trainer.steps(16).state()
        trainer.training.may_lag = False
        after = trainer.steps(1, is_broken=True).state()
        changed = [name for name in before if not np.array_equal(before[name], after[name])]
        assert {name for name in changed if "num_batches" not in name} == {"latents", "batches"}

        # The host hears of these skips late.
        trainer.training.may_lag = True
        after = trainer.steps(1, is_broken=True).steps(4).state()
        assert after["generator"] == after["applied"] == 20
        assert trainer.training.guard.counts == {"own_not_finite": 4} and len(trainer.lines) == 1
        assert np.isfinite(trainer.learner.parameters((0, trainer.learner.size))).all()

    assert_captured(both_ways(SMALL | values, device, train))


@pytest.mark.parametrize("has_peers", [False, True])
@on_device
def test_an_exchange_of_gradients_skips_as_on_the_cpu(device, has_peers):
    """The peers' gradients count although the worker's own is not finite, but its local network rests."""
    mode = {"name": "partial_exchange", "exchange": "gradients", "updates": "alternating"}
    values = SMALL | {"mode": mode, "keep_local": ["discriminator"], "regularisation": {}}
    states = []
    for trainer in Trainer(values, torch.device("cpu")), Trainer(values, device):
        training, size = trainer.training, trainer.learner.size
        of_peers = np.full(size, 0.01 * has_peers, np.float32)
        for step in range(12):
            batch = trainer.shard.next_batch()
            batch = batch._replace(samples=batch.samples * (torch.nan if step in (2, 7, 8) else 1))
            training.begin(lambda batch=batch: batch)
            if training.can_step_on_device:
                with training.step_on_device() as gradient:
                    gradient.add(Slice(0, size), of_peers)
            else:
                training.apply(training.gradient() + of_peers)
        states.append({name: one for name, one in trainer.state().items() if name != "device"})
    assert_captured(trainer)
    assert (states[1]["generator"], states[1]["discriminator.local"]) == (12 if has_peers else 9, 9)
    assert_same(*states)


@on_device
def test_a_diverged_training_stops(device):
    with pytest.raises(degan.settings.UsageError, match="diverged"):
        Trainer(SMALL, device).steps(60, is_broken=True)


@pytest.mark.costly
@pytest.mark.parametrize(
    "change",
    ["join", "resume", *(pytest.param(one, marks=pytest.mark.release) for one in ("reset", "shard", "callback"))],
)
@on_device
def test_replays_follow_a_state_that_was_replaced(device, change):
    def train(trainer):
        learner = trainer.steps(4).learner
        trainer.training.settle()
        earlier, local = learner.state(), learner.local_state()
        trainer.steps(3).training.settle()
        if change == "join":
            learner.load(*earlier)
        elif change == "resume":
            learner.load_local_state(*local)
        elif change == "reset":
            learner.reset_optimisers()
        elif change == "shard":
            trainer.shard.replace_samples(np.arange(4))
            learner.adapt_to(trainer.shard)
        else:
            with learner.lent(0):
                pass
        replays = learner.captures.replays
        trainer.steps(9)
        assert learner.captures.replays > replays or not trainer.settings.capture

    both_ways(SMALL | SOAP | CLASSES | {"regularisation.warm_start": 0}, device, train)


@pytest.mark.costly
@pytest.mark.parametrize(
    "mode",
    [
        ("mode.codec=sign", "mode.updates=alternating", "optimiser.algorithm=soap"),
        ("mode.exchange=gradients", "mode.own=lookahead", "mode.updates=alternating"),
        ("mode.exchange=gradients", "mode.slack=0", "keep_local=[discriminator]", "discriminator_steps=2"),
        ("mode={name: federated, local_steps: 1, fraction: 1}",),
    ],
    ids=["updates", "lookahead", "local discriminator", "federated"],
)
@on_device
def test_two_workers_end_alike_with_and_without_replays(device, mode, tmp_path):
    small = "model.hidden=8", "model.latent=4", "model.image_size=8", "peers=2", "run.steps=12", f"device={device}"
    found = []
    with Heard() as lines:
        for captures in ("false", "true"):
            out = tmp_path / captures
            runs.live(degan.settings.load("smoke", [*cases.QUIET, *small, *mode, f"capture={captures}"]), out)
            found.append([load_file(file) for file in sorted(out.glob("w*/checkpoints/000012/*.safetensors"))])
    torch.testing.assert_close(*found, rtol=0, atol=0)
    assert found[0] and sum("is captured" in line for line in lines) == 2


class Heard(logging.Handler):
    """A context with the lines about capturing."""

    def __enter__(self):
        self.lines = []
        for name in ("device.capture", "learner.masked"):
            logger = logging.getLogger(f"degan.training.{name}")
            logger.setLevel(logging.INFO)
            logger.addHandler(self)
        return self.lines

    def __exit__(self, *error):
        pass

    def emit(self, record):
        self.lines.append(record.getMessage())


@pytest.mark.costly
@on_device
def test_a_step_of_the_recipe_has_at_most_1400_operators_and_no_wait(device, weights):
    model = {"model.image_size": 128, "model.two_stages": False, "model.width": 4, "regularisation.warm_start": 0}
    trainer = Trainer(PHOTOS | model | {"conditional": True, "capture": False}, device, weights).steps(3)
    with counted(by_dispatch=True) as counts:
        trainer.steps(1)
    assert 1000 < counts["kernels"] <= 1400 and counts["wait"] == 0


@pytest.mark.costly
@on_device
def test_a_replay_neither_waits_nor_sends_its_images(device):
    trainer = Trainer(SMALL | SOAP, device).steps(15)
    with counted(is_this_thread=True) as counts:
        trainer.steps(4)
    assert counts["wait"] == 0 and counts["bytes_to_device"] < 4 * 2 * 3 * 8 * 8


FAULTS = {
    "counts": lambda calls, values: values * (1 + next(calls)),
    "waits": lambda calls, values: values / float(values.detach().abs().max()),
    "draws": lambda calls, values: values + 0 * float(torch.rand(())),
}


@pytest.mark.parametrize("fault", FAULTS)
@on_device
def test_a_step_that_cannot_be_replayed_is_reported_once_and_trains_eagerly(device, fault):
    def train(trainer):
        def hook(network, inputs, outputs):
            # It follows the steps, whatever else has called the network.
            return FAULTS[fault](itertools.count(len(trainer.losses)), outputs)

        trainer.learner.generator.module.register_forward_hook(hook)
        trainer.steps(12)

    with Heard() as lines:
        eager, trainer = (Trainer(SMALL | {"capture": one}, device) for one in (False, True))
        train(eager), train(trainer)
    assert len(lines) == 1 and "cannot be captured" in lines[0] and not trainer.learner.captures.replays
    torch.testing.assert_close(*(one.learner.state() for one in (eager, trainer)), rtol=0, atol=0)
    assert torch.rand(1, device=device).isfinite().all()


@on_device
def test_a_shard_stays_on_the_device_if_it_fits(device):
    source = ImageSource(np.random.default_rng(0).integers(256, size=(30, 3, 8, 8)), np.arange(30) % 3, "abc")
    for free_bytes, is_kept in (4 * 11 * 192, True), (4 * 11 * 192 - 1, False):
        pytest.MonkeyPatch().setattr(device_backend, "free_bytes", lambda device, free=free_bytes: free)
        plain, shard = (Shard(source, np.arange(29, 7, -2), 0, 0, 4, flips=True) for _ in range(2))
        shard.reader = Loader(degan.settings.load("smoke"), 0, source, device)
        for indices in (None, np.arange(9)):
            if indices is not None:
                plain.replace_samples(indices), shard.replace_samples(indices)
            for _ in range(6):
                with counted() as counts:
                    batch = shard.next_batch()
                assert_same(batch, plain.next_batch())
            assert (counts["bytes_to_device"] == 4 * 8) == is_kept


class Custom(nn.Linear):
    pass


def test_only_networks_without_user_code_are_captured_by_default():
    hooked, patched = nn.Linear(2, 2), nn.Linear(2, 2)
    hooked.register_forward_hook(lambda *arguments: None)
    patched.forward = lambda inputs: inputs
    normalised = nn.utils.parametrizations.spectral_norm
    assert all(map(capture.has_user_code, [hooked, patched, nn.Sequential(Custom(2, 2)), normalised(Custom(2, 2))]))
    known = nn.Sequential(normalised(nn.Linear(2, 2)), nn.utils.spectral_norm(nn.Linear(2, 2)), nn.Dropout())
    assert not capture.has_user_code(known) and not capture.has_user_code(ProjectedDiscriminator())


@on_device
def test_a_custom_network_is_not_captured_unless_the_setting_says_so(device):
    for captures in ("auto", True):
        trainer = Trainer(SMALL | {"capture": captures}, device)
        trainer.learner.generator.module.register_forward_hook(lambda *arguments: None)
        with Heard() as lines:
            trainer.steps(7)
        assert bool(trainer.learner.captures.replays) == (captures is True)
        assert any("capture: true" in line for line in lines) == (captures == "auto")
