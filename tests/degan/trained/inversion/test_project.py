"""`degan project`, by an oracle: it recovers the latents and the classes of the generator's own samples."""

import json
import shutil
import stat
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import safetensors.torch
import torch
from PIL import Image
from torch import nn

import degan
from degan.cli import export, generate, projecting
from degan.data import generated
from degan.errors import WeightsError
from degan.models import pretrained
from degan.models.class_mixture import ClassMixture
from degan.trained.inversion import distance, generator, search
from degan.trained.inversion import run as inversion
from degan.trained.saved import Saved
from degan.training.device.random_generators import seeded
from tests.support.devices import counted, on_device
from tests.support.pretrained import RANDOM, random_resnet

pytestmark = pytest.mark.slow

FOLDERS = Path(__file__).parents[3] / "golden" / "folders"
LATENT, SIDE = 4, 8
CLASSES = ["ant", "bee", "cat"]
FAST = {"pixels_only": True, "iterations": 5}


class Generator(nn.Module):
    """Untrained, its samples already vary with the latent and with the class."""

    def __init__(self, layer=nn.Identity):
        super().__init__()
        self.first, self.layer, self.last = nn.Linear(LATENT, 32), layer(), nn.Linear(32, 3 * SIDE**2)
        self.classes_ = nn.Embedding(len(CLASSES), 32)

    def forward(self, latents, labels):
        hidden = self.layer(self.first(latents) + 0.5 * self.classes_(labels)).tanh()
        return self.last(hidden).tanh().view(-1, 3, SIDE, SIDE)


def discriminator():
    return nn.Sequential(nn.Flatten(), nn.Linear(3 * SIDE**2, 1))


