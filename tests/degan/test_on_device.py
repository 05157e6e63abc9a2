"""Every mode, task and command on an accelerator: the results of the CPU, with few waits and bytes."""

import contextlib
import io
import json
import os
import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import degan
import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.cli import evaluate, export, generate, predict
from degan.core.runtime.training import Training
from degan.features.arena import command as arena
from degan.features.one_shot import distill_command
from degan.metrics import utility
from degan.storage.artifacts.rebuilding import STUDENT
from launch import commands
from tests.golden import cases, runs
from tests.support import fake_device, people, pretrained, tasks
from tests.support.devices import REAL, assert_same, counted, on_device
from tests.support.experiments import SMOKE_FLGAN, SMOKE_MDGAN

pytestmark = pytest.mark.slow

SMALL = "model.hidden=8", "model.latent=4", "model.image_size=8", "run.steps=3", *cases.QUIET
CLASSIFIER = "model=null", "classifier={name: mlp, hidden: 8, image_size: 8}"
MODES = {
    "local": ("smoke", "mode.name=local", "mode.updates=alternating", "optimiser.accumulate=2"),
    "lookahead": ("smoke", "mode.exchange=gradients", "mode.own=lookahead", "mode.updates=alternating"),
    "parameters": ("smoke", "mode.slack=0", "conditional=true"),
    "gradients": ("smoke", "mode.slack=0", "mode.exchange=gradients", "keep_local=[discriminator]"),
    "recipe": (
        "smoke",
        "recipe=photos",
        "mode={name: partial_exchange}",
        "discriminator_steps=2",
        "data.flip=true",
    ),
    "federated": (SMOKE_FLGAN, "mode.local_steps=2", "mode.optimiser_state=average", "mode.fraction=1"),
    "multi_discriminator": (SMOKE_MDGAN, "mode.state_every=2"),
    "gossip": ("smoke", "mode.name=gossip", "mode.slack=0", "mode.codec=int8"),
    "cellular": ("smoke", "mode.name=cellular", "mode.slack=0", "mode.batches=1", "mode.fitness_samples=16"),
}


def results_of(settings, out):
    """The final tensors of all workers."""
    runs.live(settings, out)
    files = sorted(out.glob(f"w*/checkpoints/{settings.run.steps:06}/model.safetensors"))
    assert len(files) == settings.workers
    return [load_file(file) for file in files]


@pytest.mark.costly(in_ci=5)
@pytest.mark.parametrize("name", MODES)
@on_device
def test_each_mode_gives_the_weights_of_the_cpu(device, name, tmp_path):
    experiment, *changes = MODES[name]
    on_cpu, settings = (
        degan.settings.load(experiment, [*changes, *SMALL, "peers=2", f"device={one}"]) for one in ("cpu", device)
    )
    expected = results_of(on_cpu, tmp_path / "cpu")
    with counted() as counts:
        assert_same(results_of(settings, tmp_path / "device"), expected)
    assert counts["kernels"] > 500


# Of one worker's round: its local steps, its further waits, and the models that it copies to the device and back.
ROUNDS = {
    "{name: local}": (1, 0, 0, 0),
    "{name: partial_exchange, slack: 0, parts: 2}": (1, 1, 0.5, 0.5),
    "{name: partial_exchange, slack: 0, parts: 2, exchange: gradients}": (1, 1, 0.5, 0.5),
    # On a graph, the check for ruined weights reads their norm after each round.
    "{name: gossip, slack: 0, local_steps: 5}": (5, 2, 1, 1),
    "{name: gradient_tracking, local_steps: 5}": (5, 3, 2, 2),
    "{name: federated, local_steps: 5, fraction: 1}": (5, 1, 2, 1),
    "{name: fedprox, local_steps: 5, fraction: 1}": (5, 2, 4, 2),
    "{name: scaffold, local_steps: 5, fraction: 1}": (5, 3, 4, 3),
}


