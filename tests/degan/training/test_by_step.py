"""What follows the steps so far: the rates, the EMA, the reconstruction, the class gain and the augmentation."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import degan.settings
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.data.shard import Shard
from degan.datasets import load
from degan.errors import SettingsError
from degan.settings import dotted
from degan.storage.artifacts import learner_state
from degan.training import build
from degan.training.gan.augment import ADAPTATION_RATE, AdaptiveAugmentation
from tests.golden.runs import live
from tests.support.devices import counted, on_device
from tests.support.pretrained import RANDOM, random_resnet

CPU = torch.device("cpu")
MLP = {"model": {"name": "mlp", "latent": 2, "hidden": 3, "image_size": 8}}
PROJECTED = {"name": "projected", "features": RANDOM, "latent": 4, "width": 2, "min_width": 2, "head_width": 2}
# The recipe for photos, in which everything has begun to change after two steps.
RECIPE = {
    "recipe": "photos",
    "conditional": True,
    "model": PROJECTED | {"class_gain": 10, "class_gain_fades_after": 1},
    "optimiser.decay_after": 2,
    "regularisation": {"reconstruction_fades_after": 2, "warm_start": 1, "augment_target": 0.001},
    "run": {"evaluate_every": 0, "snapshot_every": 0},
}


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("weights")
    random_resnet(folder)
    return folder


@pytest.fixture(autouse=True)
def cache(weights, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(weights))


def settings_of(values):
    return degan.settings.build(dotted.with_values({"name": "a", "data": {"name": "digits", "batch_size": 4}}, values))


class Trainer:
    """A lone worker."""

    def __init__(self, values, device=CPU):
        settings = settings_of(values)
        source = load(settings.data, settings.image_size, "train")
        self.shard = Shard(source, np.arange(40), 1, 0, 4, False)
        self.pair = build.of_source(settings, source, 0, device)
        self.pair.adapt_to(self.shard)
        self.training = Training(settings, self.pair, print)

    def step(self):
        self.training.begin(self.shard.next_batch)
        self.training.train()
        self.training.end()
        return self.training.losses


def test_adam_with_a_decay_equals_torchs_adam_with_that_schedule():
    pair = Trainer(MLP | {"optimiser": {"decay_after": 3, "generator_lr": 0.1, "discriminator_lr": 0.1}}).pair
    values = torch.nn.Parameter(torch.tensor(pair.parameters((0, pair.size))))
    adam = torch.optim.Adam([values], lr=0.1, betas=(0.5, 0.999))
    schedule = torch.optim.lr_scheduler.LambdaLR(adam, lambda done: min(1, (3 / (done + 1)) ** 0.5))
    for gradient in torch.randn(12, pair.size, generator=torch.Generator().manual_seed(0)):
        assert pair.rate == pytest.approx(schedule.get_last_lr()[0])
        values.grad = gradient.clone()
        adam.step()
        schedule.step()
        pair.apply((0, pair.size), gradient)
        torch.testing.assert_close(torch.tensor(pair.parameters((0, pair.size))), values.data)


def test_soap_with_a_decay_equals_soap_with_those_rates():
    decayed, by_hand = (Trainer(MLP | {"optimiser": {"algorithm": "soap", "decay_after": after}}) for after in (3, 0))
    for step in range(1, 13):
        by_hand.pair.scale_rates(min(1, (3 / step) ** 0.5))
        assert decayed.step() == pytest.approx(by_hand.step(), rel=1e-6)
    torch.testing.assert_close(decayed.pair.live_tensors(), by_hand.pair.live_tensors(), rtol=0, atol=1e-7)


@pytest.mark.parametrize(("step", "span"), [(3000, 100), (8000, 160), (100_000, 1000)])
def test_the_ramped_ema_spans_its_share_of_the_steps_between_both_limits(step, span):
    pair = Trainer(MLP | {"optimiser": {"ema_decay": 0.999, "ema_ramp": 0.02}}).pair
    pair.load({}, {"applied": step - 1})
    pair.generator.values.data.fill_(1.0)
    pair.ema.values.data.fill_(0.0)
    pair.average((0, pair.size))
    assert pair.ema.dense_values.read().tolist() == pytest.approx([1 / span] * pair.ema.size)


def test_the_reconstruction_fades_by_the_batches_also_after_a_checkpoint():
    still = MLP | {"optimiser.generator_lr": 1e-30, "regularisation.reconstruction": 2}
    constant, fading = (Trainer(still | {"regularisation.reconstruction_fades_after": after}) for after in (0, 2))
    shares = [fading.step()["r_loss"] / constant.step()["r_loss"] for _ in range(4)]
    assert shares == pytest.approx([1, 1, 2 / 3, 2 / 4])
    assert learner_state.counters(fading.pair)["batches"] == 4


def test_a_fading_class_gain_ends_as_a_gain_of_one_and_slows_no_other_weight():
    values = {"model": PROJECTED | {"class_gain": 4, "class_gain_fades_after": 2}, "conditional": True}
    pair = Trainer(values | {"optimiser": {"generator_lr": 0.01}}).pair
    weights = dict(pair.generator.module.named_parameters())
    for speed_up in (4, 4, 8 / 3, 2, 8 / 5, 8 / 6, 8 / 7, 1, 1, 1):
        before = {name: one.data.clone() for name, one in weights.items()}
        # With a constant gradient, Adam moves each weight by its rate.
        pair.apply((0, pair.size), np.ones(pair.size, np.float32))
        for name, one in weights.items():
            expected = 0.01 * speed_up / 4 if name.endswith("of_classes") else 0.01
            torch.testing.assert_close(before[name] - one.data, torch.full_like(one, expected), rtol=1e-3, atol=0)


@pytest.mark.parametrize(
    ("fake", "lead"),
    [([0, 0, 0, 0], 1), ([0, 0, 0, 9], 0.5), ([0, 0, 9, 9], 0), ([float("nan")] * 4, 0), ([9, 9, 9, 9], -1)],
)
@pytest.mark.parametrize("has_scales", [False, True])
def test_the_probability_moves_by_the_leads_excess_and_stays_a_probability(fake, lead, has_scales):
    augmentation = AdaptiveAugmentation(["cutout"], 0.25, CPU)
    augmentation.probability += 0.5
    logits = torch.tensor([[1.0, 2, 3, 4], fake])
    real, fake = ([one, one] if has_scales else one for one in logits)
    augmentation.observe(real, fake)
    assert augmentation.probability == pytest.approx(0.5 + ADAPTATION_RATE * (lead - 0.25))
    for _ in range(250):
        augmentation.observe(real, fake)
    assert augmentation.probability == (lead > 0.25)


@pytest.mark.parametrize("probability", [0, 0.3, 1])
def test_each_image_is_augmented_with_that_probability(probability):
    augmentation = AdaptiveAugmentation(["cutout"], 0.5, CPU)
    augmentation.probability += probability
    images = torch.ones(2000, 1, 4, 4)
    augmented = augmentation(images, torch.Generator().manual_seed(0))
    assert (augmented == 0).flatten(1).any(dim=1).float().mean() == pytest.approx(probability, abs=0.03)
    assert (augmented is images) == (probability == 0)


@pytest.mark.parametrize(("target", "is_augmented"), [(0.1, True), (0.99, False)])
def test_a_discriminator_that_leads_by_more_than_the_target_gets_augmented_images(target, is_augmented):
    rates = {"generator_lr": 1e-30, "discriminator_lr": 0.02}
    trainer = Trainer(MLP | {"optimiser": rates, "regularisation": {"augment": ["cutout"], "augment_target": target}})
    for _ in range(60):
        trainer.step()
    assert (trainer.pair.augmentation.probability > 0.3) == is_augmented

    seen = []
    trainer.pair.discriminator.module.register_forward_pre_hook(lambda module, given: seen.append(given[0]))
    trainer.pair.gradients((0, trainer.pair.size), Batch(torch.ones(32, 1, 8, 8), torch.zeros(32, dtype=torch.int64)))
    assert ((seen[0] == 0).flatten(1).any(dim=1).sum() > 3) == is_augmented


@pytest.mark.parametrize(
    ("values", "key"),
    [
        ({"optimiser": {"algorithm": "sgd", "decay_after": 5}}, "optimiser.decay_after"),
        ({"regularisation.augment_target": 0.5}, "regularisation.augment_target"),
        ({"regularisation": {"augment": ["color"], "augment_target": 0.5}, "loss": "own"}, "augment_target"),
    ],
)
def test_a_setting_that_would_have_no_effect_is_refused(values, key):
    with pytest.raises(SettingsError, match=key):
        settings_of(MLP | values)


def weights_at(out, step):
    return [load_file(file) for file in sorted(out.glob(f"w*/checkpoints/{step:06}/model.safetensors"))]


@pytest.mark.costly
@pytest.mark.parametrize("exchange", ["shared_update_parts", "gradient_parts"])
def test_a_long_run_begins_as_a_short_one_bitwise(tmp_path, exchange):
    for steps, planned in ((8, 8), (12, 100_000)):
        length = {"recipe_steps": planned, "run.steps": steps, "run.checkpoint_every": 4, "run.keep_checkpoints": 9}
        live(settings_of(RECIPE | length | {"peers": 2, "recipe_exchange": exchange}), tmp_path / str(steps))
    assert len(weights_at(tmp_path / "8", 4)) == 2
    torch.testing.assert_close(weights_at(tmp_path / "8", 4), weights_at(tmp_path / "12", 4), rtol=0, atol=0)


@pytest.mark.slow
def test_a_restored_worker_continues_bitwise():
    first, second = Trainer(RECIPE), Trainer(RECIPE)
    first.pair.augmentation.probability += 0.5
    for _ in range(12):
        first.step()
        second.shard.next_batch()
    state = learner_state.model_tensors(first.pair), learner_state.optimiser_tensors(first.pair)
    learner_state.load(second.pair, *state, learner_state.counters(first.pair))

    random = first.pair.random_state()
    losses = [first.step() for _ in range(6)]
    second.pair.load_random_state(random)
    assert [second.step() for _ in range(6)] == losses
    torch.testing.assert_close(first.pair.live_tensors(), second.pair.live_tensors(), rtol=0, atol=0)


@pytest.mark.costly
@on_device
def test_nothing_that_follows_the_steps_makes_the_host_wait(device):
    constant = {"model.class_gain_fades_after": 0, "regularisation.augment_target": 0, "optimiser.decay_after": 0}
    waits = []
    for values in (RECIPE, RECIPE | constant):
        trainer = Trainer(values, torch.device(device))
        for _ in range(3):
            trainer.step()
        with counted() as counts:
            trainer.step()
        waits.append(counts["wait"])
    assert waits[0] == waits[1] > 0
