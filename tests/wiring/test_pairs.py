"""Whole runs with features drawn in pairs.

The features of `TRAINING` decide the weights. Those of `NEUTRAL` must not change a bit of them, whatever they are
combined with. To test a new feature with all others, add it to one of the two tables.
"""

import io
import os
import shutil

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

import degan.settings
from degan.settings.dotted import with_values
from launch.__main__ import main
from tests.degan.training.test_two_stages import MODEL, cache, weights  # noqa: F401
from tests.golden.runs import live
from tests.support.archives import write_folder, write_parquet, write_zip
from tests.support.pairs import draw_pairs
from tests.support.tiers import at_release

WORKERS, BATCH, STEPS, SAVED_STEP, IMAGES = 2, 2, 4, 3, 16
PARTS = {"name": "partial_exchange", "parts": 2, "slack": 1}
TRAINING = {
    "networks": {
        "mlp": {"model": {"name": "mlp", "latent": 4, "hidden": 4, "image_size": 8}},
        "conditional": {"model": {"name": "dcgan", "latent": 4, "width": 2}, "conditional": True},
        "two_stages": {"model": MODEL | {"image_size": 128}},
    },
    "mode": {
        "gradients": {"mode": PARTS | {"exchange": "gradients", "own": "lookahead", "codec": "int8"}},
        "signs": {"mode": PARTS | {"exchange": "parameters", "codec": "sign", "slack": 2}},
        "all_reduce": {"mode": PARTS | {"exchange": "parameters", "route": "all_reduce"}},
        "federated": {"mode": {"name": "federated", "local_steps": 1, "fraction": 1}},
    },
    "optimiser": {"adam": {}, "soap": {"optimiser.algorithm": "soap", "optimiser.refresh_every": 2}},
    "discriminator": {"shared": {}, "local": {"keep_local": ["discriminator"]}},
}
# The first value of each is that of the reference run.
NEUTRAL = {
    "length": {"steps": {"run.steps": STEPS}, "epochs": {"run.epochs": STEPS * WORKERS * BATCH / IMAGES}},
    "source": {name: {"data.root": name} for name in ("folder", "zip", "parquet")},
    "snapshots": {"none": {}, "snapshots": {"run.snapshot_every": 2}},
    "history": {"unbroken": {}, "resumed": {}, "forked": {}},
}
FEATURES = TRAINING | NEUTRAL
BASE = {
    "name": "pairs",
    "peers": WORKERS,
    "data": {"name": "folder", "batch_size": BATCH},
    "optimiser": {"schedule": "linear", "ema_decay": 0.9},
    "run": {"evaluate_every": 0, "snapshot_every": 0, "checkpoint_every": SAVED_STEP},
}
RELEASE_SEED = 1 + int(os.environ.get("DEGAN_FIRST_SEED", 0))


@pytest.fixture
def sources(tmp_path, monkeypatch):
    """The same images in each kind of source."""
    monkeypatch.chdir(tmp_path)
    random = np.random.default_rng(0)
    for part, count in (("train", IMAGES), ("test", 4)):
        files = {}
        for number in range(count):
            Image.fromarray(random.integers(0, 256, (8, 8, 3), np.uint8)).save(stream := io.BytesIO(), "PNG")
            files[f"{'aab'[number % 3]}/{number}.png"] = stream.getvalue()
        write_folder(tmp_path / "folder" / part, files)
        write_zip(tmp_path / f"zip/{part}.zip", files)
        write_parquet(tmp_path / f"parquet/{part}.parquet", files)


def final_weights(case, run):
    values = {key: value for feature, name in case.items() for key, value in FEATURES[feature][name].items()}
    settings = degan.settings.build(with_values(BASE, values))
    live(settings, run)

    if case["history"] == "resumed":
        for checkpoint in run.glob(f"w*/checkpoints/{STEPS:06}"):
            shutil.rmtree(checkpoint)
        live(settings, run, resumes=True)
    elif case["history"] == "forked":
        (run / "experiment.yaml").write_text(degan.settings.dump(settings))
        original, run = run, run.with_name("fork")
        assert main(["fork", str(original), "--out", str(run), "--step", str(SAVED_STEP)]) == 0
        live(degan.settings.load(run / "experiment.yaml"), run, resumes=True)
    return [load_file(max(run.glob(f"w{worker}/checkpoints/0*/model.safetensors"))) for worker in range(WORKERS)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "case",
    [*draw_pairs(FEATURES, 0), *map(at_release, draw_pairs(FEATURES, RELEASE_SEED))],
    ids=lambda case: "-".join(case.values()),
)
def test_neutral_features_change_no_weight(case, sources, tmp_path, monkeypatch):
    monkeypatch.setattr("degan.core.job.sample_grids.GRID_COLUMNS", 1)
    plain = case | {feature: next(iter(values)) for feature, values in NEUTRAL.items()}
    expected = final_weights(plain, tmp_path / "plain")
    torch.testing.assert_close(final_weights(case, tmp_path / "run"), expected, rtol=0, atol=0)
