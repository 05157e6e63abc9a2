"""`run.minutes` and `run.epochs` in whole workers: one last step, one schedule, and a budget that a resume keeps."""

import shutil
import signal

import pytest
import torch

import degan
import degan.settings
from degan.errors import SettingsError
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs.events import warnings_of
from degan.storage.runs.folder import read_run
from degan.storage.runs.state import run_state
from tests.golden.runs import live
from tests.support.tiers import at_release, release_except
from tests.support.workers import Worker, paced

GRADIENTS = {"name": "partial_exchange", "exchange": "gradients", "own": "lookahead", "parts": 2, "slack": 1}
MODES = {
    "gradients": GRADIENTS,
    "all_reduce": GRADIENTS | {"route": "all_reduce"},
    "federated": {"name": "federated", "fraction": 1, "local_steps": 1},
    "federated_all_reduce": {"name": "federated", "fraction": 1, "local_steps": 1, "route": "all_reduce"},
    "stream": {"name": "streaming_diloco", "local_steps": 1},
    "gossip": {"name": "gossip", "graph": {"kind": "star"}},
    "mdgan": {"name": "mdgan"},
}
UNCOUNTED = {
    "cohorts": {"name": "fegan", "local_steps": 2, "leaders": 1},
    "unbounded": {"name": "degan", "slack": None},
    "clock": {"name": "streaming_diloco", "local_time_s": 0.05},
    "cellular": {"name": "lipizzaner", "batches": 2, "mixture": {"when": "never"}},
}


def experiment(mode, **run):
    return {
        "name": "budget",
        "peers": 3,
        "data": {"name": "digits", "batch_size": 32, "split": {"kind": "dirichlet", "alpha": 0.5}},
        "model": {"name": "mlp", "latent": 4, "hidden": 8, "image_size": 16},
        "optimiser": {} if mode["name"] == "lipizzaner" else {"schedule": "cosine", "warm_up": 2},
        "mode": mode,
        "run": {"evaluate_every": 0, "snapshot_every": 0, **run},
    }


def newest(folder, worker=0):
    checkpoints = Checkpoints(folder / f"w{worker}" / "checkpoints", 1)
    return checkpoints.load(checkpoints.steps()[-1])


def have_one_generator(some, other):
    return all(torch.equal(one, other.model[name]) for name, one in some.model.items() if name.startswith("generator"))


def last_step(folder, workers=3):
    """The one step at which all workers have finished."""
    (step,) = {newest(folder, worker).step for worker in range(workers)}
    state = run_state(read_run(folder))
    assert (state.name, state.step, state.steps) == ("finished", step, step)
    return step


@pytest.mark.costly
@pytest.mark.parametrize("mode", release_except(MODES, "gradients"))
def test_an_epoch_is_bitwise_the_run_of_its_steps(mode, tmp_path):
    # 1,437 digits in steps of 3 x 32.
    degan.train(experiment(MODES[mode], steps=15), out=tmp_path / "steps", processes=False)
    degan.train(experiment(MODES[mode], epochs=1), out=tmp_path / "epochs", processes=False)
    assert last_step(tmp_path / "epochs") == 15
    assert have_one_generator(newest(tmp_path / "steps"), newest(tmp_path / "epochs"))


@pytest.mark.costly
@pytest.mark.parametrize("mode", release_except([*MODES, *UNCOUNTED], "gradients"))
def test_minutes_end_all_workers_at_one_step_and_only_more_minutes_train_on(mode, tmp_path):
    def train(minutes, resume):
        degan.train(
            experiment((MODES | UNCOUNTED)[mode], minutes=minutes), out=tmp_path, resume=resume, processes=False
        )
        return last_step(tmp_path)

    first = train(0.01, False)
    if mode in ("gradients", "cohorts"):
        assert have_one_generator(newest(tmp_path, 0), newest(tmp_path, 2))
    assert train(0.01, True) == first
    _, spent_s, *_ = newest(tmp_path).values["budget"]["spent"]
    assert train(2 * max(0.01, spent_s / 60), True) > first