def counts_of_a_round(device, folder, *changes):
    """Of both workers, over all threads: the difference between runs of three rounds and of two."""
    found = []
    for steps in (2, 3):
        short = "peers=2", f"run.steps={steps}", "run.checkpoint_every=0", f"device={device}"
        with counted() as counts:
            runs.live(degan.settings.load(changes[0], [*changes[1:], *short]), folder / str(steps))
        found.append(counts)
    return tuple(found[1][name] - found[0][name] for name in ("wait", "bytes_to_device", "bytes_to_host"))


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", ROUNDS, ids=lambda mode: mode[7:-1].partition(",")[0])
@on_device
def test_a_round_waits_once_in_each_step_and_for_each_vector_that_leaves(device, mode, tmp_path):
    steps, waits, to_device, to_host = ROUNDS[mode]
    # In the first epoch, an image crosses with its label and its place in the device's copy of the shard.
    model_bytes, batch_bytes = 4 * (65 * 8 + 9 * 10), 16 * (64 + 8 + 8)
    found = counts_of_a_round(device, tmp_path, "smoke", *cases.QUIET, *CLASSIFIER, f"mode={mode}")

    assert found[:2] == (2 * (steps + waits), 2 * (steps * batch_bytes + to_device * model_bytes))
    # The rest is the figures of the steps.
    assert 0 < found[2] - 2 * to_host * model_bytes <= 2 * steps * 20


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("changes", "most"),
    [
        ((SMOKE_MDGAN, "mode.state_every=100", "mode.swap_every=0"), (16, 30_604, 22_600)),
        (MODES["cellular"], (76, 136_416, 46_752)),
    ],
)
@on_device
def test_a_round_of_the_modes_with_steps_of_their_own_has_bounded_waits_and_bytes(device, changes, most, tmp_path):
    found = counts_of_a_round(device, tmp_path, *changes, *SMALL)
    assert all(0 < count <= limit for count, limit in zip(found, most, strict=True))


@pytest.mark.costly
@on_device
def test_a_device_with_only_what_torch_requires_of_a_plug_in_trains(device, tmp_path):
    if not REAL:
        fake_device.make_minimal()
    settings = {"peers": 2, "mode": {"name": "partial_exchange", "slack": 0}}
    settings["data"] = {"batch_size": 8, "num_workers": 1}
    settings["run"] = {"steps": 2, "evaluate_every": 0}
    parts = {"model": tasks.model, "loss": tasks.loss, "data": tasks.DATA, "processes": False}
    done = [degan.train(settings | {"device": str(one)}, **parts, out=tmp_path / str(one)) for one in (device, "cpu")]
    assert_same(*(run.network().state_dict() for run in done))


TASKS = {
    "gan": ("smoke", "mode.name=local", *SMALL),
    "scaled gan": ("smoke", "mode.name=local", *SMALL, "optimiser.mixed_precision=float16"),
    "penalised gan": ("smoke", "mode.name=local", *SMALL, "loss=wasserstein_gp", "regularisation.r1_gamma=1"),
    "classifier": ("smoke", "mode.name=local", *SMALL[3:], *CLASSIFIER),
    "accumulating": ("smoke", "mode.name=local", *SMALL[3:], *CLASSIFIER, "optimiser.accumulate=3"),
    "clipping": ("smoke", "mode.name=local", *SMALL[3:], *CLASSIFIER, "optimiser.clip=1"),
}


def set_up(name, device):
    if name == "custom":
        return tasks.set_up({"device": str(device)}, metrics=tasks.metrics)
    if name == "custom optimiser":
        return tasks.set_up(
            {"device": str(device)}, optimiser=lambda parameters: torch.optim.SGD(parameters, 0.01, 0.9)
        )
    experiment, *changes = TASKS[name]
    return build_setup(degan.settings.load(experiment, [*changes, f"device={device}"]), 0)


def step(setup, training):
    training.begin(setup.shard.next_batch)
    training.train()
    training.end()


@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize(
    ("name", "most_bytes"),
    [
        # 16 samples of 64 values, with their latents or labels; 8 samples of 5 values.
        ("gan", 16 * 4 * (64 + 4)),
        ("scaled gan", 16 * 4 * (64 + 4)),
        ("penalised gan", 16 * 4 * (64 + 4 + 1)),
        ("classifier", 16 * (4 * 64 + 8)),
        ("accumulating", 3 * 16 * (4 * 64 + 8)),
        ("clipping", 16 * (4 * 64 + 8)),
        ("custom", 8 * 4 * 5),
        ("custom optimiser", 8 * 4 * 5),
    ],
)
@on_device
def test_a_local_step_waits_at_most_once_and_copies_its_batch_and_its_figures(device, name, most_bytes):
    weights = []
    for one in ("cpu", device):
        setup = set_up(name, one)
        training = Training(setup.settings, setup.learner, print)
        with setup.learner.passes.trial_mode():
            step(setup, training)
            with counted() as counts:
                step(setup, training)
        weights.append(torch.from_numpy(setup.learner.parameters((0, setup.learner.size))))

    assert (
        counts["wait"] == ("gan" not in name)
        and 0 < counts["bytes_to_host"] <= 16
        and 0 < counts["bytes_to_device"] <= most_bytes
    )
    if name in ("scaled gan", "penalised gan"):
        # Autocast has other rules on each device, and a device's own thread orders a second derivative differently.
        torch.testing.assert_close(*weights, rtol=0, atol=1e-3)
    else:
        assert_same(*weights)


