"""On an accelerator only what travels is copied, a local step waits once, and the weights are those of the CPU."""

import numpy as np
import pytest
import torch

import degan.settings
from degan.core.runtime.training import Training
from degan.training.gan.gan_pair import GanPair
from degan.training.tasks.task_learner import TaskLearner
from peers.types import Slice
from tests.degan.library import teams
from tests.degan.modes import test_partial_exchange_mode as gan
from tests.support.classifiers import BATCH, CLASSES, SHAPE
from tests.support.devices import assert_same, counted, on_device
from tests.support.fleets import close, in_threads, memory_buses
from tests.support.learner_views import unlabelled
from tests.support.runners import new_runner

BATCH_BYTES, FIGURES_BYTES = BATCH * (4 * teams.PIXELS + 8), 16


def in_parts(workers: int, steps: int, classifier: dict | None = None, **mode):
    blocks = {"data": {"name": "digits"}, "classifier": classifier or {"name": "mlp", "hidden": 8, "image_size": 8}}
    mode = {"name": "partial_exchange", **mode}
    return degan.settings.build({"name": "parts", "peers": workers, **blocks, "mode": mode, "run": {"steps": steps}})


def trained(settings, device) -> list:
    """Of each worker the exchange's state in the middle, and the final weights."""
    learners = [TaskLearner(settings, SHAPE, CLASSES, torch.device(device)) for _ in range(settings.workers)]
    runners = [new_runner(settings, *pair) for pair in zip(learners, memory_buses(settings.workers), strict=True)]
    found = [{} for _ in runners]

    def live(worker: int) -> None:
        runner, next_batch = runners[worker], teams.stream(worker)
        runner.begin([], {}, None)
        for step in range(1, settings.run.steps + 1):
            runner.step(step, next_batch, is_sync_point=step == 3)
            if step == 3:
                runner.synchronise(step)
                # The parts of the peers are numbered in the order of their arrival.
                found[worker] |= {name: one for name, one in runner.state()[0].items() if "in_flight" not in name}
        runner.finish()
        found[worker]["weights"] = learners[worker].parameters((0, learners[worker].size))

    try:
        in_threads([lambda worker=worker: live(worker) for worker in range(settings.workers)])
    finally:
        close(runners)
    return found


MODES = [
    {"parts": 2, "slack": 3, "codec": "int8"},
    {"parts": 3, "slack": 0, "codec": "raw", "reduce": "median"},
    {"exchange": "gradients", "parts": 1, "slack": 0, "codec": "raw"},
    {"exchange": "gradients", "parts": 3, "slack": 0, "codec": "topk"},
    {"exchange": "gradients", "parts": 2, "slack": 2, "codec": "float16", "own": "delayed"},
    {"exchange": "gradients", "parts": 2, "slack": 1, "codec": "int8", "own": "lookahead"},
]


@pytest.mark.slow
@on_device
def test_partial_exchange_ends_with_the_weights_of_the_cpu(device):
    for mode in MODES:
        settings = in_parts(3, 5, **mode)
        assert_same(trained(settings, device), trained(settings, "cpu"))


@pytest.mark.slow
@on_device
def test_a_step_of_partial_exchange_waits_once_and_copies_one_part_each_way(device):
    for mode in ({}, {"exchange": "gradients"}, {"exchange": "gradients", "own": "delayed"}):
        settings = in_parts(
            1,
            100,
            {"name": "resnet", "width": 8, "norm": "batch", "image_size": 8},
            parts=16,
            slack=1,
            codec="int8",
            **mode,
        )
        settings = degan.settings.changed(settings, bus={"max_workers": 2})
        learner = TaskLearner(settings, SHAPE, CLASSES, device)
        runner, next_batch = new_runner(settings, learner, memory_buses(1)[0]), teams.stream(0)
        runner.begin([], {}, None)
        runner.step(1, next_batch, False)
        runner.state()
        with counted() as of_all:
            with counted(is_this_thread=True) as of_training:
                runner.step(2, next_batch, False)
            runner._exchange._session.drain()
        runner.close()

        part_bytes = 4 * learner.size / 16
        assert learner.statistics().size and (of_training["wait"], of_training["bytes_to_host"]) == (1, FIGURES_BYTES)
        assert of_all["bytes_to_host"] - FIGURES_BYTES == pytest.approx(part_bytes, abs=4)
        # A lone worker receives nothing, but gets its own delayed gradient back.
        arrived = part_bytes if "own" in mode else 0
        assert of_all["bytes_to_device"] - BATCH_BYTES == pytest.approx(arrived, abs=4)


