"""The Frechet loss: its arithmetic against autograd and NumPy, and its place in step, state and settings."""

import numpy as np
import pytest
import scipy.linalg
import torch
import torch.nn.functional as F

import degan.settings
from degan.core.runtime.training import Training
from degan.data.base import Batch, ImageSource
from degan.data.shard import Shard
from degan.errors import SettingsError
from degan.features.study.site import allowed
from degan.models import pretrained
from degan.models.features.efficientnet import ARCHITECTURE, FrozenEfficientnet
from degan.settings.dotted import with_values
from degan.settings.schema.models import EFFICIENTNET
from degan.storage.artifacts import learner_state
from degan.training import build
from degan.training.device.random_generators import CPU
from degan.training.gan import frechet, frechet_loss
from degan.training.gan.frechet import RealSums, Running
from tests.support.pretrained import RANDOM, need, random_resnet, small_efficientnet

GROUPS = torch.arange(40) % 2


def rows_of(seed):
    """40 images of two groups, with 3 rows of 5 correlated channels each."""
    random = torch.Generator().manual_seed(seed)
    rows = torch.randn(40, 3, 5, generator=random) @ torch.randn(5, 5, generator=random)
    return rows + torch.randn(2, 1, 5, generator=random)[GROUPS]


def moments_of(rows):
    means = torch.stack([rows[group == GROUPS].mean(dim=(0, 1)) for group in (0, 1)])
    return means, (rows - means[GROUPS, None]).flatten(0, 1).T.cov(correction=0)


def exact_distance(fake, real):
    """Between the Gaussians, in the metric of the real covariance; both have the floor added."""
    (means, covariance), (real_means, real_covariance) = moments_of(fake), moments_of(real)
    floor = frechet.FLOOR_SHARE * real_covariance.trace() / 5 * torch.eye(5)
    whitening = torch.from_numpy(np.linalg.inv(scipy.linalg.sqrtm((real_covariance + floor).numpy())))
    variances = torch.linalg.eigvalsh(whitening @ (covariance + floor) @ whitening)
    return ((means - real_means) @ whitening).square().sum(dim=1).mean() + (variances.sqrt() - 1).square().sum()


@pytest.mark.parametrize("seed", range(3))
def test_the_gradient_is_autograds_of_the_exact_distance(seed, monkeypatch):
    monkeypatch.setattr(frechet, "COVARIANCE_SPAN", 40)
    fake, real, members = rows_of(seed), rows_of(seed + 10), F.one_hot(GROUPS).float()
    sums, running = RealSums(2, 5), Running.empty(2, 5, CPU)
    for part in torch.arange(40).split(7):
        sums.add(real[part], GROUPS[part])
    target = sums.target(CPU)
    centred = running.add(fake, members, 100)
    running.note_mapped()
    target.renew(running)

    exact = fake.double().requires_grad_()
    (expected,) = torch.autograd.grad(exact_distance(exact, real.double()), exact)
    found = 2 / 120 * target.drift(fake, centred, members) @ target.whitening.T
    torch.testing.assert_close(found.double(), expected, rtol=1e-3, atol=1e-4 * float(expected.abs().max()))
    assert (
        F.cosine_similarity(target.gradient(target.drift(fake, centred, members)).flatten(), found.flatten(), 0)
        > 0.9999
    )


def test_running_statistics_forget_and_leave_absent_groups_alone():
    running, first = Running.empty(2, 1, CPU), F.one_hot(torch.zeros(4, dtype=torch.int64), 2).float()
    running.add(torch.full((4, 1, 1), 5.0), first.flip(1), 8)
    for value in [1.0, 3.0, 10.0]:
        running.add(torch.full((4, 1, 1), value), first, 8)
    assert running.means.flatten().tolist() == [6.0, 5.0] and running.counts.tolist() == [8, 4]


def test_the_map_of_a_singular_covariance_is_bounded():
    vectors = torch.randn(50, 3, generator=torch.Generator().manual_seed(0))
    found = frechet.inverse_root(vectors @ vectors.T)
    assert torch.linalg.matrix_norm(found, 2) <= 1.01 * 1.5**frechet.ITERATIONS / (vectors @ vectors.T).norm().sqrt()


