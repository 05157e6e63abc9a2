"""The front door for a loop of one's own: the average of all, late workers, checkpoints, and odd arguments."""

import json
import re
import subprocess
import sys
import threading

import numpy as np
import pytest
import torch
from torch import nn

from peers.averaging import Averaging
from peers.errors import DisagreementError, SetupError
from tests.support.fleets import in_threads

pytestmark = pytest.mark.slow


def quietly(line: str) -> None:
    pass


@pytest.mark.parametrize(("arguments", "fixed_s"), [({}, None), ({"stall_timeout_s": 600.0}, 600.0)])
def test_a_given_stall_timeout_is_a_fixed_limit(redis_url, arguments, fixed_s):
    with Averaging(f"limit-{fixed_s}", 0, [redis_url], [0.0], log=quietly, **arguments) as mean:
        assert (mean._activity.fixed_s, mean._options.stall_timeout_s) == (fixed_s, 600.0)


@pytest.mark.parametrize(("codec", "error"), [("raw", 1e-6), ("int8", 0.05)])
def test_all_workers_end_with_the_average(redis_url, codec, error):
    def work(worker: int) -> np.ndarray:
        values = np.full((2, 3), worker, np.float64)
        with Averaging(f"mean-{codec}", worker, [redis_url] * 3, values, codec=codec, log=quietly) as mean:
            for _ in range(3):
                assert mean.average().shape == (2, 3)
            return mean.values

    found = np.stack(in_threads([lambda k=k: work(k) for k in range(3)]))
    assert found.dtype == np.float32
    np.testing.assert_allclose(found, 1.0, atol=error)


@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("route", ["direct", "all_reduce"])
@pytest.mark.parametrize("codec", ["float16", "bfloat16", "int8", "int8_zstd"])
def test_a_lossy_codec_keeps_small_updates(redis_url, codec, route):
    """Only one worker learns, by far less in a round than the codec would round a weight."""
    start = np.linspace(-2, 2, 50, dtype=np.float32)

    def work(worker: int) -> np.ndarray:
        run = f"small-{codec}-{route}"
        with Averaging(run, worker, [redis_url] * 2, start, route=route, codec=codec, log=quietly) as mean:
            for _ in range(50):
                mean.values = mean.values + 1e-4 * worker
                mean.average()
            return mean.values - start

    np.testing.assert_allclose(in_threads([lambda: work(0), lambda: work(1)]), 25e-4, rtol=0.03)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_a_model_of_16_bits_travels_in_16_bits(redis_url, dtype):
    nets = [nn.Linear(200, 200).to(dtype) for _ in range(2)]
    expected = ((nets[0].weight.float() + nets[1].weight.float()) / 2).to(dtype)

    def work(worker: int) -> int:
        with Averaging(
            f"narrow-{dtype}", worker, [redis_url] * 2, module=nets[worker], init_sync=False, log=quietly
        ) as mean:
            for _ in range(2):
                mean.average()
        return mean.sent_bytes

    assert max(in_threads([lambda: work(0), lambda: work(1)])) < 2 * 2.1 * 200 * 201
    assert all(torch.equal(net.weight, expected) for net in nets)


def test_a_worker_that_starts_again_takes_the_values_and_the_round_of_the_others(redis_url):
    """The third one is lost after two rounds; its successor is awaited, and finds where the others are."""
    has_left, is_back, seen = threading.Event(), threading.Event(), []

    def stay(worker: int) -> int:
        with Averaging("late", worker, [redis_url] * 3, [0.0], log=quietly) as mean:
            while mean.round < 2 or not is_back.is_set():
                mean.values = mean.values + 1
                mean.average()
            last = mean.round + 5
            while mean.round < last:
                mean.average()
            return mean.round

    def leave() -> None:
        with pytest.raises(ZeroDivisionError), Averaging("late", 2, [redis_url] * 3, [0.0], log=quietly) as mean:
            mean.average()
            mean.average()
            raise ZeroDivisionError
        has_left.set()
        with Averaging("late", 2, [redis_url] * 3, [0.0], log=quietly) as mean:
            seen.append((mean.round, float(mean.values[0])))
            is_back.set()

    in_threads([lambda: stay(0), lambda: stay(1), leave], 60)
    ((round, value),) = seen
    assert has_left.is_set() and round >= 2 and value > 0


def test_the_average_is_written_into_the_module(redis_url):
    """The workers have other floating types, and the counts of batches stay their own."""

    def work(worker: int) -> nn.Module:
        net = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2)).to([torch.float32, torch.float16][worker])
        for tensor in net.state_dict().values():
            tensor.fill_(worker)
        with Averaging("module", worker, [redis_url] * 2, module=net, init_sync=False, log=quietly) as mean:
            assert mean.peers == ()
            mean.average()
            assert mean.peers == (1 - worker,)
            # 16 values of four bytes travel each way, and little else.
            assert all(64 <= count < 5000 for count in (mean.sent_bytes, mean.received_bytes))
        return net

    for worker, net in enumerate(in_threads([lambda: work(0), lambda: work(1)])):
        floats = [tensor for tensor in net.state_dict().values() if tensor.is_floating_point()]
        assert {float(value) for tensor in floats for value in tensor.flatten()} == {0.5}
        assert len(floats) == 6 and net[1].num_batches_tracked == worker


