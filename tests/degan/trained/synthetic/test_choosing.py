"""What helps to choose and show samples: sheets, shared folders, morphs, time-lapses, and images without bars."""

import csv
import json
import re
import subprocess
import sys

import av
import numpy as np
import pytest
import torch
from PIL import Image, ImageSequence
from torch import nn

import degan
from degan import models
from degan.cli import export, generate
from degan.errors import UsageError
from degan.models.conditional import ConditionalGenerator
from degan.storage.artifacts import bars, captions
from degan.trained.saved import Saved
from degan.trained.synthetic import morphing
from tests.support.pretrained import RANDOM, random_resnet

CLASSES = ["cats", "dogs"]
SIDE = 16


def trained(folder, fit):
    for name in CLASSES:
        (folder / "data" / name).mkdir(parents=True)
        for number in range(12):
            pixels = np.random.default_rng([number, *name.encode()]).integers(256, size=(8, 16, 3), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / "data" / name / f"{number}.png")
    settings = {
        "peers": 1,
        "mode": {"name": "local"},
        "conditional": True,
        "data": {"name": "folder", "root": str(folder / "data"), "batch_size": 4, "fit": fit},
        "model": {"name": "mlp", "latent": 4, "hidden": 8, "image_size": SIDE},
        "optimiser": {"generator_lr": 0.05, "ema_decay": 0.5},
        "run": {"steps": 3, "evaluate_every": 0, "snapshot_every": 1},
    }
    return degan.train(settings, out=folder / "run", processes=False)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return trained(tmp_path_factory.mktemp("padded"), "pad")


def call(run, *words):
    return generate.main([str(run.folder), "--keep-copies", *map(str, words)])


def draw(run, **options):
    return run.generate(keep_copies=True, **options)


def test_a_sheet_has_the_seed_and_the_class_under_each_sample(run, tmp_path):
    images = draw(run, seeds=[12, 7], out=tmp_path / "sheet.png")["images"]
    cells = captions.captioned(images, [["seed 12", "cats"], ["seed 7", "dogs"]])
    sheet, width = np.asarray(Image.open(tmp_path / "sheet.png")), cells.shape[2]
    assert np.array_equal(sheet[:, :width], cells[0]) and np.array_equal(sheet[:, -width:], cells[1])
    assert np.array_equal(cells[:, : 4 * SIDE : 4, : 4 * SIDE : 4], images)
    assert cells[0, 4 * SIDE :].min() < 100 and not np.array_equal(*cells[:, 4 * SIDE :])


def test_more_seeds_join_a_folder_and_replace_nothing(run, tmp_path, capsys):
    assert call(run, "--seeds=0-2", "--out", tmp_path) == call(run, "--seeds=2,3,11", "--out", tmp_path) == 0
    before = {file.name: file.read_bytes() for file in tmp_path.iterdir()}
    rows = [(row["file_name"], row["label"]) for row in csv.DictReader(before["metadata.csv"].decode().splitlines())]
    assert rows == [(f"{seed:06d}.png", CLASSES[seed % 2]) for seed in (0, 1, 2, 3, 11)] and len(before) == 6

    assert call(run, "--seeds=3,4", "--class=cats", "--out", tmp_path) == 2 and "000003.png" in capsys.readouterr().err
    assert before == {file.name: file.read_bytes() for file in tmp_path.iterdir()}


def test_stored_latents_follow_their_classes_by_name(run):
    loop = draw(run, seeds=[0, 1], interpolate=2)
    other = loop | {name: 2 - loop[name] for name in ("labels", "next_labels")}
    again = draw(run, latents=other | {"class_names": ["birds", "dogs", "cats"]})
    assert np.array_equal(again["images"], loop["images"]) and np.array_equal(again["labels"], loop["labels"])
    for names in (["cats", "birds", "dogs"], ["cats"]):
        with pytest.raises(UsageError, match="class"):
            draw(run, latents=other | {"class_names": names})


