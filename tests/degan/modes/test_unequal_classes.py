"""Sites with unequal classes: class statistics, the reconstruction loss, the mixture, and MD-GAN with own classes."""

import copy
import json

import numpy as np
import pytest
import torch
from torch import nn

import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.cli import export
from degan.core.job.setup import read
from degan.core.runtime.split_step import SplitStep
from degan.data.base import ImageSource
from degan.data.shard import Shard
from degan.datasets import dataset
from degan.errors import SettingsError, UsageError
from degan.models import class_statistics
from degan.models.class_mixture import ClassMixture, trained_classes
from degan.models.conditional import ConditionalGenerator
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs.lines import read_lines
from degan.trained.saved import Saved
from degan.training.gan.encoder import Encoder
from degan.training.gan.gan_pair import GanPair
from degan.worker.prepare import check_fit
from launch.__main__ import main as launch
from tests.degan.features.arena.test_world import assert_equal_bits, simulated
from tests.golden.runs import live
from tests.support.tiers import at_release

GROUPS = [[0, 1, 2, 3], [4, 5, 6], [7, 8, 9]]
RECIPE = {
    "class_statistics": True,
    "keep_local": ["discriminator"],
    "regularisation": {"reconstruction": 20, "warm_start": 2},
}
CPU = torch.device("cpu")


def experiment(mode, steps=4, groups=GROUPS, **more):
    return degan.settings.build(
        {
            "name": "unequal",
            "peers": 3,
            "device": "cpu",
            "data": {"name": "digits", "batch_size": 16, "split": {"kind": "classes", "groups": groups}},
            "model": {"name": "dcgan", "latent": 8, "width": 8},
            "conditional": True,
            "mode": mode,
            "run": {"steps": steps, "evaluate_every": 0, "snapshot_every": 0},
            **more,
        }
    )


def with_batch_norm(classes=4):
    """A generator whose classes are far apart before its BatchNorm, and which tracks them."""
    generator = ConditionalGenerator(nn.Sequential(nn.BatchNorm1d(2, momentum=None)), 2, classes)
    with torch.no_grad():
        generator.places.weight[:] = 10 * torch.arange(classes)[:, None]
    class_statistics.track_class_mix(generator, classes)
    return generator


