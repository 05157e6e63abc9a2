"""The recipe for photos, the bundled experiments and the commands on a device that is as strict as CUDA."""

import contextlib
import io
import threading

import numpy as np
import pytest
import torch
from PIL import Image

import degan
import degan.settings
from degan.assemble import build_setup
from degan.core.runtime.trial_steps import TrialSteps, typical
from degan.data.base import ImageSource
from degan.data.shard import Shard
from degan.metrics import feature_classifier, utility
from degan.planning import survey
from degan.planning.inputs import Options
from degan.planning.plan import plan
from degan.settings.dotted import with_values
from degan.settings.loading import current_experiments
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.training import build
from degan.utils import console
from degan.worker import __main__ as worker
from degan.worker import device_check
from degan.worker.doctor_checks import ASSUMED_CHANNELS, NON_IMAGE_SHAPES
from launch import commands
from tests.support.devices import REAL, on_device
from tests.support.plans import MACHINES, images
from tests.support.pretrained import RANDOM, random_resnet, small_efficientnet
from tests.support.tiers import release_except

pytestmark = pytest.mark.slow

NARROW = {"model.features": RANDOM, "model.width": 2, "model.min_width": 2, "model.head_width": 2}


def with_small_networks(folder):
    patch = pytest.MonkeyPatch()
    random_resnet(folder, below="layer5")
    patch.setenv("DEGAN_CACHE", str(folder))
    small_efficientnet(patch)
    return patch


def source_of(settings, channels=3):
    pixels = np.random.default_rng(0).integers(256, size=(6, channels, settings.image_size, settings.image_size))
    return ImageSource(pixels, np.arange(6) % 3, "abc")


PLANS = [(size, has_classes) for size in (32, 64, 128, 256, 512) for has_classes in (True, False)]


@pytest.mark.parametrize(("size", "has_classes"), release_except(PLANS, (64, True)))
@on_device
def test_each_plan_for_a_gpu_trains_and_samples(device, size, has_classes, tmp_path):
    with_small_networks(tmp_path)
    dataset = images(side=512) if has_classes else images(side=512)._replace(classes=("a",), train=(4000,))
    options = Options(name="a", data={"name": "folder", "root": "images"}, size=size)
    blocks = plan(options, dataset, MACHINES["1 GPU"]).blocks
    changes = {"model.features": RANDOM} if REAL else NARROW | {"data.batch_size": 2}
    settings = degan.settings.build(with_values(blocks, changes))

    source = source_of(settings)
    learner = build.of_source(typical(settings), source, 0, device)
    shard = Shard(source, np.arange(6), 0, 0, settings.data.batch_size)
    learner.adapt_to(shard)
    TrialSteps(learner, shard.next_batch()).warm_up()
    assert learner.captures.is_enabled and learner.captures.replays
    assert learner.show(3).isfinite().all()


@pytest.mark.release
@pytest.mark.parametrize("name", current_experiments())
@on_device
def test_each_bundled_experiment_takes_a_step(device, name, tmp_path):
    settings = degan.settings.load(name, ["data.batch_size=2"])
    shape = NON_IMAGE_SHAPES.get(settings.data.name)
    source = source_of(settings, ASSUMED_CHANNELS.get(settings.data.name, 3))
    if shape is not None:
        source.sample_shape = shape
        source.take = lambda indices: torch.ones(len(indices), 2)
    learner = build.of_source(typical(settings), source, 0, device)
    shard = Shard(source, np.arange(6), 0, 0, 2)
    learner.adapt_to(shard)
    whole = 0, learner.size
    gradient, _ = learner.gradients(whole, shard.next_batch())
    learner.apply(whole, gradient)
    assert gradient.isfinite().all()


def output_of(*words):
    with contextlib.redirect_stdout(io.StringIO()) as stream:
        assert commands.main(list(map(str, words))) == 0
    return stream.getvalue()


