"""A stream through `Averaging`: options, deaths and joins drawn together, and each round against plain NumPy."""

import io
import itertools
import json
import math
import random
import threading
import time
from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from peers import averaging
from peers.averaging import Averaging
from peers.errors import BusError, DisagreementError, SetupError
from peers.membership import join as joining
from peers.rules.contributions import Contributions, Label
from peers.rules.outer import OuterStep
from peers.rules.weights import Sent, WeightRule
from peers.types import Slice
from tests.peers.draws.sessions import patch_product
from tests.support import hang_watches
from tests.support.blocks import tiny_blocks
from tests.support.fleets import HANG_S, in_threads
from tests.support.memory_bus import MemoryBus, still_hub

ROUTES = ("direct", "all_reduce")
SIZE = 23
INITIAL = np.random.default_rng(0).standard_normal(SIZE, np.float32)
RUNS = itertools.count()


class KilledError(Exception):
    pass


@pytest.fixture
def open_worker(monkeypatch):
    """Opens `Averaging` on a bus in memory, on which a lease ends only when its worker releases it."""
    patch_product(monkeypatch, SimpleNamespace(is_large=False))
    hub = still_hub()

    def bus(run, worker, urls, incarnation, **_):
        return hub.bus(worker, tuple(peer for peer in range(len(urls)) if peer != worker), incarnation)

    def open_(worker, workers, values=INITIAL, **arguments):
        arguments = {"lease_s": 20.0, "stall_timeout_s": 30.0, "log": print} | arguments
        return Averaging("stream", worker, ["redis://memory"] * workers, values, **arguments)

    monkeypatch.setattr(averaging, "RedisBus", bus)
    return open_


def update(worker, round):
    return np.random.default_rng([worker, round]).standard_normal(SIZE, np.float32) * np.float32(0.1 * (1 + worker))