def trained_on(generator, labels):
    site = copy.deepcopy(generator)
    site(torch.randn(2000, 2), torch.tensor(labels).repeat(2000 // len(labels)))
    return site


def averaged(sites):
    mean = copy.deepcopy(sites[0])
    for name, buffer in mean.named_buffers():
        buffer.copy_(sum(site.get_buffer(name) for site in sites) / len(sites))
    return mean


def class_means(network, labels):
    with torch.no_grad():
        return [float(network(torch.randn(500, 2), torch.full((500,), label)).mean()) for label in labels]


def test_each_class_is_drawn_as_its_site_has_trained_it():
    torch.manual_seed(0)
    mean = averaged([trained_on(with_batch_norm(), labels) for labels in ([0, 1], [2, 3, 3, 3])])
    # In training, class 2 is a quarter of its batches: sqrt(3) deviations below their mean, less the latents' own.
    expected = pytest.approx([-0.98, 0.98, -1.69, 0.56], abs=0.06)
    assert class_means(class_statistics.calibrated_copy(mean, 2), range(4)) == expected
    assert class_means(mean.eval(), range(4)) != expected


def test_calibrating_leaves_the_generator_and_a_frozen_layer_alone():
    generator = trained_on(with_batch_norm(), [0, 1])
    before = copy.deepcopy(generator.state_dict())
    class_statistics.calibrated_copy(generator, 2)
    assert all(map(torch.equal, before.values(), generator.state_dict().values(), strict=True)) and generator.training

    generator.network[0].eval()
    latents = torch.randn(4, 2)
    assert torch.equal(class_statistics.calibrated_copy(generator, 2)(latents), generator.eval()(latents))


def test_each_class_is_drawn_with_the_mean_image_of_its_sites():
    grey = nn.Sequential(nn.Linear(2, 3 * 8 * 8), nn.Unflatten(1, (3, 8, 8)))
    nn.init.zeros_(grey[0].weight), nn.init.zeros_(grey[0].bias)
    generator = ConditionalGenerator(grey, 2, 3)
    class_statistics.track_class_mix(generator, 3)
    class_statistics.track_means(generator, (3, 8, 8), 3)

    sites = []
    # Class 1 is red at one site, and green in three times as many images at the other. Class 2 has no mean.
    for labels, channels in (([0, 0, 2, 1], [2, 0, 2]), ([0, 1, 1, 1], [2, 1, 2])):
        sites.append(copy.deepcopy(generator))
        means = 0.6 * torch.eye(3)[channels][:, :, None, None].expand(3, 3, 8, 8)
        sites[-1](torch.randn(4, 2), torch.tensor(labels))
        class_statistics.record_means(sites[-1], means, torch.tensor([True, True, False]), torch.tensor(labels))

    drawn = class_statistics.calibrated_copy(averaged(sites), 2)(torch.randn(3, 2)).mean(dim=(2, 3))
    assert torch.allclose(drawn, torch.tensor([[0, 0, 0.6], [0.15, 0.45, 0], [0, 0, 0]]), atol=1e-5)


def test_a_mixture_draws_a_class_from_its_holders_in_their_proportions():
    members = [trained_on(with_batch_norm(), labels).eval() for labels in ([0, 1], [1, 2, 2, 2])]
    for number, member in enumerate(members):
        nn.init.zeros_(member.network[0].weight)
        nn.init.constant_(member.network[0].bias, number)
    mixture = ClassMixture(members, [0.25, 0.75], 2, 4)
    torch.manual_seed(0)
    # Class 1 is half of a quarter of all samples at one site, and a quarter of three quarters at the other.
    assert class_means(mixture, range(3)) == pytest.approx([0, 0.6, 1], abs=0.05)
    assert trained_classes(mixture, 4) == [0, 1, 2] and trained_classes(members[0], 4) == [0, 1]


@pytest.mark.parametrize("images", [1, 2, 200])
@pytest.mark.parametrize("shape", [(3, 8, 8), (1, 2, 2)])
def test_the_latents_of_a_class_are_standard_normal(images, shape):
    random = np.random.default_rng(0)
    pixels = np.concatenate([random.integers(0, 60, (images, *shape)), random.integers(0, 256, (50, *shape))])
    source = ImageSource(pixels.astype(np.uint8), np.repeat([0, 2], [images, 50]), ["few", "absent", "many"])
    encoder = Encoder(Shard(source, np.arange(len(source)), 1, 0, 2), shape, 6, 3, CPU)

    real = source.take(np.arange(20_000) % images)
    noise = torch.randn(len(real), 6, generator=torch.Generator().manual_seed(0))
    latents = encoder(real, torch.zeros(len(real), dtype=torch.int64), noise)
    assert latents.mean(0).abs().max() < 0.05 and (latents.T.cov() - torch.eye(6)).abs().max() < 0.05


@pytest.mark.costly
@pytest.mark.parametrize(
    "mode",
    [
        at_release({"name": "partial_exchange"}),
        {"name": "gossip", "graph": {"kind": "ring"}},
        at_release({"name": "federated", "local_steps": 2, "fraction": 1, "codec": "float16"}),
    ],
    ids=lambda mode: mode["name"],
)
@pytest.mark.learning
def test_every_site_ends_with_a_generator_of_all_classes(mode, tmp_path):
    settings = experiment(mode, model={"name": "dcgan", "latent": 8, "width": 2}, **RECIPE)
    live(settings, tmp_path)
    played = simulated(settings)
    assert_equal_bits(played, tmp_path)

    latents = torch.randn(20, 8)
    for worker in played.workers:
        saved = Saved.load(tmp_path, worker.number)
        played.enter(worker)
        assert saved.drawn_classes == list(range(10))
        assert torch.equal(saved.generate(latents), played.learner.sample(latents))
        mix = saved.network.class_mix
        assert all(mix[group[0]].nonzero().flatten().tolist() == group for group in GROUPS)


@pytest.mark.slow
@pytest.mark.parametrize("updates", ["simultaneous", "alternating"])
def test_the_warm_start_leaves_the_discriminator_out_and_a_resume_does_not_repeat_it(updates):
    settings = experiment({"name": "local"}, **RECIPE)
    first, resumed = (build_setup(settings, 0) for _ in range(2))

    def losses(setup):
        batch, pair = setup.shard.next_batch(), setup.learner
        return {name for section in pair.sections(updates) for name in pair.gradients(section, batch)[1]}

    assert losses(first) == {"r_loss"}
    resumed.restore(first.checkpoint(1, ({}, {})))
    assert [losses(resumed), losses(resumed)] == [{"r_loss"}, {"r_loss", "d_loss", "g_loss"}]


@pytest.mark.slow
@pytest.mark.parametrize("route", ["direct", "all_reduce"])
def test_a_joiner_ends_the_warm_start_with_the_others(route, tmp_path):
    """Beside its small gradients, the norm gate would ban them."""
    values = {"regularisation": {"reconstruction": 20, "warm_start": 30}, "peers": 2}
    values |= {"name": "warm", "data": {"name": "digits", "batch_size": 8}}
    values |= {"model": {"name": "dcgan", "latent": 8, "width": 4}}
    values |= {"mode": {"name": "partial_exchange", "slack": 0, "parts": 1, "route": route}}
    values |= {"run": {"steps": 20, "evaluate_every": 0, "snapshot_every": 0, "log_every": 1}}
    (file := tmp_path / "warm.yaml").write_text(json.dumps(values))
    out = tmp_path / "run"
    assert launch(["local", str(file), "--out", str(out)]) == 0
    assert (
        launch(["local", str(out), "--resume", "--workers", "3", "--set", "run.steps=45", "--set", "bus.min_peers=2"])
        == 0
    )

    for worker in range(3):
        lines = [line for line in read_lines(out / f"w{worker}" / "stats.jsonl") if "r_loss" in line]
        assert lines and all(("d_loss" in line) == (line["step"] > 30) for line in lines)
        assert not lines[-1]["banned"]


@pytest.mark.costly
def test_reconstruction_teaches_the_classes_in_a_few_batches():
    def error(**more):
        optimiser = {"generator_lr": 5e-3, "ema_decay": 0.5}
        model = {"name": "mlp", "latent": 8, "hidden": 32, "image_size": 8}
        played = simulated(experiment({"name": "partial_exchange"}, 90, optimiser=optimiser, model=model, **more))
        real = read(dataset, played.settings).source
        means = torch.stack([real.take(np.flatnonzero(real.labels == label)).mean(0) for label in range(10)])
        samples = played.learner.sample(torch.randn(250, 8, generator=torch.Generator().manual_seed(0)))
        return float((samples.unflatten(0, (25, 10)).mean(0) - means).square().mean())

    assert error(**RECIPE) < error() / 3


@pytest.mark.slow
@pytest.mark.parametrize("classes_fit_a_batch", [True, False])
def test_with_own_classes_a_site_judges_only_what_it_holds(classes_fit_a_batch, monkeypatch):
    judged, made = [], []
    feedback, make_fakes = SplitStep.feedback, SplitStep.make_fakes

    def noting_fakes(self, batches, size, labels):
        fakes = make_fakes(self, batches, size, labels)
        made[:] = zip(torch.cat(fakes).detach().numpy(), labels, strict=True)
        return fakes

    def noting_feedback(self, fake, labels):
        assert [next(label for one, label in made if np.array_equal(one, image)) for image in fake] == list(labels)
        judged.append(set(labels.tolist()))
        return feedback(self, fake, labels)

    monkeypatch.setattr(SplitStep, "make_fakes", noting_fakes)
    monkeypatch.setattr(SplitStep, "feedback", noting_feedback)
    data = {"name": "digits", "batch_size": 200 if classes_fit_a_batch else 4}
    data["split"] = {"kind": "classes", "groups": GROUPS}
    model = {"name": "mlp", "latent": 2, "hidden": 4, "image_size": 8}
    mode = {"name": "multi_discriminator", "own_classes": True, "codec": "raw"}
    played = simulated(experiment(mode, 12, data=data, model=model))

    assert [sorted(set.union(*judged[worker::3])) for worker in range(3)] == GROUPS
    # A discriminator that had been swapped would have learnt a direction for another site's classes.
    for worker, group in zip(played.workers, GROUPS, strict=True):
        played.enter(worker)
        directions = played.learner.modules["discriminator"].directions.weight
        assert directions.any(dim=1).nonzero().flatten().tolist() == group


@pytest.mark.costly
def test_own_classes_over_a_bus_equals_its_simulation(tmp_path):
    settings = experiment({"name": "multi_discriminator", "own_classes": True}, keep_local=["discriminator"])
    live(settings, tmp_path)
    assert_equal_bits(simulated(settings), tmp_path)


@pytest.mark.release
def test_the_mixture_is_the_runs_generator_and_exports(tmp_path):
    settings, run = experiment({"name": "mixture", "codec": "raw"}), tmp_path / "run"
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(settings))
    assert launch(["local", str(tmp_path / "experiment.yaml"), "--out", str(run)]) == 0
    assert_equal_bits(simulated(settings), run)

    alone, latents = simulated(experiment({"name": "local"}, class_statistics=True)), torch.randn(6, 8)
    for worker, group in zip(alone.workers, GROUPS, strict=True):
        alone.enter(worker)
        labels = torch.tensor(group * 2)[:6]
        assert torch.allclose(Saved.load(run, 2).generate(latents, labels), alone.learner.sample(latents, labels))
    for ending in export.KINDS:
        assert export.main([str(run), "--out", str(tmp_path / f"mixture{ending}")]) == 0


NOISY = """
import numpy as np, torch
from torch import nn

class Generator(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 64), nn.BatchNorm1d(64))

    def forward(self, latents):
        noise = torch.randn(len(latents), 64) + np.random.rand()
        return (self.layers(latents) + noise).tanh().view(-1, 1, 8, 8)

def generator():
    return Generator()

def discriminator():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 1))
"""


@pytest.mark.costly
def test_drawing_from_a_custom_generator_with_noise_changes_no_weight(tmp_path):
    def weights(every):
        run = {"steps": 3, "evaluate_every": 0, "snapshot_every": every}
        model = {"name": "own", "latent": 8, "image_size": 8}
        live(experiment({"name": "local"}, model=model, run=run, peers=1, **RECIPE), tmp_path / str(every))
        return Checkpoints(tmp_path / str(every) / "w0/checkpoints", 1).load(3).model

    (tmp_path / "noisy.py").write_text(NOISY)
    try:
        user_code.use(str(tmp_path / "noisy.py"))
        assert all(map(torch.equal, weights(0).values(), weights(1).values(), strict=True))
    finally:
        user_code.give({})


def test_a_class_that_no_site_holds_is_refused():
    settings = experiment({"name": "gossip"}, groups=[[0, 1, 2, 3], [4, 5, 6], [8, 9]], **RECIPE)
    for start in (lambda: check_fit(settings, read(dataset, settings).source), lambda: build_setup(settings, 1)):
        with pytest.raises(UsageError, match=r"data.split: no worker holds the class 7"):
            start()


@pytest.mark.parametrize(
    ("mode", "more", "key"),
    [
        ({"name": "gossip"}, {"conditional": False, "class_statistics": True}, "class_statistics"),
        ({"name": "cellular"}, {"class_statistics": True}, "class_statistics"),
        ({"name": "multi_discriminator"}, RECIPE, "regularisation.reconstruction"),
        ({"name": "multi_discriminator", "own_classes": True}, {"conditional": False}, "mode.own_classes"),
        ({"name": "multi_discriminator", "own_classes": True, "swap_every": 1}, {}, "mode.swap_every"),
        ({"name": "multi_discriminator", "own_classes": True, "reduce": "median"}, {}, "mode.reduce"),
        ({"name": "mixture"}, {"model": None, "conditional": False, "classifier": {"name": "mlp"}}, "mode.name"),
        ({"name": "local"}, {"model": {"name": "mlp"}, **RECIPE}, "regularisation.reconstruction"),
    ],
)
def test_settings_without_an_effect_are_refused(mode, more, key):
    with pytest.raises(SettingsError, match=f"^{key}: "):
        GanPair(experiment(mode, **more), (2,), 0, CPU, 10)
