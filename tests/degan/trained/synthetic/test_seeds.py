"""Chosen seeds, files of latents, and loops through them."""

import sys
from dataclasses import replace
from pathlib import Path

import av
import msgspec
import numpy as np
import pytest
import torch
from PIL import Image, ImageSequence
from torch import nn

import degan
from degan.cli import export, generate
from degan.data import npz_arrays
from degan.data.dataset_summary import LeftOut
from degan.data.guesses import Guesses
from degan.settings.schema.data import Data
from degan.settings.schema.models import OwnModel
from degan.storage.artifacts.image_grids import to_uint8
from degan.trained.saved import Saved
from degan.trained.synthetic.drawing import StoredGenerator
from tests.support.devices import on_device

GOLDEN = Path(__file__).parents[3] / "golden"
PLAIN = GOLDEN / "folders" / "local"
CELLS = GOLDEN / "released" / "format_2" / "conditional_cells"
MODELS = {"plain": (PLAIN, None), "classes": (CELLS, None), "mixture": (CELLS, "mixture")}


@pytest.fixture(params=MODELS)
def draw(request):
    folder, model = MODELS[request.param]
    return lambda **options: degan.Run(folder).generate(model=model, **options)


def call(*words) -> int:
    return generate.main([str(word) for word in words])


def test_a_sample_depends_on_its_seed_alone(draw):
    many, few = draw(seeds="1,5,9-12"), draw(seeds=np.array([11, 1]))
    assert many["seeds"].tolist() == [1, 5, 9, 10, 11, 12] and len(np.unique(many["images"], axis=0)) == 6
    for name in many.keys() - {"class_names"}:
        assert np.array_equal(many[name][[4, 0]], few[name]), name


def test_a_seed_is_stylegans_latent_and_selects_a_class():
    run = degan.Run(CELLS)
    arrays = run.generate(seeds=[3, 27], truncation=0.5)
    latents = np.stack([np.random.RandomState(seed).randn(arrays["latents"].shape[1]) for seed in (3, 27)])
    assert np.array_equal(arrays["latents"], latents.astype(np.float32) / 2) and arrays["labels"].tolist() == [3, 7]
    with torch.no_grad():
        expected = to_uint8(run.network()(torch.tensor(arrays["latents"]), torch.tensor([3, 7])))
    assert np.abs(arrays["images"].astype(int) - expected).max() <= 1

    relabelled = run.generate(latents=torch.tensor(arrays["latents"]), label=2)
    assert np.array_equal(relabelled["images"], run.generate(seeds=[3, 27], truncation=0.5, label=2)["images"])
    assert relabelled["labels"].tolist() == [2, 2]


@pytest.mark.parametrize(
    "options", [{"count": 21, "seed": 3}, {"seeds": "4-9"}, {"seeds": "4-9", "interpolate": 3}], ids=str
)
def test_a_file_gives_its_samples_again(draw, options, tmp_path):
    first = draw(**options, truncation=0.7, out=tmp_path / "a.npz")
    again = draw(latents=tmp_path / "a.npz")
    with np.load(tmp_path / "a.npz") as stored:
        assert stored.keys() == first.keys() and all(np.array_equal(stored[name], first[name]) for name in first)
    assert all(np.array_equal(first[name], again[name]) for name in first.keys() - {"seeds"})
    assert first["latents"].dtype == np.float32


def test_a_file_is_training_data_without_further_columns(tmp_path):
    assert call(CELLS, "--mixture", "--count=20", "--out", tmp_path / "a.npz") == 0
    assert not npz_arrays.read(tmp_path / "a.npz", "", LeftOut(), Data(name="folder", root="a"), Guesses()).columns