def test_a_projection_takes_its_classes_from_folders_and_names_its_reconstructions(run, tmp_path):
    photos = tmp_path / "cats" / "photos"
    for name in ("cats/0.png", "dogs/0.png", "dogs/walk/=1.png", "other.png"):
        (photos / name).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(draw(run, seeds=1)["images"][0]).save(photos / name)
    found = run.project(photos, pixels_only=True, iterations=0)
    labels = dict(zip(found["files"], found["labels"], strict=True))
    assert labels == {"cats/0.png": 0, "dogs/0.png": 1, "dogs/walk/=1.png": 1, "other.png": 1}

    draw(run, latents=found, out=f"{tmp_path}/back/")
    names = {"cats-0.png", "dogs-0.png", "walk-_1.png", "other.png", "metadata.csv"}
    assert {file.name for file in (tmp_path / "back").iterdir()} == names
    draw(run, latents=found | {"files": ["a/x.jpg", "../y.jpg", "/z.jpg", "w.jpg"]}, out=f"{tmp_path}/short/")
    assert {file.stem for file in (tmp_path / "short").glob("*.png")} == set("xyzw")


def test_a_loop_between_two_classes_passes_through_the_generator(run):
    loop = draw(run, latents={"latents": np.zeros((2, 4)), "labels": [0, 1]}, interpolate=4)["images"].astype(int)
    network = Saved.load(run.folder, None).network
    with torch.no_grad():
        shift = torch.lerp(*network.places.weight, 0.25)
        expected = (network.network(shift[None])[0].permute(1, 2, 0).numpy() + 1) * 127.5
    assert np.abs(loop[1] - expected).max() < 1 < np.abs(loop[1] - (3 * loop[0] + loop[4]) / 4).max()


class WithLabels(nn.Module):
    def __init__(self, encoding):
        super().__init__()
        self.classes = nn.Embedding(3, 4) if encoding == "numbers" else nn.Linear(3, 4)

    def forward(self, latents, labels):
        return (latents + self.classes(labels)).sin()


@pytest.mark.parametrize("kind", ["projected", "dcgan", "numbers", "one_hot"])
def test_a_morph_ends_at_the_other_class_and_leaves_the_generator_as_it_was(kind, tmp_path, monkeypatch):
    network = ConditionalGenerator(WithLabels(kind), 4, 3, kind)
    if kind in ("projected", "dcgan"):
        monkeypatch.setenv("DEGAN_CACHE", str(tmp_path))
        model = {"name": kind, "latent": 4, "width": 4}
        if kind == "projected":
            random_resnet(tmp_path, below="layer3")
            model["features"] = RANDOM
        blocks = {"name": "g", "data": {"name": "digits"}, "model": model, "regularisation": {"reconstruction": 1}}
        network, _ = models.pair_of(degan.settings.build(blocks | {"conditional": True}), (1, 32, 32), 3)
    with torch.no_grad():
        for weights in network.eval().parameters():
            weights += 0.05 * torch.randn(weights.shape, generator=torch.Generator().manual_seed(0))
        start, end = (network(torch.ones(1, 4), torch.tensor([label])) for label in (2, 0))
        with morphing.between_classes(network, 2, 0, 1.0):
            torch.testing.assert_close(network(torch.ones(1, 4), torch.tensor([2])), end)
        assert morphing.can_morph(network) and not torch.allclose(start, end)
        assert torch.equal(network(torch.ones(1, 4), torch.tensor([2])), start)


@pytest.mark.parametrize("suffix", ["gif", "webp", "mp4"])
def test_an_animation_has_its_frame_rate(run, tmp_path, suffix):
    out = tmp_path / f"loop.{suffix}"
    assert call(run, "--seeds=0,1", "--interpolate=6", "--fps=12", "--out", out) == 0
    if suffix == "mp4":
        with av.open(out) as video:
            assert video.streams.video[0].average_rate == 12
        return
    with Image.open(out) as image:
        assert sum(frame.convert("RGB").info["duration"] for frame in ImageSequence.Iterator(image)) == 1000


