"""The projected GAN: its frozen half against torchvision, the short cuts of its step, every mode, and its weights."""

import copy
import shutil

import msgspec
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file, save
from torch.nn.utils.parametrizations import spectral_norm
from torch.utils._python_dispatch import TorchDispatchMode

import degan
import degan.settings
from degan import user_code
from degan.__main__ import main
from degan.cli.fetch import main as fetch
from degan.data.base import Batch
from degan.errors import WeightsError
from degan.models import fast_ops, pretrained, projected, spectral
from degan.models.features.resnet import CHANNELS
from degan.models.projection import MAPS, Projection
from degan.settings.schema.models import OwnModel
from degan.training.build import build
from degan.training.device.random_generators import seeded
from degan.training.gan.adversarial import Samples
from degan.training.gan.gan_losses import Side
from degan.training.gan.gan_pair import GanPair
from tests.golden.runs import live
from tests.support.pretrained import RANDOM, random_resnet

MODEL = {"name": "projected", "features": RANDOM, "latent": 4, "width": 1, "head_width": 8}


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("weights")
    return folder, random_resnet(folder, below="layer5")


@pytest.fixture(autouse=True)
def cache(weights, tmp_path, monkeypatch):
    def offline(*words):
        raise OSError("no network")

    monkeypatch.setattr("huggingface_hub.hf_hub_download", offline)
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    return shutil.copytree(weights[0], tmp_path / "cache")


def experiment(model=(), **more):
    run = {"steps": 2, "evaluate_every": 0, "snapshot_every": 0}
    data = {"name": "digits", "batch_size": 4}
    return degan.settings.build(
        {"name": "p", "data": data, "model": MODEL | dict(model), "loss": "hinge", "run": run, **more}
    )


def pair_of(settings, channels=3):
    return GanPair(settings, (channels, settings.image_size, settings.image_size), 0, torch.device("cpu"), 3)


def batch_of(pair):
    return Batch(torch.rand(4, *pair.sample_shape, generator=torch.Generator().manual_seed(1)), torch.arange(4) % 3)


@pytest.mark.slow
def test_the_short_cuts_of_the_recipe_compute_the_plain_step():
    """The one pass for reals and fakes, against two."""
    settings = experiment({"pixel_head": 2}, conditional=True, regularisation={"reconstruction": 1})
    pair = pair_of(settings)
    generator, discriminator = pair.modules["generator"], pair.modules["discriminator"].eval()
    latents, (real, labels) = torch.randn(4, 4), batch_of(pair)
    fake = generator(latents, labels).detach()

    # Labels that are not one object take the plain path.
    gradients = []
    for both in ((labels, labels), (labels, labels.clone())):
        pair.backward_discriminator(Samples(Side(real, both[0]), Side(fake, both[1])))
        gradients.append(pair.discriminator.gradient.clone())
    assert torch.allclose(*gradients, atol=1e-5) and discriminator.pixel.directions.grad.any()

    logits = discriminator(real, labels)
    assert logits.shape == (4, 36) and (logits[:, 12:] == discriminator.pixel(real, labels)).all()


@pytest.mark.slow
@pytest.mark.parametrize(("size", "channels", "pixel_head"), [(32, 3, 0), (64, 1, 2)])
def test_the_fine_head_weighs_as_much_as_the_projected_heads_together(size, channels, pixel_head):
    model = {"image_size": size, "fine_head": True, "pixel_head": pixel_head}
    pair = pair_of(experiment(model, conditional=True), channels)
    network, (images, labels) = pair.modules["discriminator"].eval(), batch_of(pair)
    torch.nn.init.normal_(network.fine.directions[1])
    changed = network.fine(images, labels) != network.fine(images, 0 * labels)
    assert torch.equal(changed.any(dim=1), labels == 1)

    images.requires_grad_()
    maps = network.projection.maps(network.projection(images))
    weights = {layer: layer.weight for head in network.heads for layer in head.convolutions}
    heads = [torch.cat([head(one, labels, weights) for head, one in zip(network.heads, maps, strict=True)], dim=1)]
    heads += [network.fine(images, labels)]
    heads += [network.pixel(F.adaptive_avg_pool2d(images, 32), labels) for _ in range(pixel_head)]
    expected = sum(F.softplus(logits).mean() for logits in heads) / len(heads)
    found = F.softplus(network(images, labels)).mean()
    torch.testing.assert_close(found, expected)

    # The generator learns from every head.
    (gradient,), (wanted,) = (torch.autograd.grad(loss, images) for loss in (found, expected))
    assert (gradient - wanted).norm() < 1e-4 * wanted.norm()