class Unruly(nn.Module):
    """It draws noise, and normalises by its batch."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(4, track_running_stats=False)

    def forward(self, latents):
        noise = torch.randn_like(latents[:, :2]) + np.random.rand()
        return self.norm(latents)[:, :2] + 0.1 * noise


def unruly(device: str) -> StoredGenerator:
    saved = Saved.load(PLAIN, 0)
    settings = msgspec.structs.replace(saved.settings, model=OwnModel(latent=4))
    return StoredGenerator.of(
        replace(saved, settings=settings, network=Unruly().eval(), sample_shape=(2,)), PLAIN, device
    )


def points_of(sampler: StoredGenerator, seeds) -> torch.Tensor:
    return torch.cat([batch.samples.cpu() for batch in sampler.renderer.render(sampler.inputs_of_seeds(seeds, None))])


def test_the_noise_and_the_batch_of_a_custom_generator_are_constant():
    sampler, state = unruly("cpu"), torch.get_rng_state()
    points = points_of(sampler, range(100, 120))
    assert torch.equal(torch.get_rng_state(), state)
    assert torch.equal(points[[7, 2]], points_of(unruly("cpu"), [107, 102]))
    # The statistics are those of a large batch.
    latents = sampler.inputs_of_seeds(range(100, 120), None)["latents"]
    assert (points - latents[:, :2]).std(dim=0).max() < 0.2

    (batch,) = sampler.batches(9, 0, [0])
    assert torch.equal(batch.samples, next(sampler.renderer.render(batch.inputs)).samples)


@pytest.mark.slow
@on_device
def test_a_seed_gives_the_same_sample_on_a_device(device):
    assert torch.allclose(points_of(unruly(str(device)), [1, 2]), points_of(unruly("cpu"), [1, 2]), atol=1e-5)
    there, here = (
        degan.Run(CELLS).generate(seeds="1-4", interpolate=2, model="mixture", device=one)["images"].astype(int)
        for one in (str(device), "cpu")
    )
    assert np.abs(there - here).max() <= 1


def test_a_loop_passes_its_samples_and_has_no_jump(draw):
    keys = draw(seeds=[1, 5, 15])
    frames = draw(latents=keys, interpolate=40)["images"]
    assert len(frames) == 120 and np.array_equal(frames[::40], keys["images"])
    changes = np.abs(np.roll(frames, -1, axis=0).astype(int) - frames).mean(axis=(1, 2, 3)).reshape(3, 40)
    assert (changes[:, -1] < 1.5 * changes[:, -4:-1].max(axis=1)).all()


def test_a_file_in_a_folder_is_named_by_its_seed(tmp_path):
    assert call(PLAIN, "--seeds=12,3", "--out", tmp_path) == 0
    assert sorted(one.name for one in tmp_path.iterdir()) == ["000003.png", "000012.png"]
    with Image.open(tmp_path / "000003.png") as image:
        assert np.array_equal(image, degan.Run(PLAIN).generate(seeds=3)["images"].squeeze())


def test_a_video_has_the_frames_of_the_animation(tmp_path):
    for words in (["--seeds=1,2,3"], ["--count=2"]):
        for suffix in ("webp", "mp4"):
            assert call(CELLS, *words, "--interpolate=3", "--out", tmp_path / f"a.{suffix}") == 0
        with av.open(tmp_path / "a.mp4") as video, Image.open(tmp_path / "a.webp") as animation:
            assert video.streams.video[0].cctx.pix_fmt == "yuv420p"
            expected = np.stack([frame.convert("L") for frame in ImageSequence.Iterator(animation)])
            frames = [frame.to_image().convert("L").resize(animation.size, Image.NEAREST) for frame in video.decode()]
        assert len(frames) == len(expected) == (9 if "seeds" in words[0] else 4)
        assert np.abs(np.stack(frames).astype(int) - expected).mean() < 2


LATENT = 4
FILES = {
    "no latents": {"images": np.zeros((2, 8, 8))},
    "another size": {"latents": np.zeros((2, 3)), "labels": [0, 1]},
    "empty": {"latents": np.zeros((0, LATENT))},
    "not finite": {"latents": np.full((1, LATENT), 1e300), "labels": [0]},
    "objects": {"latents": np.array([None])},
    "no labels": {"latents": np.zeros((2, LATENT))},
    "few labels": {"latents": np.zeros((2, LATENT)), "labels": [0]},
    "unknown label": {"latents": np.zeros((1, LATENT)), "labels": [-1]},
    "float labels": {"latents": np.zeros((1, LATENT)), "labels": [0.5]},
    "unknown member": {"latents": np.zeros((1, LATENT)), "labels": [0], "members": [99]},
}


def test_a_file_that_does_not_fit_is_one_line(tmp_path, capsys):
    def code_of(**arrays) -> int:
        np.savez(tmp_path / "z.npz", **arrays)
        return call(CELLS, "--mixture", "--latents", tmp_path / "z.npz", "--out", tmp_path / "a.png")

    for case, arrays in FILES.items():
        assert code_of(**arrays) == 2, case
        (line,) = capsys.readouterr().err.splitlines()
        assert "--latents" in line and not (tmp_path / "a.png").exists()
    assert code_of(latents=np.zeros((1, LATENT)), labels=[0], other=np.array([None])) == 0


@pytest.mark.parametrize(
    "words",
    [
        *(f"--seeds={seeds}" for seeds in ("", "a", "1,,2", "-1", "5-3", "4294967296", "0-4294967295")),
        *(f"--seeds=1 {other}" for other in ("--count=2", "--seed=2", "--latents=z.npz", "--interpolate=4")),
        *("--seeds=1,2 --drop-copies", "--seeds=1,1 --out=folder/", "--latents=z.npz", "--latents=a.npz"),
    ],
)
def test_an_invalid_choice_is_one_line(words, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert call(PLAIN, *words.split(), *([] if "--out" in words else ["--out=a.npz"])) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert words.partition("=")[0].removeprefix("--") in line and not list(tmp_path.iterdir())


def test_a_video_names_its_missing_library(tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "av", None)
    assert call(PLAIN, "--seeds=1,2", "--interpolate=3", "--out", tmp_path / "a.mp4") == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "pip install 'av" in line


def test_an_export_states_its_latents_and_range_and_has_the_runs_seeds(tmp_path):
    file = tmp_path / "g.safetensors"
    assert export.main([str(CELLS), "--model=mixture", "--out", str(file)]) == 0
    (card,) = (one.read_text() for one in tmp_path.glob("*.md"))
    assert "standard normal" in card and f"randn(1, {LATENT})" in card and "from -1 to 1" in card
    described = degan.load(file).description
    assert (described["latent_distribution"], described["output_range"]) == ("standard_normal", [-1, 1])
    exported, original = degan.Run(file).generate(seeds="0-9"), degan.Run(CELLS).generate(seeds="0-9", model="mixture")
    assert np.array_equal(exported["images"], original["images"])