def test_all_workers_go_on_from_their_own_checkpoints(redis_url):
    """Worker 1 has ended before its last checkpoint, so both go on after the round of the one before."""
    states, lines = [[], []], []

    def first(worker: int) -> None:
        with Averaging("again", worker, [redis_url] * 2, [0.0], log=quietly) as mean:
            for _ in range(4):
                mean.average()
                if mean.round % 2 == 0:
                    states[worker].append(json.dumps(mean.state()))

    def then(worker: int, state: str) -> tuple[int, float]:
        resume = json.loads(state)
        with Averaging("again", worker, [redis_url] * 2, [worker], resume=resume, log=lines.append) as mean:
            begun = mean.round
            return begun, float(mean.average()[0])

    in_threads([lambda: first(0), lambda: first(1)])
    assert in_threads([lambda: then(0, states[0][1]), lambda: then(1, states[1][1])]) == [(4, 0.5)] * 2
    assert not any("newest of which all" in line for line in lines)
    assert in_threads([lambda: then(0, states[0][1]), lambda: then(1, states[1][0])]) == [(2, 0.5)] * 2
    assert sum("resumes after round 2, the newest of which all" in line for line in lines) == 1


def test_a_state_remembers_few_rounds(redis_url):
    with Averaging("alone", 0, [redis_url], [0.0], log=quietly) as mean:
        for _ in range(20):
            mean.average()
            assert mean.state() == mean.state()
        assert mean.state()["rounds"] == list(range(13, 21)) and mean.state()["history"]["work"] == 20


def test_a_worker_without_company_waits_for_min_peers(redis_url):
    """Without `min_peers` worker 0 goes on alone, and never says that it waits."""
    is_waiting, is_back = threading.Event(), threading.Event()

    def see(line: str) -> None:
        if "more peers (" in line:
            is_waiting.set()

    def stay() -> None:
        with Averaging("company", 0, [redis_url] * 2, [0.0], min_peers=1, log=see) as mean:
            mean.average()
            assert mean.peers == (1,)
            mean.average()
            assert is_waiting.is_set()
            # A peer is alive from its first lease, before it has asked for a state.
            while not mean.peers:
                mean.average()
            is_back.set()

    def leave() -> None:
        with pytest.raises(ZeroDivisionError), Averaging("company", 1, [redis_url] * 2, [0.0], log=quietly) as mean:
            mean.average()
            raise ZeroDivisionError
        assert is_waiting.wait(30)
        with Averaging("company", 1, [redis_url] * 2, [0.0], log=quietly) as mean:
            assert mean.round >= 1
            while not is_back.is_set():
                mean.average()

    in_threads([stay, leave])


def test_nothing_loads_torch():
    code = "import peers.averaging, sys; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], timeout=100).returncode == 0


@pytest.mark.parametrize(
    ("given", "line"),
    [
        ({"worker": 3}, "`worker` .* 3, .* 3$"),
        ({"worker": "0"}, "`worker` .* 3, .* '0'$"),
        (
            {"urls": "redis://:secret@127.0.0.1"},
            "^`urls` .*list[^:]*$",
        ),
        ({"values": []}, "`values` is empty"),
        ({"values": None}, "nothing to average.*`module`.*`values`"),
        ({"module": nn.Linear(1, 1)}, "`values` and `module`"),
        ({"values": nn.Linear(1, 1)}, "`values` .*array of numbers.*`module`"),
        ({"values": [nn.Linear(1, 1).weight]}, "`values` .*array of numbers.*`module`"),
        ({"min_peers": 3}, "`min_peers` is 3.* 2 neighbours"),
        ({"resume": {"net": 1}}, "`resume` .*`state`"),
        ({"resume": {"rounds": [-1]}}, "`resume` .*`state`"),
        ({"values": [1.0], "codec": "topk"}, "`codec` .*raw, float16, bfloat16, int8, int8_zstd.*'topk'"),
    ],
)
def test_arguments_that_do_not_fit(redis_url, given, line):
    with pytest.raises(SetupError, match=line):
        Averaging(**{"run": "odd", "worker": 0, "urls": [redis_url] * 3, "values": [0.0], "timeout_s": 1} | given)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("first", "second", "line"),
    [
        ({"values": [0.0]}, {"values": [0.0, 1.0]}, r"values is \[1\] here and \[2\] there"),
        ({"values": [0.0]}, {"values": [0.0], "codec": "float16"}, "codec is 'raw' here and 'float16' there"),
        (
            {"module": nn.Linear(2, 1)},
            {"module": nn.Linear(2, 2)},
            r"values is '3 values in 2 tensors \(.*\)' here and '6 values in 2 tensors \(.*\)' there",
        ),
    ],
    ids=["sizes", "codecs", "networks"],
)
def test_workers_that_differ(redis_url, first, second, line):
    def start(worker: int, given: dict) -> str:
        with pytest.raises(DisagreementError) as raised:
            Averaging("differ", worker, [redis_url] * 2, **given, log=quietly)
        return str(raised.value)

    said = in_threads([lambda: start(0, first), lambda: start(1, second)])
    assert re.search(line, said[0]) and said[1]
