"""A generator that starts from a smaller one computes its images, and its new weights learn."""

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import save_file

import degan.settings
from degan.errors import SettingsError, UsageError
from degan.models.conditional import call_with_labels, unwrapped
from degan.storage.runs import class_gain, named_classes
from degan.training.build import build
from tests.support.pretrained import RANDOM, random_resnet

PHOTOS = {"name": "projected", "features": RANDOM, "latent": 4, "width": 4, "head_width": 4}
PHOTOS |= {"noise": True, "depth": 2, "self_modulation": True}
STAGES = PHOTOS | {"two_stages": True, "image_size": 128}
DRAWINGS = {"name": "dcgan", "latent": 4, "width": 2}
LARGER = {"image_size": 64, "grown_from": [32]}
LATENTS = torch.randn(3, 4, generator=torch.Generator().manual_seed(0))
NETWORKS = "generator", "ema"


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("weights")
    random_resnet(folder, below="layer3")
    return folder


@pytest.fixture(autouse=True)
def cache(weights, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(weights))


def pair_of(model, classes="", **more):
    blocks = {"name": "g", "data": {"name": "digits"}, "model": model, "conditional": bool(classes), **more}
    settings = degan.settings.build(blocks | {"regularisation": {"reconstruction": 1}})
    shape = (3, settings.image_size, settings.image_size)
    return build(settings, shape, len(classes) or 1, 0, torch.device("cpu"), class_names=list(classes))


def stored(file, model, classes=""):
    """A pair in which no tensor has its initial value, and the EMA differs from the generator."""
    pair, random = pair_of(model, classes, seed=5), torch.Generator().manual_seed(0)
    scale = 0.15 if model["name"] == "dcgan" else 0.05
    tensors = {}
    for network, module in pair.modules.items():
        for name, tensor in module.state_dict().items():
            if tensor.is_floating_point():
                tensor += scale * torch.randn(tensor.shape, generator=random)
            tensors[f"{network}.{name}"] = tensor.clone(memory_format=torch.contiguous_format)
    metadata = named_classes.as_metadata(list(classes)) | class_gain.as_metadata(degan.settings.agreed(pair.settings))
    file.parent.mkdir(parents=True, exist_ok=True)
    save_file(tensors, file, metadata)
    return pair


@torch.no_grad()
def samples(pair, network, labels):
    module = pair.modules[network].train(network == "generator")
    return call_with_labels(module, LATENTS, torch.tensor(labels) if pair.settings.conditional else None)


def enlarged(images, size):
    return F.interpolate(images.double().atanh(), size, mode="bilinear").tanh().float()


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("classes", ["", "abc"])
@pytest.mark.parametrize(
    ("model", "change"),
    [
        (PHOTOS, {"width": 12}),
        (PHOTOS, LARGER),
        (PHOTOS, {"image_size": 128, "grown_from": [32], "width": 8, "min_width": 12}),
        (STAGES, {"width": 8}),
        (DRAWINGS, {"width": 5}),
        (DRAWINGS, LARGER),
    ],
)
def test_a_grown_generator_and_its_ema_keep_their_images(tmp_path, model, change, classes):
    source = stored(tmp_path / "model.safetensors", model, classes)
    # The classes are in another order, and one is new.
    grown = pair_of(model | change, classes and "dcab", init_from=str(tmp_path))
    for network in NETWORKS:
        expected, found = samples(source, network, [0, 1, 2]), samples(grown, network, [2, 3, 1])
        if found.shape != expected.shape:
            expected = enlarged(expected, found.shape[2:])
        assert expected.std(dim=0).mean() > 0.005
        torch.testing.assert_close(found, expected, atol=1e-4, rtol=0)


def test_a_grown_generator_grows_again(tmp_path):
    source = stored(tmp_path / "model.safetensors", PHOTOS | LARGER)
    grown = pair_of(PHOTOS | {"image_size": 128, "grown_from": [32, 64], "width": 8}, init_from=str(tmp_path))
    expected = enlarged(samples(source, "ema", None), 128)
    # The first skip is enlarged once by 4, and not twice by 2.
    assert (samples(grown, "ema", None) - expected).std() < 0.2 * expected.std()


