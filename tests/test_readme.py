"""What README promises: the demo, a site's gain, and a classifier from the real pretrained weights."""

import csv
import re
from pathlib import Path

import numpy as np
import pytest
import torch
import torchvision
from PIL import Image
from safetensors.torch import load_file
from sklearn.datasets import load_digits

import degan
import degan.settings
from degan.__main__ import main
from degan.features.verdict import records as verdict
from degan.models import pretrained
from degan.models.backbone import Backbone
from degan.settings.dotted import blocks_of
from degan.storage.runs.folder import read_run
from tests.degan.test_pretrained_classifier import features_of
from tests.golden.runs import live
from tests.support import promises
from tests.support.pretrained import need
from tests.support.run_folders import Page

ROOT = Path(__file__).resolve().parents[1]
SMALLER = "model.width=8", "data.batch_size=16", "run.evaluate_samples=300"


def test_the_test_of_each_promise_exists():
    assert promises.undefined(ROOT) == []


def test_each_command_of_the_table_of_algorithms_has_its_own_run_folder():
    page = (ROOT / "docs/modes/index.md").read_text("utf-8")
    commands = [one.split() for one in re.findall(r"`degan local (.+?)`", page)]
    folders = [one[one.index("--out") + 1] if "--out" in one else f"runs/{one[0]}" for one in commands]
    assert len(set(folders)) == len(folders) > 1


def test_each_example_is_among_the_promises():
    words = (ROOT / promises.LIST).read_text(encoding="utf-8").replace(",", " ").split()
    assert [file.name for file in (ROOT / "examples").glob("*.py") if file.name not in words] == []


def short_demo(steps, *overrides):
    """The demo with smaller networks and batches, and with fewer steps, of which the warm start keeps its share."""
    demo = degan.settings.load("digits-gradients")
    warm_start = demo.regularisation.warm_start * steps // demo.run.steps
    shorter = [f"run.steps={steps}", f"regularisation.warm_start={warm_start}"]
    return degan.settings.load("digits-gradients", [*shorter, *SMALLER, *overrides])


def generator_against(discriminator_lr, out):
    quiet = "run.evaluate_every=0", "run.snapshot_every=0"
    live(short_demo(5, f"optimiser.discriminator_lr={discriminator_lr}", *quiet), out)
    tensors = load_file(out / "w0/checkpoints/000005/model.safetensors")
    return torch.cat([one.flatten() for name, one in tensors.items() if name.startswith("generator.")])


@pytest.mark.slow
def test_the_demo_learns_all_digits_from_parts_of_gradients_and_shows_the_exchange(tmp_path, capsys):
    assert "degan local digits-gradients --out" in (ROOT / "Makefile").read_text(encoding="utf-8")
    # The reconstruction loss alone would pass all later checks.
    one, other = (generator_against(rate, tmp_path / rate) for rate in ("1e-3", "2e-3"))
    assert not torch.equal(one, other), "the generator learns nothing from the discriminators"

    run, file = tmp_path / "run", tmp_path / "demo.yaml"
    file.write_text(degan.settings.dump(short_demo(120)), encoding="utf-8")
    assert main(["local", str(file), "--out", str(run)]) == 0

    measures = read_run(run).measures
    distances = measures["fid300_classifier"][0]
    assert distances[120] < distances[0] / 5 and measures["coverage300_classes"][0][120] == 10
    top, _, _ = Page((run / "report.html").read_text(encoding="utf-8")).text.partition(" Workers ")
    # A quarter of the values, in a quarter of the bytes.
    assert "gradient in 4 parts" in top and "largest 1 SSP bound 1" in top and re.search(r"93\.\d% saved", top)
    point = "Each worker saw only 3 or 4 of the 10 digits, and the generator draws all 10."
    assert top.index(point) < top.index("without a server") and point in capsys.readouterr().out


@pytest.mark.slow
def test_the_demos_discriminators_alone_teach_all_digits(tmp_path):
    adversarial = "regularisation.reconstruction=0", "regularisation.warm_start=0"
    faster = "class_statistics=false", "optimiser.generator_lr=5e-3", "run.snapshot_every=0"
    live(short_demo(150, *adversarial, *faster), tmp_path)

    measures = read_run(tmp_path).measures
    distances = measures["fid300_classifier"][0]
    assert distances[150] < distances[0] / 5 and measures["coverage300_classes"][0][150] == 10


@pytest.mark.slow
def test_each_worker_of_the_digits_gains_over_training_alone(tmp_path, monkeypatch):
    """The experiment `digits`, smaller, with a shorter training of the generator and of its metrics."""
    monkeypatch.setattr("degan.metrics.utility.STEPS", 100)
    monkeypatch.setattr("degan.metrics.utility.BATCH_SIZE", 20)
    monkeypatch.setattr("degan.metrics.utility_evaluator.MAX_SAMPLES", 500)
    monkeypatch.setattr("degan.features.verdict.baseline.NUM_SEEDS", 1)
    shorter = "run.steps=120", "run.snapshot_every=80", "regularisation.warm_start=80"
    settings = degan.settings.load("digits", [*SMALLER, *shorter])
    degan.train(blocks_of(settings), out=tmp_path / "demo", processes=False)

    page = Page((tmp_path / "demo/report.html").read_text(encoding="utf-8")).text
    measures = read_run(tmp_path / "demo").measures
    distances = measures["fid300_classifier"][0]
    assert list(distances) == [0, 80, 120] and distances[120] < distances[0] / 5
    assert list(measures["utility"][0]) == [120]
    for worker, own_classes in enumerate(settings.data.split.groups):
        found = verdict.read(tmp_path / f"demo/w{worker}").overall
        assert found.alone < len(own_classes) / 10 + 0.1
        assert found.outcome == "gain" and found.together > 0.75, found
        assert f"{100 * found.together:.1f}" in page


@pytest.mark.slow
def test_a_folder_of_images_gives_a_classifier_on_the_real_resnet(tmp_path, monkeypatch):
    need(pretrained.RESNET)
    monkeypatch.chdir(tmp_path)
    images, labels = load_digits(return_X_y=True)
    for folder, rows in (("images", slice(300)), ("new", slice(300, 400))):
        for number, (pixels, label) in enumerate(zip(images[rows], labels[rows], strict=True)):
            Path(folder, f"digit{label}").mkdir(parents=True, exist_ok=True)
            Image.fromarray(np.uint8(15 * pixels.reshape(8, 8))).save(f"{folder}/digit{label}/{number}.png")

    assert main(["new", "cells", "--classify", "--root", "images"]) == 0
    assert main(["local"]) == 0
    assert main(["predict", "runs/cells", "new", "--out", "predictions.csv"]) == 0

    with open("predictions.csv", newline="") as file:
        rows = list(csv.DictReader(file))
    assert len(rows) == 100 and np.mean([row["prediction"] == Path(row["file"]).parent.name for row in rows]) > 0.85
    assert all(verdict.read(Path(f"runs/cells/w{worker}")).overall.together > 0.8 for worker in (0, 1))

    resnet, samples = torchvision.models.resnet18().eval(), torch.rand(2, 3, 32, 32) * 2 - 1
    resnet.load_state_dict(load_file(pretrained.fetch(pretrained.RESNET)))
    (backbone,) = (module for module in degan.load("runs/cells").modules() if isinstance(module, Backbone))
    np.testing.assert_allclose(backbone(samples).detach(), features_of(resnet, samples), rtol=1e-3, atol=1e-3)