@pytest.mark.parametrize("name", ["classifier", "custom"])
@on_device
def test_a_task_has_the_metrics_of_the_cpu(device, name):
    found = []
    for one in ("cpu", device):
        setup = tasks.train(set_up(name, one), 3)
        metrics = setup.learner.measure(setup.evaluator.evaluate)
        found.append({metric.name: metric.value for metric in metrics if isinstance(metric.value, float)})
    assert len(found[0]) > 1
    assert_same(*found)


def output_of(main, *words):
    with contextlib.redirect_stdout(io.StringIO()) as stream:
        assert main([str(word) for word in words]) == 0
    return stream.getvalue()


def run_of(folder, *changes):
    settings = degan.settings.load("smoke", ["mode.name=local", "peers=1", *changes])
    runs.live(settings, folder)
    (folder / "experiment.yaml").write_text(degan.settings.dump(settings))
    return folder


@on_device
def test_generate_uses_the_device_and_waits_for_its_samples_alone(device, tmp_path):
    run, found = run_of(tmp_path / "run", *SMALL, "conditional=true", f"device={device}"), []
    for words in (["--device", "cpu"], []):
        with counted() as counts:
            output_of(generate.main, run, "--count", 300, "--out", tmp_path / "made.npz", *words)
        found.append(np.load(tmp_path / "made.npz")["images"].astype(int))
        assert counts["bytes_to_host"] // 1000 == (0 if words else 300 * 64 // 1000)
    assert np.abs(found[0] - found[1]).max() <= bool(REAL)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ((*SMALL[3:], *CLASSIFIER), ()),
        (
            (*SMALL[3:], *CLASSIFIER, "data.validation=0.2", "peers=2", "mode.name=gossip"),
            ("--baseline", "--set", "run.personal=true"),
        ),
        ((*SMALL, "data.name=gaussian-ring", "run.evaluate_samples=64"), ()),
    ],
)
@on_device
def test_evaluate_uses_the_device(device, changes, words, tmp_path):
    run, found = run_of(tmp_path / "run", *changes), []
    for name in ("cpu", device):
        with counted() as counts:
            lines = output_of(evaluate.main, run, "--json", "--device", name, *words).splitlines()
        found.append([value for line in lines if isinstance(value := json.loads(line)["value"], float)])
        assert bool(counts["kernels"]) == (name == device)
    assert found[0]
    assert found[1] == pytest.approx(found[0], rel=0.05 if REAL else 0, abs=0.01 if REAL else 0, nan_ok=True)


@on_device
def test_predict_uses_the_device_of_the_run_and_export_needs_none(device, tmp_path):
    run = run_of(tmp_path / "run", *SMALL[3:], *CLASSIFIER, f"device={device}")
    np.savez(tmp_path / "new.npz", images=np.random.default_rng(0).integers(256, size=(5, 8, 8), dtype=np.uint8))
    with counted() as counts:
        output_of(export.main, run, "--out", tmp_path / "model.safetensors")
        output_of(
            predict.main,
            tmp_path / "model.safetensors",
            tmp_path / "new.npz",
            "--out",
            tmp_path / "cpu.npz",
            "--device",
            "cpu",
        )
    assert not counts["kernels"]

    with counted() as counts:
        output_of(predict.main, run, tmp_path / "new.npz", "--out", tmp_path / "device.npz")
    assert counts["bytes_to_host"] == 5 * 10 * 4
    assert_same(*(np.load(tmp_path / f"{name}.npz")["probabilities"] for name in ("device", "cpu")))


@pytest.mark.parametrize("shape", [(1, 16, 16), (5,)])
@on_device
def test_the_utility_classifier_trains_on_the_device_without_a_wait_in_its_steps(device, shape):
    samples, labels, waits = torch.rand(60, *shape), torch.arange(60) % 3, []
    for steps in (5, 10):
        pytest.MonkeyPatch().setattr(utility, "STEPS", steps)
        with counted() as counts:
            network = utility.train(samples, labels, 3, device=device)
        waits.append(counts["wait"])
    assert waits[0] == waits[1] and next(network.parameters()).device == device
    assert_same(network(samples.to(device)), utility.train(samples, labels, 3)(samples))
    assert utility.predict(network, samples).shape == (60,)