@pytest.mark.slow
def test_the_frozen_network_has_the_maps_of_timm():
    need(EFFICIENTNET)
    import timm

    original = timm.create_model(ARCHITECTURE, features_only=True).eval()
    original.load_state_dict(pretrained.load(EFFICIENTNET)[0], strict=False)
    images, network, before = torch.rand(2, 1, 64, 64), FrozenEfficientnet(), torch.get_rng_state()
    maps = network(images)
    assert torch.equal(torch.get_rng_state(), before)
    torch.testing.assert_close(maps, original(pretrained.normalise(images))[3:], rtol=1e-3, atol=1e-3)
    assert [one.shape[1:3] for one in maps] == [
        (c, 64 // s) for c, s in zip(network.channels, network.strides, strict=True)
    ]


# --- in a learner -----------------------------------------------------------------------------------


@pytest.fixture
def small_network(monkeypatch):
    small_efficientnet(monkeypatch)
    monkeypatch.setattr(frechet_loss, "RENEW_EVERY", 2)


def settings_of(values):
    blocks = {"name": "a", "data": {"name": "digits", "batch_size": 4}, "mode": {"name": "local"}}
    blocks["model"] = {"name": "mlp", "latent": 3, "hidden": 5, "image_size": 8}
    return degan.settings.build(with_values(blocks, {"regularisation.frechet": 2} | values))


def source_of(labels, channels=3, side=8, seed=0):
    pixels = np.random.default_rng(seed).integers(256, size=(len(labels), channels, side, side))
    return ImageSource(pixels, labels, list(map(str, range(max(labels) + 1))))


def pair_of(values=(), source=None):
    source = source or source_of([0, 1] * 6)
    pair = build.of_source(settings_of(dict(values)), source, 0, CPU)
    shard = Shard(source, np.arange(len(source)), 0, 0, 4)
    pair.adapt_to(shard)
    return pair, shard


def train(pair, shard, steps):
    training = Training(pair.settings, pair, lambda line: None)
    for _ in range(steps):
        training.begin(shard.next_batch)
        training.train()
        training.end()


@pytest.mark.parametrize("strength", [0.5, 3])
def test_the_setting_is_the_ratio_of_the_gradients_at_the_images(small_network, strength):
    pair, _ = pair_of({"regularisation.frechet": strength})
    fake, adversarial = torch.rand(4, 3, 8, 8, requires_grad=True), torch.randn(4, 3, 8, 8)
    attached = pair.frechet.attach(fake, None, torch.Generator())
    attached.backward(adversarial)
    assert torch.equal(attached, fake)
    assert float((fake.grad - adversarial).norm() / adversarial.norm()) == pytest.approx(strength, rel=1e-4)


def test_following_the_gradient_moves_images_towards_the_real_ones(small_network):
    source = source_of([0] * 12)
    source._pixels //= 4
    pair, _ = pair_of(source=source)
    images = torch.rand(12, 3, 8, 8)
    for step in range(60):
        images -= pair.frechet.direction(images, None, torch.Generator())
        pair.frechet.after_step(step)
    assert abs(images.mean() - source.take(np.arange(12)).mean()) < 0.5


def test_only_the_generator_learns_from_it(small_network):
    gradients = []
    for strength in (0, 2):
        pair, shard = pair_of({"regularisation.frechet": strength})
        gradients.append(np.split(pair.gradients((0, pair.size), shard.next_batch())[0], [pair.generator.size]))
    (generator, discriminator), (taught, same) = gradients
    assert np.array_equal(discriminator, same) and not np.allclose(generator, taught)


@pytest.mark.parametrize("values", [{"conditional": True}, {"optimiser.accumulate": 2, "mode.updates": "alternating"}])
def test_a_resume_and_a_stash_continue_bitwise(small_network, values):
    (pair, shard), (resumed, resumed_shard) = pair_of(values), pair_of(values)
    train(pair, shard, 3)
    tensors = learner_state.optimiser_tensors(pair)
    learner_state.load(resumed, pair.model_tensors(), tensors, learner_state.counters(pair))
    resumed_shard.load_state(shard.state())

    restore = resumed.stash_state()
    resumed.adapt_to(Shard(source_of([0, 1] * 6, seed=1), np.arange(12), 0, 0, 4))
    resumed.gradients((0, pair.size), shard.rewound().next_batch())
    restore()

    train(pair, shard, 3)
    train(resumed, resumed_shard, 3)
    np.testing.assert_equal(resumed.state(), pair.state())


def test_the_saved_state_does_not_depend_on_the_real_features(small_network):
    states = []
    for seed in (0, 1):
        pair, _ = pair_of(source=source_of([0] * 12, seed=seed))
        pair.frechet.direction(torch.linspace(-1, 1, 768).view(4, 3, 8, 8), None, torch.Generator())
        pair.frechet.after_step(0)
        states.append(learner_state.optimiser_tensors(pair))
    saved = [name for name in states[0] if name.startswith("frechet.")]
    assert any(states[0][name].any() for name in saved) and not any("frechet" in name for name in pair.sizes)
    assert all(torch.equal(states[0][name], states[1][name]) for name in saved)


def test_a_batch_that_is_not_finite_leaves_the_statistics_alone(small_network):
    pair, shard = pair_of()
    train(pair, shard, 1)
    before = {name: one.clone() for name, one in pair.frechet.tensors.items()}
    pair.frechet.direction(torch.full((4, 3, 8, 8), torch.nan), None, torch.Generator())
    torch.testing.assert_close(pair.frechet.tensors, before, rtol=0, atol=0)


def test_classes_of_few_patients_share_one_mean(small_network):
    source = source_of([0] * 50 + [1] * 49 + [3] * 60 + [4])
    source.groups = np.minimum(np.arange(160), 120)
    pair, _ = pair_of({"conditional": True}, source)
    assert pair.frechet.targets.members.argmax(dim=1).tolist() == [0, 5, 5, 5, 5]


@pytest.mark.parametrize(
    "source",
    [source_of([0]), source_of(list(range(1000)), channels=1), ImageSource(np.zeros((9, 3, 8, 8)), [0] * 9, "a")],
    ids=["one image", "a thousand classes, grey", "black images"],
)
def test_poor_statistics_give_a_finite_gradient(small_network, source):
    pair, shard = pair_of({"conditional": len(source.classes) > 1}, source)
    train(pair, shard, 3)
    assert np.isfinite(pair.gradients((0, pair.size), shard.next_batch())[0]).all()


def test_the_real_statistics_come_from_a_bounded_sample(small_network, monkeypatch):
    monkeypatch.setattr(frechet_loss, "MAX_REAL_IMAGES", 20)
    source, read = source_of([0] * 100), []
    take = source.take
    source.take = lambda indices: read.extend(indices) or take(indices)
    pair_of(source=source)
    assert len(set(read)) == len(read) == 20


@pytest.mark.slow
def test_with_two_stages_only_the_first_has_it(small_network, tmp_path, monkeypatch):
    random_resnet(tmp_path)
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path))
    model = {
        "name": "projected",
        "features": RANDOM,
        "width": 1,
        "head_width": 2,
        "image_size": 128,
        "two_stages": True,
    }
    pair, _ = pair_of({"model": model}, source_of([0] * 4, side=128))
    for progress in (0.0, 0.9):
        pair.set_progress(progress)
        pair.gradients((0, pair.size), Batch(torch.rand(2, 3, 128, 128), torch.zeros(2, dtype=torch.int64)))
        assert pair.frechet.tensors["frechet.local.0.spanned"] == 2