def test_the_fast_operators_equal_their_plain_forms():
    maps, weight, gains = torch.randn(2, 3, 6, 6), torch.randn(5, 3, 3, 3), torch.randn(3, 1, 1)
    noise = torch.randn(2, 36)
    enlarged = F.conv2d(F.interpolate(maps, scale_factor=2.0), weight, padding=1)
    pairs = [
        (fast_ops.upsample_and_convolve(maps, weight, fast_ops.upsampling_taps()), enlarged),
        (fast_ops.add_noise(maps, noise, gains), maps + gains * noise.view(2, 1, 6, 6)),
        (fast_ops.convolve_images(maps, weight, None, 1), F.conv2d(maps, weight, None, 2, 1)),
        (fast_ops.high_pass(maps)[..., 1:-1, 1:-1], maps[..., 1:-1, 1:-1] - F.avg_pool2d(maps, 3, 1)),
        (fast_ops.asinh(maps), maps.asinh()),
    ]
    for found, expected in pairs:
        torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize("is_training", [True, False])
def test_weights_normalised_together_are_those_of_torch(is_training):
    shapes = [(3, 4, 3), (4, 1, 2), (3, 4, 3), (3, 4, 3)]
    layers = torch.nn.ModuleList(spectral_norm(torch.nn.Conv2d(*shape)) for shape in shapes).train(is_training)
    for layer in layers:
        # The vectors no longer fit, so an iteration matters.
        layer.parametrizations.weight.original.data += 0.05 * torch.randn_like(layer.weight)
    plain = copy.deepcopy(layers)
    together = spectral.normalised_weights(list(layers))
    for network, weights in (layers, [together[one] for one in layers]), (plain, [one.weight for one in plain]):
        sum((index + 1) * weight.sin().sum() for index, weight in enumerate(weights)).backward()
        network.register_buffer("weights", torch.cat([weight.detach().flatten() for weight in weights]))
        network.register_buffer(
            "gradients", torch.cat([one.grad.flatten() for one in network.parameters() if one.dim() > 1])
        )
    torch.testing.assert_close(layers.state_dict(), plain.state_dict(), atol=1e-4, rtol=1e-4)


@pytest.mark.slow
def test_each_layer_gets_its_own_modulation():
    settings = experiment({"self_modulation": True, "depth": 2, "class_gain": 3}, conditional=True)
    generator = pair_of(settings).modules["generator"]
    latents, labels = torch.randn(3, 4), torch.tensor([2, 0, 2])

    def check(norm, inputs):
        gain, bias = inputs[1]
        expected = projected.MODULATION_GAIN * latents @ norm.of_latents + 3 * norm.of_classes[labels]
        torch.testing.assert_close(torch.cat([gain, bias], dim=1).flatten(1), expected)
        checked.append(norm)

    checked = []
    for norm in (*generator.norms, *generator.second_norms):
        torch.nn.init.normal_(norm.of_latents), torch.nn.init.normal_(norm.of_classes)
        norm.register_forward_pre_hook(check)
    generator(latents, labels)
    assert len(set(checked)) == 7


@pytest.mark.parametrize("shape", [(96, 96), (20, 50)])
def test_resizing_by_matrices_is_antialiased_interpolation(shape):
    images = torch.randn(2, 3, *shape)
    rows, columns = (projected._resizing(side, 32, images) for side in shape)
    expected = F.interpolate(images, (32, 32), mode="bilinear", antialias=True)
    torch.testing.assert_close(rows.T @ images @ columns, expected)


def test_a_discriminator_trains_after_a_first_pass_in_inference_mode():
    network, images = degan.ProjectedDiscriminator(features=RANDOM), torch.rand(2, 3, 32, 32, requires_grad=True)
    with torch.inference_mode():
        network(images)
    network(images).sum().backward()
    assert images.grad is not None and network.heads[0].last.bias.grad.all()


