"""The pool sums a round before it is due, with bitwise the same result."""

import threading

import numpy as np
import pytest

from peers.exchange.early_sums import MIN_ROUND_VALUES, EarlySums
from peers.types import Slice
from peers.vectors.pool import POOL
from tests.support.fleets import contribution, make_layout
from tests.support.lockstep import Lockstep, rules

SIZE, WORKERS, STEPS = 50, 3, 12


@pytest.fixture
def jobs(monkeypatch):
    """The pool's jobs. Each has ended before its round is due."""
    started, start = [], POOL.start

    def run(work):
        started.append(job := start(work))
        job.result()
        return job

    monkeypatch.setattr(POOL, "start", run)
    return started


@pytest.mark.parametrize("reduce", ["mean", "clipped_mean"])
@pytest.mark.parametrize(
    ("codec", "options"),
    [
        ("int8", {"exchange": "gradients", "own": "lookahead", "slack": 1}),
        ("raw", {"exchange": "gradients", "own": "delayed", "slack": 3}),
        ("sign", {"exchange": "parameters", "slack": 2}),
        ("sign", {"exchange": "parameters", "slack": 1}),
        ("float16", {"exchange": "parameters", "slack": 1}),
        ("raw", {"exchange": "parameters", "slack": 1}),
    ],
)
def test_the_results_are_the_same_also_if_a_part_is_rejected(monkeypatch, pooled, jobs, codec, options, reduce):
    monkeypatch.setattr("peers.exchange.early_sums.MIN_ROUND_VALUES", 0)
    updates = np.random.default_rng(0).standard_normal((WORKERS, STEPS, SIZE), np.float32)
    updates[1, 6] *= 1000
    taken, take = [], EarlySums.take

    def spy(*arguments):
        taken.append((total := take(*arguments)) is not None)
        return total

    def train(worker, exchange):
        found = [np.zeros(SIZE, np.float32)]
        for step, update in enumerate(updates[worker], 1):
            values = update + (found[-1] if options["exchange"] == "parameters" else 0)
            found.append(exchange.exchange(values, lambda step=step: step == STEPS))
        return np.array(found).tobytes()

    def run(threads):
        pooled(threads)
        layout = make_layout(SIZE, 2, codec, may_be_whole=True)
        fleet = Lockstep(monkeypatch, WORKERS, layout, SIZE, rules(**options, reduce=reduce, norm_gate=10))
        return fleet.together(train), fleet.dropped()

    monkeypatch.setattr(EarlySums, "take", spy)
    inline = run(1)
    assert not jobs and inline[1][0]["gated"]
    # Clipping of raw weights needs the shared ones of the moment.
    is_early = (codec, options["exchange"], reduce) != ("raw", "parameters", "clipped_mean")
    assert run(3) == inline and any(taken) == is_early


@pytest.mark.parametrize("size", [MIN_ROUND_VALUES // 2 - 1, MIN_ROUND_VALUES // 2])
def test_only_a_large_round_is_summed_on_a_pool_thread(pooled, jobs, size):
    pooled(2)
    sums = EarlySums(lambda vectors: threading.current_thread().name, slack=1)
    sums.note_applied(4, (2, 5))
    vectors = [np.ones(size, np.float32) for _ in range(2)]
    for sender, values in (5, vectors[1]), (2, vectors[0]):
        sums.add(contribution(sender, "a", 5, Slice(0, size), values))
    assert sums.take(5, vectors) == ("degan-pool_0" if 2 * size == MIN_ROUND_VALUES else None)