def test_a_time_lapse_has_the_same_latents_at_each_step(run, tmp_path):
    found = draw(run, seeds=[4, 5], time_lapse=True, out=tmp_path / "film.gif")
    steps = sorted(set(found["steps"].tolist()))
    with Image.open(tmp_path / "film.gif") as film:
        assert steps == [0, 1, 2, 3] and film.n_frames == len(steps)
    for step in steps:
        assert np.array_equal(found["images"][found["steps"] == step], draw(run, seeds=[4, 5], step=step)["images"])
    assert len(np.unique(found["images"], axis=0)) == len(found["images"])
    assert draw(run, count=3, time_lapse=True, step=2)["steps"].tolist() == 3 * steps[:-1]
    assert generate.main([str(run.folder), "--time-lapse", "--out", str(tmp_path / "rows.png")]) == 0


@pytest.mark.parametrize(
    "words",
    ["--fps=5 --out=a.png", "--interpolate=2 --fps=0 --out=a.gif", "--interpolate=2 --fps=60 --out=a.gif"]
    + ["--interpolate=2 --time-lapse --out=a.gif", "--no-bars --out=a.npz"],
)
def test_an_option_that_cannot_apply_is_refused(run, tmp_path, monkeypatch, capsys, words):
    monkeypatch.chdir(tmp_path)
    assert call(run, *words.split()) == 2 and not list(tmp_path.iterdir())
    assert re.search("--fps|--time-lapse|--no-bars", capsys.readouterr().err)


def test_bars_lie_along_one_axis_and_on_both_sides():
    image = torch.zeros(3, 16, 16)
    image[:, :3] = image[:, 12:] = image[:, :, :2] = -0.95
    assert bars.of_image(image) == (3, 4, 0, 0) and bars.of_image(image.mT) == (0, 0, 3, 4)
    image[:, :8] = -1
    assert bars.of_image(image) == (5, 4, 0, 0) and not any(bars.of_image(torch.full((1, 4, 4), -1.0)))


def test_padded_samples_lose_their_bars(run, tmp_path, monkeypatch):
    def padded(self, latents, labels=None):
        images = torch.zeros(len(latents), 3, SIDE, SIDE)
        for image, label in zip(images, labels, strict=True):
            image[:, : 2 + 2 * label] = image[:, -2 - 2 * label :] = -0.97
        return images

    monkeypatch.setattr(Saved, "generate", padded)
    assert call(run, "--seeds=0,1", "--no-bars", "--out", tmp_path) == 0
    files = [np.asarray(Image.open(file)) for file in sorted(tmp_path.glob("*.png"))]
    assert [one.shape for one in files] == [(12, 16, 3), (8, 16, 3)] and all(one.min() > 100 for one in files)
    assert draw(run, seeds=[0, 1], no_bars=True)["images"].shape == (2, 12, 16, 3)


@pytest.mark.slow
def test_the_card_of_an_onnx_generator_has_a_program_that_draws_its_sample(tmp_path):
    run = trained(tmp_path, "stretch")
    for name in ("it's.onnx", "g.safetensors"):
        assert export.main([str(run.folder), f"--out={tmp_path / name}"]) == 0
        assert degan.load(tmp_path / name).description["sample_shape"] == [3, SIDE, 2 * SIDE]
    (program,) = re.findall(r"```python\n(.*?)```", (tmp_path / "it's.onnx.md").read_text(), re.DOTALL)
    program += "print(session.get_modelmeta().custom_metadata_map['sample_shape'])"
    printed = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, check=True, timeout=60)
    assert json.loads(printed.stdout) == [3, SIDE, 2 * SIDE]
    expected = draw(degan.Run(tmp_path / "g.safetensors"), seeds=0)["images"][0]
    assert np.abs(np.asarray(Image.open(tmp_path / "sample.png")).astype(int) - expected).max() <= 1