def test_the_pixel_heads_shift_mirrors_the_borders():
    images = torch.randn(2, 3, 32, 32)
    padded = F.pad(images, (2,) * 4, "reflect")
    crops = [padded[..., top : top + 32, left : left + 32] for top in range(5) for left in range(5)]
    crops += [crop.flip(3) for crop in crops]
    with seeded(0):
        drawn = [projected._random_shift_and_flip(images) for _ in range(400)]
    assert {next(index for index, crop in enumerate(crops) if crop.equal(one)) for one in drawn} == set(range(50))


@pytest.mark.slow
def test_self_modulation_starts_as_the_identity():
    plain, modulated = (pair_of(experiment({"self_modulation": on})).modules["generator"] for on in (False, True))
    latents = torch.randn(3, 4)
    torch.testing.assert_close(plain(latents), modulated(latents))


@pytest.mark.slow
def test_the_class_gain_is_a_factor_on_the_rows_of_the_classes():
    plain, gained = (
        pair_of(experiment({"class_gain": gain}, conditional=True)).modules["generator"] for gain in (1, 8)
    )
    for generator, value in ((plain, 1.0), (gained, 0.125)):
        for norm in generator.norms:
            torch.nn.init.constant_(norm.of_classes[1], value)
    latents = torch.randn(3, 4)
    assert torch.equal(plain(latents), gained(latents))


@pytest.mark.costly
@pytest.mark.parametrize(("before", "after"), [(10, 1), (1, 10)])
def test_a_warm_start_with_another_class_gain_keeps_the_samples(tmp_path, caplog, before, after):
    run, alone = tmp_path / "run", {"conditional": True, "peers": 1, "mode": {"name": "local"}}
    optimiser = {"generator_lr": 0.05, "ema_decay": 0.1}
    earlier = experiment({"class_gain": before, "depth": 2}, optimiser=optimiser, **alone)
    live(earlier, run)
    (run / "experiment.yaml").write_text(degan.settings.dump(earlier))
    latents, labels = torch.randn(10, 4), torch.arange(10)
    expected = degan.load(run)(latents, labels)
    notes = []

    def samples_from(source):
        settings = experiment({"class_gain": after, "depth": 2}, init_from=str(source), **alone)
        learner = build(settings, (1, 32, 32), 10, 0, torch.device("cpu"), notes.append)
        return learner.modules["ema"].eval()(latents, labels)

    (file,) = run.glob("w0/checkpoints/*2/model.safetensors")
    assert main(["export", str(run), "--out", str(tmp_path / "export.safetensors")]) == 0
    for source in (run, tmp_path / "export.safetensors", shutil.copy(file, tmp_path)):
        torch.testing.assert_close(samples_from(source), expected)
    assert ["no discriminator" in note for note in notes] == [False, True, False]

    # As 0.6.0 wrote it: only the manifest has the gain.
    file.write_bytes(save(load_file(file)))
    torch.testing.assert_close(samples_from(run), expected)
    assert "model.class_gain" not in caplog.text
    assert not torch.allclose(samples_from(shutil.copy(file, tmp_path)), expected, atol=0.01)
    assert "model.class_gain" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("scales", [3, 4, 5])
def test_the_features_are_those_of_torchvisions_resnet(weights, scales):
    network, images = weights[1], torch.rand(2, 3, 64, 64)
    torch.manual_seed(1)
    projection = Projection(RANDOM, 64, scales)
    torch.manual_seed(1)
    mixing = [torch.randn(MAPS, maps, 1, 1) / maps**0.5 for maps in CHANNELS[:scales]]
    normed = (images - torch.tensor(pretrained.MEAN)[:, None, None]) / torch.tensor(pretrained.STD)[:, None, None]
    expected = F.conv2d(torch.nn.Sequential(*list(network.children())[: 3 + scales])(normed), mixing[-1])
    torch.testing.assert_close(projection.maps(projection(2 * images - 1))[-1], expected, atol=1e-3, rtol=1e-3)


