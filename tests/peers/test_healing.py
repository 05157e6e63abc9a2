"""`Averaging` on a real Redis: a worker that hangs is left out, and rejoins by itself. `tests.simulator` has more."""

import contextlib
import itertools
import math
import threading

import numpy as np
import pytest
import redis
import torch

from peers.averaging import Averaging
from peers.errors import BusError
from tests.support.fleets import in_threads

pytestmark = pytest.mark.slow

RUNS = itertools.count()
LONG_S = 120


class Run:
    """Workers that change their values in each round, until `script` calls `end`."""

    def __init__(self, urls, **arguments):
        self.name, self.urls, self.arguments = f"healing-{next(RUNS)}", urls, {"lease_s": 3.0} | arguments
        self.means, self.lines, self.joins = {}, [], []
        self.last = math.inf

    def open(self, worker, **more):
        log = lambda line: self.lines.append(f"{worker}: {line}")  # noqa: E731
        return Averaging(self.name, worker, self.urls[worker], np.zeros(5), log=log, **self.arguments | more)

    def end(self):
        if all(len(mean.peers) == len(self.urls) - 1 for mean in self.means.values()):
            self.last = min(self.last, max(mean.round for mean in self.means.values()) + 10)

    def work(self, worker, script):
        with self.open(worker) as mean:
            self.means[worker] = mean
            while mean.round < self.last:
                script(worker, mean)
                mean.values = mean.values + (worker if mean.round < self.last - 6 else 0)
                sent_bytes = mean.sent_bytes
                mean.average()
                assert mean.sent_bytes >= sent_bytes
                self.joins += [worker] * mean.has_joined
        return mean

    def finish(self, script, error=0.0):
        try:
            means = in_threads([lambda k=k: self.work(k, script) for k in range(len(self.urls))], LONG_S)
        finally:
            self.last = 0
            print(*self.lines, sep="\n")
        for mean in means:
            assert (mean.round, len(mean.peers)) == (means[0].round, len(means) - 1)
            np.testing.assert_allclose(mean.values, means[0].values, rtol=error)


ROUTES = [("direct", 0, "raw", 1e-5), ("all_reduce", 0, "int8", 0.0), ("all_reduce", 2, "raw", 0.05)]


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("route", "slack", "codec", "error"), ROUTES[::2])
def test_a_worker_that_hangs_is_left_out_and_rejoins(redis_url, route, slack, codec, error, monkeypatch):
    # The two others then never pause for as long as a read waits, and their readers must still see the request.
    monkeypatch.setattr("peers.neighbours.reader.SHORT_READ_TIMEOUT_S", 0.5)
    run = Run([[redis_url] * 3] * 3, route=route, slack=slack, codec=codec, stall_timeout_s=2)
    is_left_out = threading.Event()

    def script(worker, mean):
        if worker == 0 and mean.round == 3:
            assert is_left_out.wait(LONG_S)
        # An all-reduce can leave it out by worker 2's vote, before worker 1 has read its lease.
        if worker == 1 and mean.peers == (2,) and any(line.startswith("1: worker 0 is gone") for line in run.lines):
            is_left_out.set()
        if run.joins:
            run.end()

    run.finish(script, error)
    assert run.joins == [0]
    assert any(line.startswith("1: worker 0 is gone") and "hangs" in line for line in run.lines)


@pytest.mark.parametrize(("route", "slack", "codec", "error"), ROUTES[1:2])
def test_all_continue_after_their_redis_has_lost_everything(redis_url, route, slack, codec, error):
    run = Run([[redis_url] * 3] * 3, route=route, slack=slack, codec=codec)

    def script(worker, mean):
        if worker == 0 and mean.round == 5 and not any("again" in line for line in run.lines):
            with contextlib.closing(redis.Redis.from_url(redis_url)) as client:
                client.delete(*client.keys(f"*{run.name}*"))
        if worker == 0 and mean.round > 8 and len(mean.peers) == 2:
            run.end()

    run.finish(script, error)


def test_a_worker_that_was_replaced_does_not_come_back(redis_url):
    run = Run([[redis_url]], lease_s=1.0)
    with pytest.raises(BusError), run.open(0) as old, run.open(0, take_over=True):
        while True:
            old.average()


@pytest.mark.parametrize(("route", "slack"), [("direct", 0), ("all_reduce", 0), ("all_reduce", 1)])
def test_a_joiner_takes_the_carried_state(redis_url, route, slack):
    run = Run([[redis_url] * 2] * 2, route=route, slack=slack)
    is_back = threading.Event()

    def state(steps):
        weight = torch.nn.Parameter(torch.ones(3))
        optimiser = torch.optim.Adam([weight])
        for _ in range(steps):
            weight.grad = torch.arange(3.0)
            optimiser.step()
        return {"adam": optimiser, "count": np.array([2**60 + steps])}

    def stay():
        carry = state(3)
        with run.open(0, carry=carry) as mean:
            while not is_back.is_set():
                mean.average()
        return carry

    def restart():
        carry = state(0)
        with contextlib.suppress(KeyError), run.open(1, carry=carry) as mean:
            for _ in range(3):
                mean.average()
            assert not carry["adam"].state
            raise KeyError
        with run.open(1, carry=carry) as mean:
            is_back.set()
            assert mean.has_joined
        return carry

    given, taken = in_threads([stay, restart], LONG_S)
    assert taken["count"] == 2**60 + 3
    torch.testing.assert_close(taken["adam"].state_dict()["state"], given["adam"].state_dict()["state"], rtol=0, atol=0)