# --- settings ---------------------------------------------------------------------------------------

WITHOUT_IT = [{"mode.name": "multi_discriminator", "peers": 2}, {"mode.name": "cellular", "peers": 4}, {"loss": "own"}]


@pytest.mark.parametrize("values", WITHOUT_IT)
def test_the_recipe_gives_way_where_the_setting_is_refused(values):
    with pytest.raises(SettingsError, match=r"regularisation\.frechet"):
        settings_of(values)
    blocks = {"name": "a", "data": {"name": "digits"}, "recipe": "photos", "recipe_frechet": True}
    blocks["model"] = {"name": "projected"}
    assert degan.settings.build(blocks).regularisation.frechet
    assert not degan.settings.build(with_values(blocks, values)).regularisation.frechet
    assert not degan.settings.build(blocks | {"recipe_frechet": False}).regularisation.frechet


def test_the_weights_are_fetched_beforehand_and_a_site_knows_of_the_download():
    for strength in (0, 2):
        settings = settings_of({"regularisation.frechet": strength})
        expected = {EFFICIENTNET} if strength else set()
        assert set(pretrained.required_weights(settings)) == allowed.pretrained_weights(settings) == expected


def test_images_of_two_channels_are_refused():
    with pytest.raises(SettingsError, match=r"regularisation\.frechet"):
        frechet_loss.FrechetLoss(settings_of({}), (2, 8, 8), 1, CPU)