@pytest.mark.slow
def test_kept_and_shared_features_give_the_gradient_of_plain_passes(monkeypatch):
    quick, plain = (pair_of(experiment(conditional=True)) for _ in range(2))
    monkeypatch.setattr(plain, "_project", lambda real, fake: (real, fake))
    for order in ([0, 1, 2, 3], [2, 0, 3, 1]):
        batch = Batch(*(part[order] for part in batch_of(quick)))
        one, other = (pair.gradients((0, pair.size), batch)[0] for pair in (quick, plain))
        assert one[: quick.generator.size].any() and np.array_equal(one, other)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("size", "channels", "more"),
    [
        (32, 1, {"regularisation": {"r1_gamma": 1, "spectral_norm": True}}),
        (32, 3, {"loss": "wasserstein_gp"}),
        (64, 3, {"regularisation": {"augment": ["color", "translation"]}}),
        (128, 1, {}),
        (256, 3, {}),
    ],
)
def test_each_size_and_penalty_trains_both_networks(size, channels, more):
    pair = pair_of(experiment({"image_size": size}, **more), channels)
    for section in pair.sections("alternating"):
        gradient, _ = pair.gradients(section, batch_of(pair))
        assert gradient.any() and np.isfinite(gradient).all()
    assert pair.show(2).shape == (2, channels, size, size)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("size", [32, 256])
def test_every_weight_of_the_large_networks_trains(size, cache):
    # With the random means, every ReLU of the later stages is off.
    file = cache / "weights/tests--resnet.safetensors"
    file.write_bytes(save({name: 0 * one if "mean" in name else one for name, one in load_file(file).items()}))
    model = {"image_size": size, "noise": True, "min_width": 9, "depth": 2, "scales": 5, "self_modulation": True}
    pair = pair_of(experiment(model, conditional=True))
    pair.gradients((0, pair.size), batch_of(pair))
    generator = pair.modules["generator"]
    assert [name for name, weight in generator.named_parameters() if not weight.grad.any()] == []
    assert generator.last.in_channels == 9 and len(generator.second_convolutions) == len(generator.convolutions)
    weights = [head.layers[0].parametrizations.weight.original for head in pair.modules["discriminator"].heads]
    assert [float(weight.grad.abs().max()) > 1e-5 for weight in weights] == [True] * 5


@pytest.mark.slow
def test_the_noise_depends_on_the_latent_alone_and_is_not_stored():
    one, other = (pair_of(experiment({"noise": True}, seed=seed)).modules["generator"].eval() for seed in (1, 2))
    other.load_state_dict(one.state_dict())
    latents = torch.randn(3, 4)
    images = one(latents)
    torch.testing.assert_close(other(latents[1:]), images[1:])
    assert not any("patterns" in name for name in one.state_dict())

    for noise in one.noises:
        torch.nn.init.zeros_(noise.gains)
    assert not torch.allclose(one(latents), images, atol=1e-4)


@pytest.mark.slow
def test_the_public_discriminator_is_one_function_in_every_process_and_takes_any_size():
    one, other = (degan.ProjectedDiscriminator(classes=3, head_width=8, features=RANDOM).eval() for _ in range(2))
    other.load_state_dict(one.state_dict())
    images, labels = torch.rand(2, 1, 28, 40, requires_grad=True), torch.tensor([2, 0])
    logits = one(images, labels)
    assert torch.equal(logits, other(images, labels))
    logits.mean().backward()
    assert images.grad.any() and one.heads[0].directions.grad.any(dim=1).tolist() == [True, False, True]

    for mistake in (lambda: degan.ProjectedDiscriminator(48), lambda: one(torch.rand(2, 784))):
        with pytest.raises(degan.UsageError, match="ProjectedDiscriminator"):
            mistake()


