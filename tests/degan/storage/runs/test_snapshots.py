"""Snapshots keep the generator of each sample grid under a limit, and `--step` chooses among them."""

import json
import shutil

import numpy as np
import pytest
import torch
from PIL import Image, ImageSequence
from safetensors.torch import load_file

import degan
from degan.cli import export, generate
from degan.cli.forking import fork
from degan.errors import UsageError
from degan.reports.sections.samples import sample_slider
from degan.storage.runs.folder import read_run
from degan.storage.runs.snapshots import Snapshots, snapshots_of
from launch.output import Output
from tests.support.workers import Worker


def train(folder, *words, **run):
    settings = {
        "name": "steps",
        "conditional": True,
        "mode": {"name": "local"},
        "data": {"name": "digits", "batch_size": 8},
        "model": {"name": "mlp", "latent": 8, "hidden": 240, "image_size": 8},
        "optimiser": {"generator_lr": 0.01, "ema_decay": 0.5},
        "run": {"steps": 7, "evaluate_every": 0, "snapshot_every": 2, "keep_checkpoints": 9} | run,
    }
    (folder / "e.yaml").write_text(json.dumps(settings))
    worker = Worker([0, "--config", folder / "e.yaml", "--out", folder / "run", *words], folder / "log")
    assert worker.end() == 0, worker.text
    return folder / "run"


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """A run with all its checkpoints."""
    return train(tmp_path_factory.mktemp("snapshots"))


@pytest.fixture
def run(whole, tmp_path):
    """The same run with only its last checkpoint."""
    return shutil.copytree(whole, tmp_path / "run", ignore=shutil.ignore_patterns("00000[246]"))


def call(command, *words):
    return command.main([str(word) for word in words])


def test_the_limit_holds_and_the_kept_steps_cover_the_run(tmp_path):
    for step in range(0, 1001, 10):
        # A resumed worker finds the earlier files.
        Snapshots(tmp_path, 109).add(step, 10, lambda path: path.write_bytes(bytes(10)))
        steps = list(snapshots_of(tmp_path))
        assert steps[-1] == step and len(steps) == min(10, 1 + step // 10)
    assert np.diff([0, *steps]).max() <= 200


@pytest.mark.slow
def test_a_step_gives_the_ema_of_that_step(whole, run, tmp_path):
    assert list(snapshots_of(run / "w0")) == [0, 2, 4, 6, 7]
    stored = load_file(whole / "w0/checkpoints/000004/model.safetensors")
    assert call(export, run, "--step", 4, "--out", tmp_path / "4.safetensors") == 0
    for tensors in (load_file(tmp_path / "4.safetensors"), degan.load(run, step=4).state_dict()):
        assert tensors and all(torch.equal(one, stored[f"ema.{name}"]) for name, one in tensors.items())
    assert "after step 4" in (tmp_path / "4.safetensors.md").read_text()

    assert call(generate, run, "--step", 4, "--out", tmp_path / "4.npz") == 0
    with np.load(tmp_path / "4.npz") as drawn:
        assert np.array_equal(drawn["images"], degan.Run(whole).generate(step=4)["images"])
        assert not np.array_equal(drawn["images"], degan.Run(run).generate()["images"])


@pytest.mark.slow
@pytest.mark.parametrize(("command", "out"), [(generate, "x.png"), (export, "x.safetensors")])
def test_a_wrong_step_lists_the_steps(run, tmp_path, capsys, command, out):
    assert call(command, run, "--step", 3, "--out", tmp_path / out) == 2
    assert "0, 2, 4, 6, 7" in capsys.readouterr().err
    (run / "w0/snapshots/000002.safetensors").write_bytes(b"torn")
    assert call(command, run, "--step", 2, "--out", tmp_path / out) == 2
    assert "000002.safetensors" in capsys.readouterr().err and not (tmp_path / out).exists()
    with pytest.raises(UsageError, match="two models"):
        degan.load(run, best=True, step=4)


@pytest.mark.slow
def test_the_report_offers_the_steps_that_have_a_model(run):
    (run / "w0/snapshots/000002.safetensors").unlink()
    assert "0, 4, 6, 7." in str(sample_slider(read_run(run)))


@pytest.mark.slow
def test_going_back_sets_aside_later_snapshots_and_a_resume_keeps_its_limit(whole, tmp_path):
    fork(str(whole), str(tmp_path / "fork"), 4, [], Output())
    assert list(snapshots_of(tmp_path / "fork/w0")) == [0, 2, 4]

    home = shutil.copytree(whole, tmp_path / "run") / "w0"
    train(tmp_path, "--resume", home / "checkpoints/000002", steps=8, snapshot_every=4, keep_snapshots_mb=1)
    assert 3 * snapshots_of(home)[8].stat().st_size < 10**6 and list(snapshots_of(home)) == [2, 4, 8]
    assert list(snapshots_of(home / "yielded/resume-1")) == [4, 6, 7]
    assert sorted(one.name[6:12] for one in home.parent.glob("fakes*")) == ["000000", "000002", "000004", "000008"]


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["gif", "webp"])
def test_an_animation_has_a_frame_for_each_point_of_the_paths_there_and_back(run, tmp_path, suffix):
    out = tmp_path / f"paths.{suffix}"
    assert call(generate, run, "--out", out) == call(generate, run, "--interpolate", 10**6, "--out", out) == 2
    assert call(generate, run, "--interpolate", 5, "--count", 2, "--step", 6, "--out", out) == 0

    paths = degan.Run(run).generate(2, interpolate=5, step=6)["images"].reshape(2, 5, 8, 8)
    with Image.open(out) as animation:
        assert animation.format == suffix.upper()
        frames = np.stack([frame.convert("L") for frame in ImageSequence.Iterator(animation)])
    paths = paths[:, [0, 1, 2, 3, 4, 3, 2, 1]]
    # A tile is magnified seven times, and a line lies between two tiles.
    assert np.array_equal(frames[:, ::7, :56:7], paths[0]) and np.array_equal(frames[:, ::7, 57::7], paths[1])
