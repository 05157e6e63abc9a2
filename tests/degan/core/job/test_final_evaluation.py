"""A shared generator is evaluated exactly once after the last step, whichever workers die."""

import contextlib

import pytest

from degan import settings as config
from degan.core.job.hand_over import HandOver
from degan.core.job.loop import Loop
from degan.core.job.monitor import Monitor
from degan.metrics import evaluate
from degan.metrics.metric import Metric
from degan.storage.runs.lines import read_lines
from tests.golden.runs import live

MOMENTS = {"before": (HandOver, "give_final"), "during": (Monitor, "evaluate")}


class KilledError(Exception):
    pass


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", ["partial_exchange", "federated", "diloco"])
@pytest.mark.parametrize(("moment", "dead"), [("during", 0), ("before", 1), ("during", 1), ("during", 2)])
@pytest.mark.parametrize("more", [[], ["data.validation=0.1", "bus.keep_result_h=0"]], ids=["plain", "validation"])
def test_the_lowest_survivor_evaluates_the_final_model(tmp_path, monkeypatch, mode, moment, dead, more):
    method, run = getattr(*MOMENTS[moment]), Loop.run

    def may_die(self, step, *arguments, **keywords):
        if step == 4 and self._workload.worker < dead:
            raise KilledError
        return method(self, step, *arguments, **keywords)

    def run_and_exit(self):
        with contextlib.suppress(KilledError), contextlib.closing(self._mode):
            run(self)

    monkeypatch.setattr(*MOMENTS[moment], may_die)
    monkeypatch.setattr(Loop, "run", run_and_exit)
    monkeypatch.setattr(evaluate, "Dinov2", lambda device, side: None)
    # With that metric, each grid would search the training set for copies.
    monkeypatch.setattr(evaluate.Evaluator, "copy_check", None)
    monkeypatch.setattr(evaluate.Evaluator, "evaluate", lambda *_: [Metric("fd512_dinov2_fast", 1.0, 0.0, valid=1.0)])
    block = "run={steps: 4, evaluate_every: 2, snapshot_every: 2, metrics: [dinov2]}"
    passes = [] if mode == "partial_exchange" else ["mode.local_steps=1"]
    live(config.load("smoke", ["peers=3", f"mode.name={mode}", block, *passes, *more]), tmp_path)

    assert [(line["step"], line["worker"]) for line in read_lines(tmp_path / "metrics.jsonl")] == [(2, 0), (4, dead)]
    assert (tmp_path / "fakes-000004.png").exists()