def trained(folder, network=Generator, **settings):
    for name in CLASSES:
        (folder / "data" / name).mkdir(parents=True)
        for number in range(12):
            pixels = np.random.default_rng([number, *name.encode()]).integers(256, size=(SIDE, SIDE, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / "data" / name / f"{number}.png")
    settings = {
        "peers": 1,
        "mode": {"name": "local"},
        "conditional": True,
        "data": {"name": "folder", "root": str(folder / "data"), "batch_size": 6, "split": {"kind": "iid"}},
        "model": {"name": "own", "latent": LATENT, "image_size": SIDE},
        "run": {"steps": 2, "evaluate_every": 0, "snapshot_every": 1},
    } | settings
    parts = {} if network is None else {"generator": network, "discriminator": discriminator}
    return degan.train(settings, out=folder / "run", processes=False, **parts)


@pytest.fixture(scope="module")
def custom(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("custom"))


@pytest.fixture(scope="module")
def built_in(tmp_path_factory):
    model = {"name": "mlp", "latent": LATENT, "hidden": 16, "image_size": SIDE}
    return trained(tmp_path_factory.mktemp("built_in"), None, model=model)


@pytest.fixture(autouse=True)
def small_pool(monkeypatch):
    monkeypatch.setattr(search, "POOL", 96)


def live_resnet(cache):
    """The random statistics of `random_resnet` turn nearly all features to zero."""
    network = random_resnet(cache)
    tensors = {name: one for name, one in network.state_dict().items() if name < "layer3" and "fc" not in name}
    for name, tensor in tensors.items():
        if name.endswith("running_mean"):
            tensor.zero_()
    safetensors.torch.save_file(tensors, pretrained.fetch(RANDOM))
    return network


@pytest.fixture
def resnet(monkeypatch, tmp_path):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(inversion, "RESNET", RANDOM)
    return live_resnet(tmp_path / "cache")


def data_of(run):
    return run.folder.parent / "data"


def command(run, *words):
    return projecting.main([str(run), *map(str, words), "--pixels-only", "--iterations=5"])


def assert_pairs(out, drawn):
    """The first reconstruction in the image of the pairs; tiles of 8 pixels are magnified 7 times."""
    pairs = np.asarray(Image.open(out.with_suffix(".pairs.png")))
    assert np.array_equal(pairs[:56:7, 56:112:7], drawn[0])
    return pairs[:56:7, :56:7]


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("pixels_only", [True, False])
def test_own_samples_are_recovered_with_their_classes(custom, resnet, pixels_only):
    own = custom.generate(seeds="1-7")
    found = custom.project(own["images"], pixels_only=pixels_only)
    assert found["labels"].tolist() == own["labels"].tolist() and found["class_names"].tolist() == CLASSES
    assert found["latents"].dtype == np.float32 and np.abs(found["latents"] - own["latents"]).max() < 0.1
    assert found["errors"].max() < 1 < custom.project(own["images"], iterations=0)["errors"].min()


def test_the_search_starts_from_the_nearest_of_many_samples(custom):
    own = custom.generate(seeds="1-24")["images"]
    others = custom.generate(seeds="100-147")["images"]
    errors = np.sqrt(np.square(own[:, None] - others.astype(float)).mean(axis=(2, 3, 4)))
    assert custom.project(own, pixels_only=True, iterations=0)["errors"].mean() < errors.min(axis=1).mean()


@pytest.mark.costly
def test_a_result_is_bitwise_the_same_among_other_images(custom, resnet):
    files = sorted(data_of(custom).glob("*/*.png"))[:19]
    together = custom.project(files, iterations=8)
    for chosen in ([17], [18, 3]):
        apart = custom.project([files[one] for one in chosen], iterations=8)
        for name in ("latents", "labels", "errors"):
            assert np.array_equal(apart[name], together[name][chosen])
    assert not np.array_equal(custom.project(files[17], iterations=8, seed=1)["latents"][0], together["latents"][17])
    assert np.linalg.norm(together["latents"], axis=1).max() < LATENT**0.5 + search.RADIUS_MARGIN + 1e-4


def test_the_loss_has_the_features_of_torchvisions_resnet(resnet):
    images = torch.rand(2, 3, 16, 16, generator=torch.Generator().manual_seed(0)) * 2 - 1
    first = resnet.layer1(resnet.maxpool(resnet.bn1(resnet.conv1(pretrained.normalise(images))).relu()))
    expected = (images[0] - images[1]).square().mean()
    for maps in (first, resnet.layer2(first)):
        expected += distance.FEATURE_WEIGHT * 2 * (1 - torch.cosine_similarity(*maps, dim=0)).mean()
    loss = distance.Distance(RANDOM)
    torch.testing.assert_close(loss.between(images[:1], loss.features(images[1:]))[0], expected, rtol=1e-3, atol=0)
    assert loss.between(images[:, :1, :9], loss.features(images[:, :1, :9])).tolist() == [0, 0]


@pytest.mark.costly
def test_without_the_weights_the_pixels_are_compared(custom, resnet, monkeypatch, caplog):
    def fail(name):
        raise WeightsError("the hub cannot be reached")

    image = data_of(custom) / "ant/0.png"
    by_pixels = custom.project(image, **FAST)["latents"]
    assert not np.array_equal(custom.project(image, iterations=5)["latents"], by_pixels)
    monkeypatch.setattr(pretrained, "fetch", fail)
    assert np.array_equal(custom.project(image, iterations=5)["latents"], by_pixels)
    assert "the hub cannot be reached" in caplog.text


@pytest.mark.costly
def test_classes_can_be_given(custom, tmp_path, caplog):
    assert set(custom.project(data_of(custom) / "ant", label="cat", **FAST)["labels"]) == {2}
    assert set(custom.project(data_of(custom) / "bee", class_folders=True, **FAST)["labels"]) == {1}
    for name in ("cat/patient/a.png", "ant/b.png", "dog/c.png"):
        (tmp_path / name).parent.mkdir(parents=True)
        shutil.copy(data_of(custom) / "bee/0.png", tmp_path / name)
    found = custom.project(tmp_path, class_folders=True, **FAST)
    assert dict(zip(found["files"], found["labels"], strict=True)) == {"ant/b.png": 0, "cat/patient/a.png": 2}
    assert "dog/c.png" in caplog.text


def test_generate_gives_the_reconstructions_of_a_run_and_its_export(built_in, tmp_path):
    image, out = data_of(built_in) / "bee/3.png", tmp_path / "new/a.npz"
    assert export.main([str(built_in.folder), f"--out={tmp_path}/g.safetensors"]) == 0
    found = []
    for model, *options in ([built_in.folder], [tmp_path / "g.safetensors"], [built_in.folder, "--step=1"]):
        assert command(model, image, f"--out={out}", *options) == 0
        assert generate.main([str(model), *options, f"--latents={out}", f"--out={tmp_path}/b.npz"]) == 0
        with np.load(out) as arrays, np.load(tmp_path / "b.npz") as drawn:
            assert np.array_equal(assert_pairs(out, drawn["images"]), Image.open(image))
            error = np.sqrt(np.square(drawn["images"] - np.asarray(Image.open(image), float)).mean())
            assert arrays["errors"] == pytest.approx([error], abs=0.1) and arrays["files"].tolist() == ["3.png"]
            found.append(arrays["latents"].tolist())
    assert found[0] == found[1] != found[2]


def test_the_outputs_are_private_and_are_never_taken_for_data(built_in, tmp_path, capsys):
    folder = data_of(built_in) / "cat"
    (folder / "broken.png").write_bytes(b"no image")
    before = (folder / "0.png").read_bytes()
    for _ in range(2):
        assert command(built_in.folder, folder, f"--out={folder}/0.npz") == 0
        with np.load(folder / "0.npz") as arrays:
            assert len(arrays["latents"]) == 12
    assert "broken.png" in capsys.readouterr().err and (folder / "0.png").read_bytes() == before
    assert json.loads((folder.parent / generated.RECORD).read_text()).keys() == {"cat/0.npz", "cat/0.pairs.png"}
    assert {stat.S_IMODE((folder / name).stat().st_mode) for name in ("0.npz", "0.pairs.png")} == {0o600}


def test_a_custom_dataset_reads_the_images(built_in, tmp_path):
    def dataset(root):
        images = (np.asarray(Image.open(file)) for file in sorted(Path(root).rglob("*.png")))
        return [(torch.tensor(image).permute(2, 0, 1) / -127.5 + 1, 0) for image in images]

    settings = {
        "peers": 1,
        "mode": {"name": "local"},
        "data": {"root": str(data_of(built_in) / "ant"), "batch_size": 4, "split": {"kind": "iid"}},
        "model": {"name": "mlp", "latent": LATENT, "hidden": 16, "image_size": SIDE},
        "run": {"steps": 1, "evaluate_every": 0, "snapshot_every": 0},
    }
    run = degan.train(settings, data=dataset, out=tmp_path / "run", processes=False)
    found = run.project(data_of(built_in) / "bee", tmp_path / "a.npz", **FAST)
    shown = assert_pairs(tmp_path / "a.npz", run.generate(latents=found)["images"])
    assert np.array_equal(255 - shown, Image.open(data_of(built_in) / "bee/0.png"))


class Noise(nn.Module):
    def forward(self, hidden):
        return hidden + 0.3 * torch.randn_like(hidden)


class Centre(nn.Module):
    def forward(self, hidden):
        return hidden - hidden.mean(dim=0)


@pytest.mark.costly
@pytest.mark.parametrize("layer", [Noise, Centre])
def test_a_generator_with_noise_or_batch_statistics_is_inverted_as_generate_runs_it(layer, tmp_path):
    run = trained(tmp_path, lambda: Generator(layer))
    own = run.generate(seeds=[5])
    found = run.project(own["images"], tmp_path / "a.npz", pixels_only=True)
    assert np.abs(found["latents"] - own["latents"]).max() < 0.1 and found["errors"].max() < 1
    assert_pairs(tmp_path / "a.npz", run.generate(latents=found)["images"])


def test_a_generator_without_a_gradient_is_refused(custom, monkeypatch):
    monkeypatch.setattr(Generator, "forward", torch.no_grad()(Generator.forward))
    with pytest.raises(degan.UsageError, match="gradient"):
        custom.project(data_of(custom), **FAST)


def test_a_mixture_finds_the_member(built_in, monkeypatch):
    with seeded(0):
        mixture = ClassMixture([Generator(), Generator()], [0.5, 0.5], LATENT, len(CLASSES))
    saved = replace(Saved.load(built_in.folder, None), network=mixture)
    monkeypatch.setattr(Saved, "load", lambda *_: saved)
    own = built_in.generate(seeds="0-5")
    found = built_in.project(own["images"], pixels_only=True)
    assert found["members"].tolist() == own["members"].tolist() and len(set(found["members"])) == 2
    assert np.abs(built_in.generate(latents=found)["images"] - own["images"].astype(int)).mean() < 0.5


def test_a_grey_generator_without_classes_in_inference_mode(resnet):
    run = degan.Run(FOLDERS / "cellular")
    with torch.inference_mode():
        found = run.project(run.generate(2, model="mixture")["images"], model="mixture", iterations=5)
    assert found.keys() == {"latents", "files", "errors"} and found["files"].tolist() == ["array#0", "array#1"]


@pytest.mark.parametrize(
    "words, named",
    [
        ("missing.png --out=a.npz", "missing.png"),
        ("ant --out=a.png", "--out"),
        ("ant --out=data.npz", "--out"),
        ("ant --out=ant/0.png/a.npz", "--out"),
        ("empty --out=a.npz", "empty"),
        ("ant --out=a.npz --class=dog", "--class"),
        ("ant --out=a.npz --class=ant --class-folders", "class folders"),
        ("data.npz --out=a.npz --class-folders", "folder"),
        ("ant --out=a.npz --seed=-1", "--seed"),
        ("ant --out=a.npz --step=99", "99"),
    ],
)
def test_bad_input_is_one_line_and_writes_nothing(built_in, words, named, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(data_of(built_in) / "ant", "ant")
    Path("empty").mkdir()
    np.savez("data.npz", images=np.zeros((2, SIDE, SIDE, 3), np.uint8))
    before = {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*")}
    assert command(built_in.folder, *words.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert named in line and {file: file.stat().st_mtime_ns for file in tmp_path.rglob("*")} == before


@on_device
def test_a_device_finds_the_latent_of_the_cpu_and_no_step_waits_for_it(device, tmp_path):
    patch = pytest.MonkeyPatch()
    patch.setenv("DEGAN_CACHE", str(tmp_path))
    patch.setattr(inversion, "RESNET", RANDOM)
    patch.setattr(search, "POOL", 96)
    patch.setattr(generator, "DEVICE_BATCH", generator.CPU_BATCH)
    live_resnet(tmp_path)
    run = trained(tmp_path, device="cpu")
    image = data_of(run) / "ant/0.png"
    waits = []
    for iterations in (1, 3):
        with counted() as counts:
            found = run.project(image, device=str(device), iterations=iterations)
        waits.append(counts["wait"])
    assert 0 < waits[1] <= waits[0]
    expected = run.project(image, device="cpu", iterations=3)
    assert found["labels"] == expected["labels"] and np.allclose(found["latents"], expected["latents"], atol=0.02)