@on_device
def test_the_commands_use_a_model_of_the_recipe(device, tmp_path):
    with_small_networks(tmp_path).setattr(utility, "STEPS", 3)
    for number, pixels in enumerate(np.random.default_rng(0).integers(256, size=(60, 32, 32, 3), dtype=np.uint8)):
        (tmp_path / f"images/{number % 2}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(tmp_path / f"images/{number % 2}/{number}.png")
    values = {"recipe": "photos", "recipe_frechet": True, "conditional": True, "device": str(device), "peers": 1}
    values |= {"data": {"name": "folder", "root": str(tmp_path / "images"), "batch_size": 2}, "model.name": "projected"}
    values |= {"run": {"steps": 2, "evaluate_every": 0, "snapshot_every": 0}, "regularisation.warm_start": 1}
    run = degan.train(with_values({}, values | NARROW), out=tmp_path / "run", processes=False).folder

    output_of("generate", run, "--count", 8, "--dataset", "--out", tmp_path / "made")
    output_of(
        "project", run, tmp_path / "images/0/0.png", "--class", 0, "--iterations", 2, "--out", tmp_path / "found.npz"
    )
    output_of("export", run, "--out", tmp_path / "model.safetensors")
    assert len(list((tmp_path / "made").rglob("*.png"))) == 8


@on_device
def test_the_manuals_check_takes_the_recipe_eager_and_captured(device, tmp_path):
    with_small_networks(tmp_path).setattr(device_check, "TIMED_STEPS", 1)
    changes = [f"{key}={value}" for key, value in NARROW.items()]
    settings = degan.settings.load("digits-photos", [*changes, "data.batch_size=2", f"device={device}"])
    assert settings.regularisation.frechet
    finding = device_check.finding(settings, source_of(settings, channels=1))
    assert finding.state == "ok" and "eager" in finding.seen and "captured" in finding.seen


@on_device
def test_a_thread_trains_the_metrics_classifier_beside_the_device(device, tmp_path):
    patch, threads, fit = pytest.MonkeyPatch(), [], feature_classifier._fit
    patch.setattr(feature_classifier, "_EPOCHS", (1, 1))
    patch.setattr(feature_classifier, "_fit", lambda *given: threads.append(threading.current_thread()) or fit(*given))
    torch.set_num_threads(2)

    for name in ("cpu", device):
        patch.setenv("DEGAN_CACHE", str(tmp_path / str(name)))
        setup = build_setup(degan.settings.load("smoke", ["peers=1", f"device={name}"]), 0)
        setup.begin_step(1, 1.0)
        setup.measure(False)
    assert [one is threading.current_thread() for one in threads] == [True, False] and torch.get_num_threads() == 2
    first, second = (path.read_bytes() for path in tmp_path.glob("*/classifiers/*.safetensors"))
    assert first == second


# --- errors of the device -----------------------------------------------------------------------------

BREAKS_THE_DEVICE = """
import torch

def at_sync(point):
    if point.step == 4:
        weight = next(point.networks["generator"].parameters())
        weight[torch.tensor([10**6]).to(weight.device)].cpu()
"""


def assert_one_line(text, device):
    line = text.splitlines()[-1]
    assert "Traceback" not in text and text.count("CUDA error") == 1
    assert "CUDA error: device-side assert" in line and device.type in line and torch.__version__ in line
    assert "CUDA_LAUNCH_BLOCKING" in line


@on_device
def test_an_error_in_a_worker_is_one_line_and_costs_no_checkpoint(device, tmp_path):
    (tmp_path / "breaks.py").write_text(BREAKS_THE_DEVICE)
    changes = ["peers=1", "mode.name=local", f"device={device}", "run.evaluate_every=0", "run.snapshot_every=2"]
    words = ["0", "--quiet", "--config", "smoke", "--out", str(tmp_path / "run"), "--code", str(tmp_path / "breaks.py")]
    with contextlib.redirect_stderr(io.StringIO()) as stream:
        assert worker.main([*words, *(f"--set={one}" for one in changes)]) == 2

    assert_one_line(stream.getvalue(), device)
    assert Checkpoints(tmp_path / "run/w0/checkpoints", keep=1).intact_steps() == [2]


@on_device
def test_an_error_in_the_plan_is_one_line(device):
    def breaking(*given):
        torch.ones(1, device=device)[torch.tensor([9]).to(device)].cpu()

    pytest.MonkeyPatch().setattr(TrialSteps, "take", breaking)
    options = Options(name="a", data={"name": "digits"}, device=str(device))
    with contextlib.redirect_stderr(io.StringIO()) as stream:
        assert console.run("degan", lambda: survey.survey(options, has_data=True)) == 2
    assert_one_line(stream.getvalue(), device)