@pytest.mark.slow
@pytest.mark.parametrize("is_conditional", [False, True])
def test_the_public_discriminator_trains_a_custom_generator(is_conditional, caplog):
    generator = torch.nn.Sequential(torch.nn.Linear(4, 24 * 24), torch.nn.Tanh(), torch.nn.Unflatten(1, (1, 24, 24)))
    discriminator = degan.ProjectedDiscriminator(head_width=8, features=RANDOM)
    user_code.give({"generator": lambda: generator, "discriminator": lambda: discriminator})
    settings = experiment(conditional=is_conditional, regularisation={"spectral_norm": True})
    pair = pair_of(msgspec.structs.replace(settings, model=OwnModel(latent=4, image_size=24)), 1)
    user_code.give({})

    for section in pair.sections("alternating"):
        assert pair.gradients(section, batch_of(pair))[0].any()
    assert pair.modules["discriminator"] is discriminator and "model (sha256 of the features)" in pair.facts
    assert (discriminator.heads[0].directions is not None) == is_conditional and not caplog.records


def test_the_settings_shape_the_networks():
    pair = pair_of(experiment({"latent": 5, "width": 3, "head_width": 16}))
    assert pair.generator.module.dense.weight.shape == (16 * 24, 5)
    assert {head.last.in_channels for head in pair.discriminator.module.heads} == {16}


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "mode",
    [
        {"name": "partial_exchange"},
        {"name": "gossip"},
        {"name": "federated", "local_steps": 1},
        {"name": "multi_discriminator"},
        {"name": "cellular", "batches": 1, "fitness_samples": 4},
    ],
    ids=lambda mode: mode["name"],
)
def test_a_run_of_each_mode_opens_without_the_frozen_weights(tmp_path, cache, mode):
    live(experiment({"noise": True}, mode=mode, peers=2, conditional=True), tmp_path / "run")
    tensors = (tmp_path / "run/w0/checkpoints/000002/model.safetensors").stat().st_size
    assert tensors < 270_000, "a tenth of the ResNet's layers that this discriminator uses"
    shutil.rmtree(cache)
    assert degan.load(tmp_path / "run")(torch.randn(2, 4)).isfinite().all()


@pytest.mark.slow
def test_workers_with_other_weights_disagree(cache):
    first = pair_of(experiment()).facts
    random_resnet(cache, seed=2)
    assert pair_of(experiment()).facts != first


@pytest.mark.slow
def test_missing_and_damaged_weights_are_one_line(cache, capsys):
    file = cache / "weights/tests--resnet.safetensors"
    assert fetch([RANDOM]) == 0 and str(file) in capsys.readouterr().out
    assert fetch(["../etc"]) == 2 and "owner/model" in capsys.readouterr().err
    with pytest.raises(WeightsError, match="timm/resnet18.a1_in1k .*run degan fetch on a machine with"):
        pretrained.load(pretrained.RESNET)
    shutil.copy(file, cache / "weights/timm--resnet18.a1_in1k.safetensors")
    file.write_bytes(file.read_bytes()[:1000])
    for name in (RANDOM, pretrained.RESNET):
        with pytest.raises(WeightsError, match="is damaged, or not"):
            pretrained.load(name)


class ChannelsLastWatch(TorchDispatchMode):
    """`found` has the pooling and normalisation kernels that got a channels-last tensor."""

    def __init__(self):
        super().__init__()
        self.found = set()

    def __torch_dispatch__(self, kernel, types, args=(), kwargs=None):
        for one in args if "pool" in str(kernel) or "batch_norm" in str(kernel) else ():
            if torch.is_tensor(one) and one.dim() == 4 and one.stride(1) == 1 and not one.is_contiguous():
                self.found.add(str(kernel))
        return kernel(*args, **kwargs or {})


@pytest.mark.costly
def test_a_device_with_faulty_channels_last_kernels_gets_the_same_step_without_them(monkeypatch):
    def step():
        torch.manual_seed(0)
        pair = pair_of(experiment({"pixel_head": 2, "fine_head": True}, conditional=True))
        generator, labels = pair.modules["generator"], batch_of(pair).labels
        with ChannelsLastWatch() as watch:
            pair.modules["discriminator"](generator(torch.randn(4, 4), labels), labels).square().mean().backward()
        return watch.found, torch.cat([one.grad.flatten() for one in generator.parameters()])

    usual, expected = step()
    monkeypatch.setattr("degan.utils.device_backend.WITHOUT_CHANNELS_LAST", ("cpu",))
    found, gradient = step()
    assert usual and not found and (gradient - expected).norm() < 1e-2 * expected.norm()