@pytest.mark.slow
@on_device
def test_a_lone_gan_with_a_late_refresh_never_waits_and_copies_no_part(device):
    soap = {"algorithm": "soap", "refresh_delay": 4}
    settings = degan.settings.changed(gan.experiment(1), optimiser=soap, capture=False)
    pair = GanPair(settings, gan.SHAPE, 0, device)
    runner, batch = (
        new_runner(settings, pair, memory_buses(1)[0]),
        unlabelled(torch.zeros(4, *gan.SHAPE, device=device)),
    )
    runner.begin([], {}, None)
    runner.step(1, lambda: batch, False)
    with counted() as of_all:
        for step in range(2, 16):
            with counted(is_this_thread=True) as of_training:
                runner.step(step, lambda: batch, False)
            assert of_training["wait"] == 0
        runner.finish()
    runner.close()

    covariances = sum(size for name, size in pair.sizes.items() if name.endswith("copied_covariances"))
    assert 0 < of_all["bytes_to_host"] - 4 * covariances <= 15 * FIGURES_BYTES


@pytest.mark.costly
@on_device
def test_corrections_stay_on_the_device(device):
    def team(name: str, local_steps: int, device) -> tuple[np.ndarray, dict]:
        with pytest.MonkeyPatch.context() as patch, counted() as counts:
            patch.setattr(teams.Team, "_learner", lambda self, _: TaskLearner(self.settings, SHAPE, CLASSES, device))
            options = {} if name == "gradient_tracking" else {"fraction": 1.0}
            weights = teams.Team(teams.settings_of(name, steps=2, local_steps=local_steps, **options)).run().weights
        return weights, counts

    for name in ("scaffold", "fedprox", "gradient_tracking"):
        (_, short), (weights, long) = team(name, 1, device), team(name, 3, device)
        more_steps = 2 * 2 * teams.WORKERS
        assert long["wait"] - short["wait"] == more_steps, name
        assert long["bytes_to_device"] - short["bytes_to_device"] == more_steps * BATCH_BYTES
        assert long["bytes_to_host"] - short["bytes_to_host"] <= more_steps * (FIGURES_BYTES + 4)
        assert_same(weights, team(name, 3, torch.device("cpu"))[0])


@pytest.mark.slow
@on_device
def test_a_corrected_gradient_that_is_not_finite_is_never_applied(device):
    settings = teams.settings_of("scaffold", local_steps=2)
    learner = TaskLearner(settings, SHAPE, CLASSES, device)
    training, before = Training(settings, learner, print), learner.parameters((0, learner.size))
    training.begin(teams.stream(0))
    training.train(lambda gradient, weights, part: gradient / 0, on_device=True)
    np.testing.assert_array_equal(learner.parameters((0, learner.size)), before)

    with pytest.raises(ValueError, match="the corrected gradient is a ndarray; .* self.to_device"):
        training.train(lambda gradient, weights, part: before, on_device=True)
    assert training.guard.counts == {"own_not_finite": 2}


@pytest.mark.slow
@on_device
def test_a_gradient_that_becomes_too_large_in_the_exchange_is_not_applied(device):
    settings = in_parts(1, 5, exchange="gradients")
    learner = TaskLearner(settings, SHAPE, CLASSES, device)
    training, before = Training(settings, learner, print), learner.parameters((0, learner.size))
    training.begin(teams.stream(0))
    with training.step_on_device() as gradient:
        gradient.add(Slice(0, 1), np.float32([2e19]))
    np.testing.assert_array_equal(learner.parameters((0, learner.size)), before)
    assert training.guard.counts == {"not_finite": 1}


def test_on_a_cpu_a_step_of_partial_exchange_never_copies_the_model(monkeypatch):
    settings = in_parts(1, 5)
    runner = new_runner(settings, TaskLearner(settings, SHAPE, CLASSES, torch.device("cpu")), memory_buses(1)[0])
    runner.begin([], {}, None)
    monkeypatch.setattr(Training, "model", lambda *arguments: pytest.fail("the model was copied"))
    assert runner.step(1, teams.stream(0), False)
    runner.close()