@on_device
def test_the_doctor_takes_a_step_on_the_device(device, tmp_path):
    def finding(*words):
        with contextlib.redirect_stdout(io.StringIO()) as stream:
            commands.main(["doctor", "smoke", "--json", "--out", str(tmp_path), "--set", f"device={device}", *words])
        return stream.getvalue()

    with counted() as counts:
        assert "a first step took" in finding()
    assert counts["kernels"] > 100

    (tmp_path / "my.py").write_text(ON_THE_CPU_ALONE)
    assert "a step fails" in finding("--code", str(tmp_path / "my.py"), "--set", "model=null")


ON_THE_CPU_ALONE = """
import torch

def classifier():
    return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.LazyLinear(10))

def loss(outputs, targets):
    return torch.nn.functional.cross_entropy(outputs * torch.ones(10), targets)
"""


def trained(folder, experiment, *changes):
    """A run with all that `degan.train` writes."""
    settings = degan.settings.load(experiment, [*cases.QUIET, *changes])
    return degan.train(degan.settings.parse(degan.settings.dump(settings)), out=folder, processes=False).folder


@pytest.mark.costly
@on_device
def test_one_shot_and_distill_give_the_student_of_the_cpu(device, tmp_path):
    student = "{epochs: 1, epoch_steps: 2, batch: 8, first_batches: 1, new_batches: 1}"
    by = "{kind: inversion, preset: small, updates: 2}"
    mode = f"mode={{name: one_shot, students: [0], by: {by}, student: {student}}}"
    classifier = "classifier={name: resnet, depth: 8, width: 8, norm: batch, image_size: 8}"
    short = "run.steps=1", "run.evaluate_samples=64"
    run = trained(tmp_path, "smoke", "peers=2", "model=null", classifier, mode, *short, f"device={device}")
    found = load_file(run / "w0" / STUDENT)

    shutil.rmtree(run / "w0" / STUDENT.parent)
    output_of(distill_command.main, run, "--set", "device=cpu")
    if not REAL:  # The inversion amplifies a real kernel's rounding.
        assert_same(found, load_file(run / "w0" / STUDENT))


@on_device
def test_a_mixture_generates_on_the_device(device, tmp_path):
    changes = *MODES["cellular"], *SMALL[:4], "peers=1", "data.name=gaussian-ring", "mode.mixture.samples=64"
    run, found = trained(tmp_path / "run", *changes, f"device={device}"), []
    for name in ("cpu", device):
        with counted() as counts:
            output_of(generate.main, run, "--mixture", "--out", tmp_path / "made.npz", "--device", name)
        found.append(np.load(tmp_path / "made.npz")["points"])
        assert bool(counts["kernels"]) == (name == device)
    assert_same(*found)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("name", ["recommender", "pretrained"])
@on_device
def test_the_other_tasks_end_with_the_weights_of_the_cpu(device, name, tmp_path):
    changes = ["model=null", "mode.name=local", "peers=1", *cases.QUIET, "run.steps=1"]
    if name == "recommender":
        changes += ["data.name=movielens", f"data.root={people.movielens(tmp_path)}"]
        changes += ["classifier={name: matrix_factorisation, factors: 2}"]
    else:
        os.environ["DEGAN_CACHE"] = str(tmp_path)
        pretrained.random_resnet(tmp_path, below="layer5")
        user_code.give({"dataset": (torch.rand(20, 3, 32, 32), torch.arange(20) % 2)})
        changes += ["data.name=own", f"classifier={{name: pretrained, features: {pretrained.RANDOM}, image_size: 32}}"]
    found, expected = (
        results_of(degan.settings.load("smoke", [*changes, f"device={one}"]), tmp_path / str(one))
        for one in (device, "cpu")
    )
    assert_same(found, expected)


@on_device
def test_the_arena_has_the_scores_of_the_cpu(device, tmp_path):
    os.environ["DEGAN_CACHE"] = str(tmp_path)
    words = "federated", "--workers", 2, "--steps", 4, "--seeds", 1, "--rates", 1
    found = []
    for name in ("cpu", device):
        with counted() as counts:
            table = output_of(arena.main, *words, "--set", f"device={name}", "--out", tmp_path / str(name))
        found.append(next(line for line in table.splitlines() if line.strip().startswith("federated")))
        assert bool(counts["kernels"]) == (name == device)
    assert REAL or found[0] == found[1]