@pytest.mark.slow
def test_a_budget_that_replaces_the_steps_counts_them_and_continues_their_schedule(tmp_path):
    def train(out, **run):
        live(degan.settings.build(experiment(GRADIENTS, **run)), tmp_path / out, resumes=(tmp_path / out).exists())
        return newest(tmp_path / out)

    trained_s = train("steps", steps=9).values["trained_s"]
    shutil.copytree(tmp_path / "steps", tmp_path / "epochs")
    by_epochs = train("epochs", epochs=1)
    assert by_epochs.step == 15 and have_one_generator(by_epochs, train("steps", steps=15))
    assert by_epochs.values["budget"]["length"]["seconds"] > trained_s


@pytest.fixture
def start(tmp_path, redis_url):
    """Starts one of two worker processes, whose three epochs are 68 steps."""
    started = []

    def start(number, mode, script=None, out="run"):
        values = experiment(mode, epochs=3, checkpoint_every=10, log_every=1)
        values |= {"name": f"{tmp_path.name}-{out}", "peers": [redis_url] * 2, "connect_timeout_s": 300}
        values["keep_local"] = ["discriminator"]
        file = tmp_path / f"{len(started)}.yaml"
        file.write_text(degan.settings.dump(degan.settings.build(values)))
        words = [number, "--config", file, "--out", tmp_path / out, "--resume", "latest"]
        started.append(Worker(words, file.with_suffix(".log"), script))
        return started[-1]

    yield start
    for worker in started:
        worker.kill()


def end(*workers):
    for worker in workers:
        assert worker.end() == 0, worker.text


@pytest.mark.slow
def test_a_stopped_run_keeps_its_budget_and_its_schedule_and_leaves_a_report(start, tmp_path):
    end(start(0, GRADIENTS, out="whole"), start(1, GRADIENTS, out="whole"))
    end(start(0, GRADIENTS, {21: "usr2"}), start(1, GRADIENTS))
    assert run_state(read_run(tmp_path / "run")).name == "stopped"
    end(start(0, GRADIENTS), start(1, GRADIENTS))
    assert last_step(tmp_path / "run", 2) == 68
    assert have_one_generator(newest(tmp_path / "run"), newest(tmp_path / "whole"))
    assert "68 steps" in (tmp_path / "run" / "report.html").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("fault", [at_release("kill"), "term"])
@pytest.mark.parametrize("mode", ["gradients", at_release("federated"), at_release("all_reduce")])
def test_a_worker_that_returns_takes_its_peers_length_and_rates_and_keeps_its_discriminator(
    start, tmp_path, mode, fault
):
    gate = tmp_path / "gate"
    survivor = start(1, MODES[mode], paced(19, 60, gate))
    assert start(0, MODES[mode], {18: fault}).end() == (-signal.SIGKILL if fault == "kill" else 0)
    again = start(0, MODES[mode])
    again.until("with worker 1")
    gate.touch()
    end(survivor, again)
    assert last_step(tmp_path / "run", 2) >= 60
    assert have_one_generator(newest(tmp_path / "run", 0), newest(tmp_path / "run", 1))
    # Its discriminator also has the steps of its checkpoint, less those in which no part was due yet.
    lines = read_run(tmp_path / "run").workers[0].lines
    steps_after = sum(line["step"] > 18 and "d_loss" in line for line in lines)
    assert newest(tmp_path / "run").values["counters"]["discriminator.local"] >= steps_after + 8


@pytest.mark.parametrize("key", ["run.minutes", "run.epochs"])
@pytest.mark.parametrize(
    "overrides",
    [
        ["mode.name=mixture"],
        ["mode={name: gossip, noise: {kind: gaussian, std: 1}}"],
        ["mode.name=federated", "privacy.secure_sum=3"],
    ],
)
def test_a_budget_is_refused_where_the_steps_must_be_known(key, overrides):
    with pytest.raises(SettingsError, match=f"^{key}: "):
        degan.settings.load("smoke", [*overrides, f"{key}=2"])


@pytest.mark.slow
def test_steps_that_end_first_are_a_warning_for_the_launcher_and_null_removes_them(tmp_path):
    degan.train(experiment({"name": "local"}, steps=3, epochs=9), out=tmp_path, processes=False)
    assert any("run.epochs" in warning for warning in warnings_of(tmp_path / "w0"))
    assert degan.settings.load("smoke", ["run.minutes=1", "run.steps=null"]).run.steps >= 10**9
