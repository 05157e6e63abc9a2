"""A worker releases what it holds for a round: its arrays do not grow with the steps."""

import gc
import logging
import types
from collections import deque

import numpy as np
import pytest
import torch

from degan.assemble import build_setup
from tests.golden.runs import build_mode
from tests.support.fleets import close, in_threads, memory_buses
from tests.support.memory_bus import MemoryHub
from tests.wiring.plain import DEADLINE
from tests.wiring.relay import SIDE
from tests.wiring.small import settings_of

# The smallest size within each window counts, because the rounds in flight vary.
EARLY, LATE = (10, 12, 14), (42, 44, 46)
PARTS = {"name": "partial_exchange", "parts": 2, "slack": 1}
MODES = {
    "gradients": PARTS | {"exchange": "gradients", "own": "lookahead", "codec": "int8"},
    "signs": PARTS | {"exchange": "parameters", "codec": "sign", "slack": 2},
    "weights": PARTS | {"exchange": "parameters", "codec": "raw"},
    "all_reduce": PARTS | {"exchange": "parameters", "route": "all_reduce"},
    "stream": {"name": "streaming_diloco", "local_steps": 1, "parts": 2, "slack": 1},
    "federated": {"name": "federated", "local_steps": 1, "fraction": 1, "deadline": DEADLINE},
    "gossip": {"name": "gossip"},
}
# They lead out of the worker. The hub stands for Redis, whose memory tests/degan/modes/test_needs.py checks.
FOREIGN = type, types.ModuleType, types.FrameType, logging.Logger, MemoryHub


def held_bytes(root: object) -> int:
    """The bytes of all arrays, tensors and buffers that an object refers to, however indirectly."""
    seen, waiting, total = {}, [root], 0
    while waiting:
        one = waiting.pop()
        if id(one) in seen or issubclass(type(one), FOREIGN):
            continue
        seen[id(one)] = one
        if type(one) is np.ndarray and one.base is not None:
            waiting.append(one.base)
        elif type(one) in (np.ndarray, torch.Tensor):
            total += one.nbytes
        elif type(one) in (bytes, bytearray):
            total += len(one)
        elif type(one) is types.FunctionType:
            waiting += one.__closure__ or ()
        else:
            waiting += gc.get_referents(one)
    return total


def test_the_measure_sees_through_views_closures_and_containers():
    array = np.zeros(100, np.uint8)
    assert held_bytes(types.SimpleNamespace(held={1: deque([lambda: array]), 2: (array[:3], b"12345")})) == 105


@pytest.mark.parametrize("mode", MODES)
def test_a_worker_holds_no_more_after_further_rounds(tmp_path, monkeypatch, pooled, mode):
    # As with a large model.
    monkeypatch.setattr("peers.exchange.early_sums.MIN_ROUND_VALUES", 0)
    values = {"classifier": {"name": "logistic", "image_size": SIDE}, "mode": MODES[mode], "run.steps": LATE[-1] + 1}
    settings = settings_of(tmp_path, values | {"run.checkpoint_every": 2})
    setups = [build_setup(settings, worker) for worker in range(2)]
    runners = [build_mode(settings, *pair) for pair in zip(setups, memory_buses(2), strict=True)]
    pooled(2)

    def growth(worker: int) -> int:
        runner, held = runners[worker], {}
        runner.begin([], {}, None)
        for step in range(1, settings.run.steps + 1):
            runner.step(step, setups[worker].shard.next_batch, False)
            if step in EARLY + LATE:
                held[step] = held_bytes(runner)
        runner.finish()
        return min(held[step] for step in LATE) - min(held[step] for step in EARLY)

    try:
        grown = in_threads([lambda: growth(0), lambda: growth(1)])
    finally:
        close(runners)
    # One part that stays of each round would add 16 copies of the model.
    assert max(grown) < 8 * 4 * setups[0].learner.size
