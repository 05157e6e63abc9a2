"""The network of generate and evaluate: the moving average of the chosen checkpoint, against plain torch."""

import io
import json
import math
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch.nn import functional as F

import degan.settings
from degan import models
from degan.cli import evaluate, generate
from degan.data.base import ImageSource
from degan.errors import UsageError
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.trained import saved
from degan.trained.saved import Saved

SHAPE = (1, 32, 32)


def checkpoint(settings, step: int, seed: int, score: float | None = None) -> Checkpoint:
    """A checkpoint of random weights and running statistics; the generator and its average differ."""
    random = torch.Generator().manual_seed(seed)
    generator, discriminator = models.build(settings.model, SHAPE)
    model = {}
    for prefix, network in (("generator", generator), ("discriminator", discriminator), ("ema", generator)):
        for name, tensor in network.state_dict().items():
            drawn = torch.randn(tensor.shape, generator=random) * 0.5
            # Scales and variances are around one, all other values around zero.
            is_scale = name.endswith("running_var") or (tensor.ndim == 1 and name.endswith("weight"))
            model[f"{prefix}.{name}"] = (drawn.abs() + 0.5 if is_scale else drawn).to(tensor.dtype)
    values = {"sample_shape": list(SHAPE)} | ({} if score is None else {"score": score})
    return Checkpoint(step, model, {"random.global": torch.zeros(1)}, values, {})


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A run in which worker 0 has its best score at step 2, and worker 1 has measured nothing."""
    folder = tmp_path_factory.mktemp("runs") / "run"
    folder.mkdir()
    settings = degan.settings.build(
        {
            "name": "saved",
            "peers": 3,
            "data": {"name": "mnist"},
            "model": {"name": "dcgan", "latent": 4, "width": 2},
            "run": {"evaluate_samples": 300},
        }
    )
    (folder / "experiment.yaml").write_text(degan.settings.dump(settings), encoding="utf-8")
    for worker, steps in ((0, ((1, 9.0), (2, 3.0), (3, 5.0), (4, None))), (1, ((2, None), (6, None)))):
        checkpoints = Checkpoints(folder / f"w{worker}" / "checkpoints", keep=9)
        for step, score in steps:
            checkpoints.save(checkpoint(settings, step, 10 * worker + step, score))
    return folder


def by_hand(run: Path, worker: int, step: int, seed: int, *counts: int) -> np.ndarray:
    """The samples (n, 1, 32, 32) of the moving average with its running statistics, latents drawn in `counts`."""
    file = run / f"w{worker}" / "checkpoints" / f"{step:06d}" / "model.safetensors"
    own = {name.removeprefix("ema.body."): tensor for name, tensor in load_file(file).items()}
    random = torch.Generator().manual_seed(seed)
    x = torch.cat([torch.randn(count, 4, generator=random) for count in counts])[:, :, None, None]
    for layer in (0, 3, 6):
        x = F.conv_transpose2d(x, own[f"{layer}.weight"], stride=2 if layer else 1, padding=1 if layer else 0)
        mean, variance, scale, shift = (
            own[f"{layer + 1}.{name}"][:, None, None] for name in ("running_mean", "running_var", "weight", "bias")
        )
        x = torch.relu((x - mean) / torch.sqrt(variance + 1e-5) * scale + shift)
    return torch.tanh(F.conv_transpose2d(x, own["9.weight"], own["9.bias"], stride=2, padding=1)).numpy()


def output_of(command, capsys, *words) -> str:
    assert command.main([str(word) for word in words]) == 0
    return capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "worker", "step", "seed"),
    [
        ((), 0, 4, 0),
        (("--seed", 7), 0, 4, 7),
        (("--best",), 0, 2, 0),
        (("--worker", 1), 1, 6, 0),
        (("--worker", 0, "--best", "--seed", 3), 0, 2, 3),
    ],
)
def test_generated_images_are_the_averages_of_that_checkpoint(run, tmp_path, capsys, words, worker, step, seed):
    file = tmp_path / "x.npz"
    text = output_of(generate, capsys, run, "--count", 300, "--out", file, *words)
    assert text == f"300 samples of worker {worker} after step {step} in {file}\n"
    with np.load(file) as found:
        images = found["images"]
    expected = (by_hand(run, worker, step, seed, 300).transpose(0, 2, 3, 1) + 1) * 127.5
    # The images are a rounding apart; other weights give other pictures.
    assert np.abs(images - expected).max() < 0.51
    assert expected.std() > 20


@pytest.mark.parametrize("is_final", [False, True])
def test_a_survivors_model_comes_before_that_of_a_lost_first_worker(run, tmp_path, is_final):
    copy, settings = shutil.copytree(run, tmp_path / "copy"), degan.settings.load(run)
    newer = checkpoint(settings, settings.run.steps if is_final else 7, seed=0)
    newer.values |= {} if is_final else {"history": {"identity": "a", "work": 11}}
    Checkpoints(copy / "w1" / "checkpoints", keep=9).save(newer)
    assert Saved.load(copy, None).step == newer.step


def test_where_the_newest_is_damaged_the_newest_whole_one_is_shown(run, tmp_path, capsys):
    copy = shutil.copytree(run, tmp_path / "copy")
    for step in (3, 4):
        (copy / "w0" / "checkpoints" / f"{step:06d}" / "optimiser.safetensors").write_bytes(b"")
    assert "worker 0 after step 2 in" in output_of(generate, capsys, copy, "--count", 1, "--out", tmp_path / "x.npz")
    shutil.rmtree(copy / "w0")
    assert "worker 1 after step 6 in" in output_of(generate, capsys, copy, "--count", 1, "--out", tmp_path / "x.npz")


@pytest.mark.parametrize("words", [(), ("--best",)])
def test_where_the_newest_may_not_be_read_no_older_one_is_shown(run, tmp_path, capsys, monkeypatch, words):
    """Root may read everything, so the refusal of the system is played."""
    step = 2 if words else 4
    file = run / "w0" / "checkpoints" / f"{step:06d}" / "manifest.json"
    opened = io.open

    def refuse(path, *more, **options):
        if Path(path) == file:
            raise PermissionError(13, "Permission denied", str(path))
        return opened(path, *more, **options)

    monkeypatch.setattr("io.open", refuse)
    assert generate.main([str(run), "--out", str(tmp_path / "x.npz"), *words]) == 2
    line = f"degan generate: cannot read the checkpoint: {file}: Permission denied; let this user read its files\n"
    assert capsys.readouterr().err == line and list(tmp_path.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("count", [257, 513])
def test_a_count_beyond_a_batch_is_one_draw(run, tmp_path, capsys, count):
    output_of(generate, capsys, run, "--count", count, "--out", tmp_path / "x.npz")
    with np.load(tmp_path / "x.npz") as found:
        images = found["images"]
    expected = (by_hand(run, 0, 4, 0, count).transpose(0, 2, 3, 1) + 1) * 127.5
    assert np.abs(images - expected).max() < 0.51


def test_a_worker_that_measured_nothing_has_no_best(run, capsys, tmp_path):
    assert generate.main([str(run), "--worker", "1", "--best", "--out", str(tmp_path / "x.npz")]) == 2
    assert "no best checkpoint of worker 1" in capsys.readouterr().err


def test_a_grid_is_square_and_a_folder_has_one_picture_each(run, capsys, tmp_path):
    from PIL import Image

    expected = np.rint((by_hand(run, 0, 4, 0, 5) + 1) * 127.5)[:, 0]
    output_of(generate, capsys, run, "--count", 5, "--out", tmp_path / "x.png")
    with Image.open(tmp_path / "x.png") as image:
        sheet = np.asarray(image)[:, :, 0].astype(int)
    assert sheet.shape == (129, 194), "two rows of three, each pixel doubled, one between"
    output_of(generate, capsys, run, "--count", 5, "--out", f"{tmp_path}/many/")
    for index in range(5):
        top, left = index // 3 * 65, index % 3 * 65
        with Image.open(tmp_path / "many" / f"{index:06d}.png") as image:
            own = np.asarray(image).astype(int)
        for shown in (sheet[top : top + 64 : 2, left : left + 64 : 2], own):
            assert np.abs(shown - expected[index]).max() <= 1


class Corners(torch.nn.Module):
    """A feature network by hand: two pixels; the label is the number of the larger one."""

    def features(self, samples):
        return samples[:, 0, 10, 10:12]

    def head(self, values):
        return values


def plain_frechet(one: np.ndarray, other: np.ndarray) -> float:
    a, b = np.cov(one, rowvar=False), np.cov(other, rowvar=False)
    root = math.sqrt(np.trace(a @ b) + 2 * math.sqrt(np.linalg.det(a) * np.linalg.det(b)))
    return float(np.sum((one.mean(axis=0) - other.mean(axis=0)) ** 2) + np.trace(a) + np.trace(b) - 2 * root)


@pytest.fixture
def real(monkeypatch):
    """A data set of noise with parts of different brightness, and a feature network that needs no training."""
    random = np.random.default_rng(8)
    pixels = {"train": random.integers(0, 100, (90, 1, 32, 32)), "test": random.integers(50, 256, (70, 1, 32, 32))}
    sources = {part: ImageSource(values, np.arange(len(values)) % 2, "ab") for part, values in pixels.items()}
    monkeypatch.setattr("degan.metrics.evaluate.load_part", lambda read, data, size, part: sources[part])
    monkeypatch.setattr("degan.metrics.feature_classifier.load_or_train", lambda train: Corners())
    return {part: values / 127.5 - 1 for part, values in pixels.items()}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 4])
def test_evaluate_measures_each_workers_newest_average_on_the_same_latents(run, real, capsys, seed):
    lines = [json.loads(line) for line in output_of(evaluate, capsys, run, "--json", "--seed", seed).splitlines()]
    assert len(lines) == 2 * 5, "worker 2 has no checkpoint"
    test = real["test"][:, 0, 10, 10:12]
    for worker, step in ((0, 4), (1, 6)):
        found = {line["metric"]: line["value"] for line in lines if line["worker"] == worker}
        assert {line["step"] for line in lines if line["worker"] == worker} == {step}
        fake = by_hand(run, worker, step, seed, 250, 50)[:, 0, 10, 10:12]
        assert found["fid300_classifier"] == pytest.approx(plain_frechet(fake, test), rel=1e-3)
        floor = plain_frechet(real["train"][:, 0, 10, 10:12], test)
        assert found["fid300_classifier_floor"] == pytest.approx(floor, rel=1e-3)
        apart = abs((fake[:, 0] >= fake[:, 1]).mean() - (test[:, 0] >= test[:, 1]).mean())
        assert found["tv300_labels"] == pytest.approx(apart, abs=1e-6)


def test_evaluate_takes_as_many_samples_of_the_worker_that_is_named(run, real, capsys):
    words = ("--json", "--worker", 1, "--samples", 65)
    lines = [json.loads(line) for line in output_of(evaluate, capsys, run, *words).splitlines()]
    assert {(line["worker"], line["step"]) for line in lines} == {(1, 6)}
    fake = by_hand(run, 1, 6, 0, 65)[:, 0, 10, 10:12]
    assert lines[0]["metric"] == "fid65_classifier"
    assert lines[0]["value"] == pytest.approx(plain_frechet(fake, real["test"][:, 0, 10, 10:12]), rel=1e-3)


@pytest.mark.slow
def test_evaluate_hands_on_what_is_set_and_the_weights_file(run, monkeypatch, capsys):
    made = []

    class Watched:
        sample_shape, classes = SHAPE, 10

        def __init__(self, read, settings, inception, **others):
            made.append((settings, inception))

        def evaluate(self, sample):
            assert sample(3).shape == (3, *SHAPE)
            return []

    monkeypatch.setattr("degan.metrics.evaluators.Evaluator", Watched)
    output_of(evaluate, capsys, run, "--set", "data.root=elsewhere", "--samples", 65, "--inception", "weights.pth")
    output_of(evaluate, capsys, run, "--set", "run.evaluate_samples=66")
    (settings, weights), (other, none) = made
    assert (settings.data.root, settings.run.evaluate_samples, weights) == ("elsewhere", 65, "weights.pth")
    assert (other.data.root, other.run.evaluate_samples, none) == (None, 66, None)


@pytest.mark.slow
def test_the_mean_of_the_workers_and_their_distance_from_it(run, tmp_path):
    copy = shutil.copytree(run, tmp_path / "copy")
    for step in (3, 4):
        shutil.rmtree(copy / "w0" / "checkpoints" / f"{step:06d}")
    with pytest.raises(UsageError, match=" 2, 6"):
        Saved.mean([Saved.load(copy, 0), Saved.load(copy, 1)])
    shutil.rmtree(copy / "w1" / "checkpoints" / "000006")
    workers = [Saved.load(copy, worker) for worker in (0, 1)]
    states = [saved.network.state_dict() for saved in workers]
    states[1]["body.1.num_batches_tracked"].fill_(100)
    mean, distance = Saved.mean(workers)
    found = {name: tensor for name, tensor in mean.network.state_dict().items() if tensor.is_floating_point()}
    squares = 0.0
    for name, value in found.items():
        one, other = (state[name].double() for state in states)
        assert torch.allclose(value.double(), (one + other) / 2, atol=1e-6), name
        squares += float(((one - other) / 2).square().sum())
    assert distance == pytest.approx(math.sqrt(squares)) and distance > 1
    assert torch.equal(workers[0].network.state_dict()["body.0.weight"], states[0]["body.0.weight"]), "a copy"


@pytest.mark.parametrize("best", [False, True])
def test_a_checkpoint_that_its_worker_removes_meanwhile_gives_way_to_the_new_one(run, tmp_path, monkeypatch, best):
    copy = shutil.copytree(run, tmp_path / "run")
    settings, checkpoints = degan.settings.load(copy), Checkpoints(copy / "w0" / "checkpoints", keep=1)
    really_read = saved.read

    def read(folder):
        if not (checkpoints.folder / "000007").exists():
            checkpoints.save(checkpoint(settings, 7, 7, score=1.0))
        return really_read(folder)

    monkeypatch.setattr(saved, "read", read)
    assert Saved.load(copy, 0, "best" if best else None).step == 7