@pytest.mark.slow
def test_two_stages_keep_the_first_at_a_larger_size(tmp_path):
    source = stored(tmp_path / "model.safetensors", STAGES, "ab")
    grown = pair_of(STAGES | {"image_size": 256, "width": 8}, "ab", init_from=str(tmp_path))
    first = source.modules["ema"].eval()(LATENTS, torch.tensor([0, 1, 1]), upsamples=False)
    expected = F.interpolate(first, 256, mode="bilinear")
    torch.testing.assert_close(samples(grown, "ema", [0, 1, 1]), expected, atol=1e-4, rtol=0)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("model", "change"), [(PHOTOS, LARGER), (DRAWINGS, LARGER), (STAGES, {})])
def test_every_new_weight_learns(tmp_path, model, change):
    stored(tmp_path / "model.safetensors", model)
    generator = pair_of(model | change | {"width": 8}, init_from=str(tmp_path)).modules["generator"]
    parameters = dict(generator.named_parameters())
    # The zeros of the last layer and of the new inputs pass a gradient on only after they have moved.
    for _ in range(3):
        gradients = torch.autograd.grad((generator(LATENTS) - 0.5).square().mean(), list(parameters.values()))
        for parameter, gradient in zip(parameters.values(), gradients, strict=True):
            parameter.data -= 0.001 * gradient.sign()
    shares = {name: float(one.ne(0).float().mean()) for name, one in zip(parameters, gradients, strict=True)}
    assert {name: share for name, share in shares.items() if share < 0.9} == {}


def test_the_discriminator_keeps_what_fits(tmp_path):
    source = stored(tmp_path / "model.safetensors", PHOTOS | {"fine_head": True})
    grown = pair_of(PHOTOS | LARGER | {"fine_head": True}, init_from=str(tmp_path))
    kept, found = (pair.modules["discriminator"].fine.state_dict() for pair in (source, grown))
    torch.testing.assert_close(found, kept)


def test_a_snapshot_gives_its_ema_with_the_classes_and_the_gain_of_its_run(tmp_path):
    source = stored(tmp_path / "checkpoints/000009/model.safetensors", PHOTOS | {"class_gain": 10}, "ab")
    source.modules["ema"].last.bias.data += 0.3
    tensors = {f"ema.{name}": one.contiguous().clone() for name, one in source.modules["ema"].state_dict().items()}
    (tmp_path / "snapshots").mkdir()
    save_file(tensors, tmp_path / "snapshots/000004.safetensors")
    grown = pair_of(PHOTOS | {"width": 8}, "ba", init_from=str(tmp_path / "snapshots/000004.safetensors"))
    torch.testing.assert_close(samples(grown, "ema", [1, 0, 0]), samples(source, "ema", [0, 1, 1]), atol=1e-4, rtol=0)


def test_a_generator_does_not_shrink(tmp_path):
    stored(tmp_path / "model.safetensors", DRAWINGS)
    with pytest.raises(UsageError, match="^init_from: "):
        pair_of(DRAWINGS | {"width": 1}, init_from=str(tmp_path))
    with pytest.raises(SettingsError, match="^model.grown_from: "):
        pair_of(DRAWINGS | {"grown_from": [32]})


@pytest.mark.parametrize("change", [{}, LARGER], ids=["same", "larger"])
def test_each_class_begins_with_the_drawings_of_a_generator_without_classes(tmp_path, change):
    source = stored(tmp_path / "model.safetensors", DRAWINGS)
    tuned = pair_of(DRAWINGS | change, "abc", init_from=str(tmp_path))
    for network in NETWORKS:
        found = samples(tuned, network, [0, 1, 2])
        torch.testing.assert_close(found, enlarged(samples(source, network, []), found.shape[2:]), atol=1e-4, rtol=0)


@pytest.mark.parametrize("model", [DRAWINGS, PHOTOS], ids=["drawings", "photos"])
@pytest.mark.parametrize(("before", "after"), [("ab", ""), ("", "ab")])
def test_both_networks_keep_their_layers_between_classes_and_none(tmp_path, model, before, after):
    source = stored(tmp_path / "model.safetensors", model, before)
    tuned = pair_of(model, after, init_from=str(tmp_path))
    for network, module in tuned.modules.items():
        old, new = (unwrapped(one).state_dict() for one in (source.modules[network], module))
        shared = old.keys() & new.keys()
        # A projected generator with classes has no gates.
        assert len(shared) > len(old) / 2 and all(torch.equal(old[name], new[name]) for name in shared)
