"""No result depends on when the pool runs a job, not even if it runs each one only when somebody waits for it."""

import copy
from concurrent.futures import Future

import numpy as np
import pytest

from peers.exchange.parameters import ParameterRule
from peers.rules.weights import WeightRule
from peers.vectors.pool import POOL
from tests.support.fleets import make_layout
from tests.support.lockstep import Lockstep, rules

SIZE, WORKERS, STEPS = 48, 3, 12
UPDATES = np.random.default_rng(0).standard_normal((STEPS, WORKERS, SIZE), np.float32)


class LateJob(Future):
    def __init__(self, work):
        super().__init__()
        self.work = work
        self.set_running_or_notify_cancel()

    def result(self, timeout=None):
        if not self.done():
            self.set_result(self.work())
        return super().result(timeout)


def history(monkeypatch, codec, parts, slack, look):
    """The weights after each step and at the end, and what `look` has found in each exchange after each step."""
    layout = make_layout(SIZE, parts, codec, may_be_whole=True)
    fleet = Lockstep(monkeypatch, WORKERS, layout, SIZE, rules(exchange="parameters", slack=slack))

    def train(worker, exchange):
        weights, found = np.zeros(SIZE, np.float32), []
        for step, update in enumerate(UPDATES[:, worker], 1):
            weights += update
            # A sync point applies several rounds at once.
            exchange.exchange(weights, lambda step=step: step == STEPS - 3)
            found.append(copy.deepcopy((weights, look(exchange))))
        exchange.finish(weights)
        return found, weights

    return fleet.together(train)


LOOKS = {
    "training": lambda exchange: None,
    "checkpoint": lambda exchange: exchange.state()[0],
    "joiner": lambda exchange: next(one for one in vars(exchange).values() if isinstance(one, ParameterRule)).shared(),
}


@pytest.mark.parametrize("look", LOOKS)
@pytest.mark.parametrize(("codec", "parts", "slack"), [("sign", 2, 1), ("float16", 4, 2), ("raw", 4, 3)])
def test_whoever_reads_the_shared_weights_waits_for_the_latest_mean(monkeypatch, pooled, codec, parts, slack, look):
    monkeypatch.setattr("peers.exchange.early_sums.MIN_ROUND_VALUES", 0)
    expected = history(monkeypatch, codec, parts, slack, LOOKS[look])

    jobs = []
    pooled(2)
    monkeypatch.setattr(POOL, "start", lambda work: jobs.append(LateJob(work)) or jobs[-1])
    np.testing.assert_equal(history(monkeypatch, codec, parts, slack, LOOKS[look]), expected)
    moves = [job for job in jobs if job.work.func.__func__ is WeightRule.move_shared]
    assert moves and all(job.done() for job in moves)