class Reference:
    """Streaming DiLoCo in float64, from each worker's recorded weights before each round."""

    def __init__(self, parts, slack, outer_lr, outer_momentum, **_):
        self.parts, self.slack, self.lr, self.momentum = parts, slack, outer_lr, outer_momentum
        self.shared, self.velocity = INITIAL.astype(float), np.zeros(SIZE)
        self.work = defaultdict(dict)
        # By round and worker: the weight, and the steps that were sent.
        self.terms = defaultdict(dict)

    def part(self, round):
        index = (round - 1) % self.parts
        return slice(SIZE * index // self.parts, SIZE * (index + 1) // self.parts)

    def weight(self, worker, round):
        return sum(self.work[worker].get(round - age, 0) for age in range(self.parts))

    def send(self, round, weights):
        part = self.part(round)
        for worker, values in weights.items():
            in_flight = [one[worker][1] for r, one in self.terms.items() if self.part(r) == part and worker in one]
            if weight := self.weight(worker, round):
                self.terms[round][worker] = weight, values[part] - self.shared[part] - sum(in_flight)

    def apply(self, round, weights, contributors):
        part, terms = self.part(round), self.terms.pop(round, {})
        if counted := [terms[worker] for worker in contributors if worker in terms]:
            mean = np.average([term for _, term in counted], axis=0, weights=[weight for weight, _ in counted])
            self.velocity[part] = self.momentum * self.velocity[part] + mean
            move = self.lr * (mean + self.momentum * self.velocity[part])
            self.shared[part] += move
            for worker, values in weights.items():
                values[part] += move - terms.get(worker, (0, 0))[1]

    def step(self, round, weights, contributors):
        if self.slack:
            self.apply(round - self.slack, weights, contributors)
        self.send(round, weights)
        if not self.slack:
            self.apply(round, weights, contributors)


def draw(seed):
    choose = random.Random(seed).choice
    return {
        "route": ROUTES[seed % 2],
        "parts": choose([1, 2, 3, 4]),
        "slack": (0, 1, 2, 3, 5)[seed // 2 % 5],
        "codec": choose(["raw", "raw", "float16"]),
        "outer_lr": choose([1.0, 0.7]),
        "outer_momentum": choose([0.0, 0.5]),
        "weights": [choose([1, 0.5, 3, 20]) for _ in range(4)],
    }


class Fleet:
    """Workers of unequal weight and work. The last `victims` die, and return with a download that is held back."""

    def __init__(self, open_worker, monkeypatch, options, workers, victims, holds_back=True):
        options = dict(options)
        self.weights = options.pop("weights", [1] * workers)
        self.open = lambda worker: open_worker(worker, workers, weight=self.weights[worker], **options)
        self.workers, self.victims, self.slack = workers, range(workers - victims, workers), options["slack"]
        self.rounds = defaultdict(dict)
        self.starts, self.finals = {}, {}
        self.last = math.inf if victims else 12
        self.lock, self.has_left = threading.Lock(), threading.Event()
        self.followed = []
        download = joining._download

        def slow_download(*arguments):
            """The vectors arrive only after the others have trained beside all joiners for longer than the slack."""
            if holds_back and joining.SECOND in arguments[7:8]:
                began_s = time.monotonic()
                with self.lock:
                    self.followed.append(max(self.rounds) + 2 * self.slack + 4)
                while len(self.followed) < victims or max(self.rounds) < self.followed[-1]:
                    assert time.monotonic() - began_s < HANG_S / 2, "the others wait for the download"
                    arguments[8]()
                    time.sleep(0.001)
            return download(*arguments)

        monkeypatch.setattr(joining, "_download", slow_download)

    def train(self, worker, mean, last):
        while mean.round < min(last, self.last):
            round = mean.round + 1
            work = (round * (2 * worker + 1)) % 4
            given = mean.values + update(worker, round)
            with self.lock:
                record = self.rounds[round][worker] = SimpleNamespace(given=given, work=work * self.weights[worker])
            mean.values = given
            record.result = (mean.average() if work == 1 else mean.average(work)).copy()
            record.peers = mean.peers
            record.shared = mean.state()["shared"]
            if round > 6 + self.slack:
                self.has_left.set()
                # Leaves time for a join.
                time.sleep(0.02 * bool(self.victims))

    def live(self, worker):
        if worker in self.victims:
            with pytest.raises(KilledError), self.open(worker) as mean:
                self.train(worker, mean, 4)
                raise KilledError
            assert self.has_left.wait(HANG_S)
        with self.open(worker) as mean:
            with self.lock:
                self.starts[worker] = mean.round, mean.values.copy()
                if self.victims and len(self.starts) == self.workers:
                    self.last = max(self.rounds) + 2 * self.slack + 6
            self.train(worker, mean, math.inf)
        self.finals[worker] = mean.values

    def run(self):
        try:
            in_threads([lambda worker=worker: self.live(worker) for worker in range(self.workers)])
        finally:
            last, self.last = self.last, 0
        return last


def check(seed, open_worker, monkeypatch, victims):
    options = draw(seed)
    print(options)
    fleet = Fleet(open_worker, monkeypatch, options, 2 + max(1, victims), victims)
    last = fleet.run()
    assert len(fleet.followed) == victims

    reference, atol = Reference(**options), 1e-4 if options["codec"] == "raw" else 0.02
    for round in range(1, last + 1):
        records = fleet.rounds[round]
        for worker, record in records.items():
            reference.work[worker][round] = record.work
        weights = {worker: record.given.astype(float) for worker, record in records.items()}
        reference.step(round, weights, {0, *records[0].peers})
        for worker, record in records.items():
            if worker not in fleet.victims or round > 4:
                np.testing.assert_allclose(record.result, weights[worker], atol=atol, err_msg=f"round {round}")
                for name, vector in record.shared.items():
                    np.testing.assert_array_equal(vector, records[0].shared[name], f"{name} in round {round}")
        for start, values in fleet.starts.values():
            if start == round:
                np.testing.assert_allclose(values, reference.shared, atol=atol)

        due = round - options["slack"]
        if due > 4:
            counted = {worker for worker in fleet.rounds[due] if worker and reference.weight(worker, due)}
            assert set(records[0].peers) == counted

    for values in fleet.finals.values():
        np.testing.assert_array_equal(values, fleet.finals[0])
    for round in range(last - options["slack"] + 1, last + 1):
        reference.apply(round, weights, weights)
    if (options["parts"], options["slack"], options["codec"]) == (1, 0, "raw"):
        weights = dict.fromkeys(weights, reference.shared)
    work = [reference.weight(worker, last) + 1e-12 for worker in weights]
    np.testing.assert_allclose(fleet.finals[0], np.average(list(weights.values()), axis=0, weights=work), atol=atol)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
@tiny_blocks("peers", 5)
def test_every_round_equals_the_reference_and_all_end_with_the_same_weights(seed, open_worker, monkeypatch):
    check(seed, open_worker, monkeypatch, victims=0)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "seed", [*range(20, 26), *(pytest.param(one, marks=pytest.mark.slow) for one in range(26, 50))]
)
def test_nobody_waits_for_a_download_and_the_joiner_gets_the_same_shared_weights(seed, open_worker, monkeypatch):
    check(seed, open_worker, monkeypatch, victims=1 + seed // 2 % 2)


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("parts", [2, 9])
def test_a_joiner_with_a_quick_download_voids_no_round(open_worker, monkeypatch, route, parts):
    options = {"route": route, "parts": parts, "slack": 8, "outer_momentum": 0.5}
    fleet = Fleet(open_worker, monkeypatch, options, 3, 1, holds_back=False)
    last = fleet.run()

    for round in range(fleet.starts[2][0] + 1, last + 1):
        before, now = fleet.rounds[round - 1][0].shared, fleet.rounds[round][0].shared
        assert (before["reference"] != now["reference"]).any() and now["velocity"].all()
    np.testing.assert_equal(fleet.rounds[last][2].shared, now)
    np.testing.assert_array_equal(fleet.finals[2], fleet.finals[0])


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(("slack", "codec"), [(1, "raw"), (5, "float16")])
def test_workers_that_begin_apart_come_to_share_their_weights(open_worker, route, slack, codec):
    def work(worker):
        arguments = {"route": route, "parts": 2, "slack": slack, "codec": codec, "outer_momentum": 0.5}
        with open_worker(worker, 3, INITIAL + worker, init_sync=False, **arguments) as mean:
            while mean.round < 8 + 4 * slack:
                mean.average()
            return mean.values.copy(), mean.state()["shared"]["reference"]

    results = in_threads([lambda worker=worker: work(worker) for worker in range(3)])
    for values, shared in results:
        np.testing.assert_allclose(values, INITIAL + 1, atol=0.01)
        np.testing.assert_array_equal(shared, results[0][1])


@pytest.mark.parametrize("route", ROUTES)
def test_a_worker_that_finishes_early_does_not_disturb_the_others(open_worker, route):
    def work(worker):
        with open_worker(worker, 3, route=route, parts=2, slack=1, outer_momentum=0.5) as mean:
            while mean.round < (12 if worker else 4):
                mean.values = mean.values + np.float32(1)
                mean.average()
            velocity = mean.state()["shared"]["velocity"]
        return mean.values, velocity

    (early, _), (one, velocity), (other, _) = in_threads([lambda worker=worker: work(worker) for worker in range(3)])
    np.testing.assert_array_equal(one, other)
    assert (early > INITIAL + 3).all()
    # Five means of two steps each, with no reset of the momentum.
    np.testing.assert_allclose(velocity[-1], -2 * sum(0.5**age for age in range(5)), rtol=1e-5)


def test_a_step_after_the_last_round_enters_the_final_mean(open_worker):
    def work(worker):
        with open_worker(worker, 2, slack=2) as mean:
            while mean.round < 4:
                mean.values = mean.values + update(worker, mean.round)
                mean.average()
            mean.values = mean.values + np.float32(2 * worker)
        return mean.values

    expected = INITIAL + 1 + sum(update(worker, round) for worker in (0, 1) for round in range(4)) / 2
    np.testing.assert_allclose(in_threads([lambda: work(0), lambda: work(1)]), [expected] * 2, atol=1e-5)


def test_a_joiner_reads_the_parts_in_flight_of_a_worker_that_has_finished(open_worker):
    has_finished, has_asked, last = threading.Event(), threading.Event(), [math.inf]

    def train(worker, mean, rounds):
        while mean.round < rounds():
            mean.values = mean.values + update(worker, mean.round)
            mean.average()
            if worker == 1 and mean.round >= 12 and last[0] == math.inf:
                assert has_asked.wait(HANG_S)
                time.sleep(0.05)

    def work(worker):
        arguments = {"parts": 2, "slack": 40, "log": lambda line: "asking" in line and has_asked.set()}
        if worker != 1:
            with open_worker(worker, 3, **arguments) as mean:
                train(worker, mean, lambda: 0 if worker else 10)
        if worker == 0:
            return has_finished.set()

        assert worker == 1 or has_finished.wait(HANG_S)
        with open_worker(worker, 3, **arguments) as mean:
            if worker == 2:
                last[0] = max(50, mean.round + 10)
            train(worker, mean, lambda: last[0])
            return mean.state()["shared"]

    _, helper, joiner = in_threads([lambda worker=worker: work(worker) for worker in range(3)])
    np.testing.assert_equal(joiner, helper)


def test_a_resume_that_fails_after_the_rendezvous_leaves_no_hang_watch(open_worker, monkeypatch):
    with open_worker(0, 1, parts=2) as mean:
        mean.average()
        saved = mean.state()

    def finished(bus):
        if hang_watches.running():
            raise BusError("the node is gone")
        return {}

    monkeypatch.setattr(MemoryBus, "get_finish_marks", finished)
    with pytest.raises(BusError, match="the node is gone"):
        open_worker(0, 1, parts=2, resume=saved)
    assert not hang_watches.running()


@pytest.mark.slow
@pytest.mark.parametrize("route", ROUTES)
def test_a_module_resumes_with_its_momentum_and_averages_its_buffers_at_the_end(redis_url, route):
    arguments = {"route": route, "parts": 2, "outer_lr": 0.7, "outer_momentum": 0.9, "log": print}

    def work(worker, run, net, rounds, saved=None):
        with Averaging(run, worker, [redis_url] * 2, module=net, resume=saved, **arguments) as mean:
            while mean.round < rounds:
                net.weight.data += 1 + worker
                net.running_var.fill_(1e-3 * (1 + 2 * worker))
                mean.average(work=3 - 2 * worker)
                assert net.running_var[0] == np.float32(1e-3 * (1 + 2 * worker))
            file = io.BytesIO()
            torch.save({"net": net.state_dict(), "mean": mean.state()}, file)
        return torch.load(io.BytesIO(file.getvalue()), weights_only=True)

    def run(rounds, saved=(None, None)):
        nets, name = [nn.BatchNorm1d(3) for _ in saved], f"resumed-stream-{next(RUNS)}"
        for net, one in zip(nets, saved, strict=True):
            net.load_state_dict(one["net"] if one else net.state_dict())
        jobs = [lambda k=k: work(k, name, nets[k], rounds, saved[k] and saved[k]["mean"]) for k in range(2)]
        return nets, in_threads(jobs)

    whole, _ = run(8)
    resumed, _ = run(8, run(4)[1])
    assert torch.equal(resumed[0].weight, resumed[1].weight)
    torch.testing.assert_close(resumed[0].weight, whole[0].weight)
    torch.testing.assert_close(resumed[1].running_var, torch.full((3,), 1.5e-3))


@pytest.mark.parametrize("codec", ["raw", "int8"])
def test_a_slack_alone_averages_unequal_values_and_buffers_and_keeps_variances_positive(open_worker, codec):
    def work(worker):
        net = nn.BatchNorm1d(1)
        net.weight.data += 2 * worker
        net.running_mean += 4 * worker
        net.running_var.fill_(100**worker)
        with open_worker(worker, 2, None, module=net, init_sync=False, slack=2, codec=codec) as mean:
            while mean.round < 3:
                mean.average()
                assert net.running_var > 0
                net.running_var.fill_(1)
            assert (net.weight.item(), net.running_mean.item(), mean.void_rounds) == (2, 2, 0)
            json.dumps(mean.state())

    in_threads([lambda: work(0), lambda: work(1)])


@pytest.mark.parametrize("arguments", [{"slack": None}, {"slack": 1, "graph": "ring"}])
def test_gossip_with_late_values_warns_of_their_cost(open_worker, arguments):
    lines = []
    with open_worker(0, 1, log=lines.append, **arguments):
        assert any(line.startswith("warning") and "`slack`" in line for line in lines)


def test_steps_average_by_the_clock_and_weigh_each_worker_by_its_steps(open_worker):
    def work(worker):
        with open_worker(worker, 2, np.zeros(1), seconds=0.02) as mean:
            numbers = []
            for step in mean.steps(1):
                numbers.append(step)
                mean.values[:] = worker
                time.sleep(0.05 * worker)
        assert numbers == list(range(len(numbers))) and mean.round == 1
        return len(numbers), mean.values[0]

    (fast, mean), (slow, _) = in_threads([lambda: work(0), lambda: work(1)])
    assert slow == 1 and mean == pytest.approx(1 / (1 + fast))


def test_workers_with_another_outer_step_are_refused(open_worker):
    with pytest.raises(DisagreementError, match="outer_lr"):
        in_threads([lambda k=k: open_worker(k, 2, outer_lr=1 - k / 2, timeout_s=5) for k in range(2)])


@pytest.mark.parametrize(
    "arguments",
    [
        {"parts": 0},
        {"parts": SIZE + 1},
        {"parts": 2.0},
        {"outer_lr": 0},
        {"outer_lr": "0.7"},
        {"outer_momentum": 1},
        {"seconds": math.nan},
        {"graph": "ring", "parts": 2},
        {"slack": None, "parts": 2},
        {"resume": {"rounds": [1], "shared": {"reference": [0.0]}}, "parts": 2},
    ],
)
def test_an_invalid_argument_is_named(open_worker, arguments):
    with pytest.raises(SetupError, match=f"`{next(iter(arguments))}`"):
        open_worker(0, 3, **arguments)


def test_work_and_steps_need_a_stream(open_worker):
    with open_worker(0, 1) as mean:
        with pytest.raises(SetupError, match="`parts`"):
            mean.average(work=2)
        with pytest.raises(SetupError, match="`seconds`"):
            next(mean.steps(1))


def test_a_round_with_other_shared_weights_or_kinds_is_void_and_the_part_is_aligned_next():
    stream = Contributions(WeightRule(INITIAL, OuterStep(1, 0.5)), [Slice(0, SIZE)], is_relative=True)
    first = stream.label(1, 2.0)
    assert stream.judge(1, [first, first._replace(check=0)]) is Sent.DIFFERENCES

    for round, other in ((2, first._replace(check=first.check + 1)), (6, Label(Sent.ALIGNMENT, 1.0))):
        in_flight = stream.label(round + 1, 2.0)
        assert stream.judge(round, [first, other]) is None
        alignment, after = stream.label(round + 2, 2.0), stream.label(round + 3, 2.0)
        assert (alignment, after) == (Label(Sent.ALIGNMENT, 2.0), Label(Sent.DIFFERENCES, 2.0, 0))
        assert stream.judge(round + 1, [in_flight]) is None
        assert stream.judge(round + 2, [alignment]) is Sent.ALIGNMENT
        assert stream.judge(round + 3, [after]) is Sent.DIFFERENCES
    assert stream.void_rounds == 4
