"""Workers that were not planned join an `Averaging`, on real Redis servers with a password."""

import contextlib
import itertools
import json
import random
import threading

import msgspec
import numpy as np
import pytest
import redis

from peers.averaging import Averaging
from peers.bus.redis.url import DatabaseAddress
from peers.errors import AbsentError, DisagreementError, SetupError, StalledError, UnreachableError
from peers.membership.directory import Directory, Listing, Newcomer
from peers.membership.enrolment import Contact, enrol
from tests.support import servers
from tests.support.fleets import in_threads

RUNS = itertools.count()
SIZE = 5000
QUIET = {"log": lambda line: None}


@pytest.fixture(scope="module")
def urls():
    with contextlib.ExitStack() as stack:
        plain = [stack.enter_context(servers.redis_server()) for _ in range(4)]
        for url in plain:
            with contextlib.closing(redis.Redis.from_url(url)) as client:
                client.config_set("requirepass", "s3 cret")
        yield [url.replace("//", "//:s3%20cret@") for url in plain]


@pytest.fixture
def run():
    return f"open-{next(RUNS)}"


class Run:
    """Workers in threads that send their own number, until each has had a mean of `expected` workers."""

    def __init__(self, expected, **arguments):
        self.expected, self.arguments = expected, QUIET | arguments
        self.last_round, self.has_begun, self.have_met_all = None, threading.Event(), set()

    def work(self, *given, **more):
        if "join" in more:
            assert self.has_begun.wait(60)
        with Averaging(*given, np.zeros(SIZE), **self.arguments | more) as mean:
            first = mean.round
            self.has_begun.set()
            while mean.round != self.last_round:
                assert mean.round < first + 20_000, "the others have not come"
                mean.values[:] = mean.worker
                mean.average()
                # On the direct route each worker notices a newcomer by itself.
                if len(mean.peers) + 1 == self.expected:
                    self.have_met_all.add(mean.worker)
                if mean.worker == 0 and len(self.have_met_all) == self.expected and self.last_round is None:
                    self.last_round = mean.round + 10
            return mean.worker, first, float(mean.values[-1]), json.loads(json.dumps(mean.state()))


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("route", ["all_reduce", "direct"])
def test_newcomers_at_different_members_get_different_numbers_and_count_in_the_mean(urls, run, route):
    group = Run(5, route=route)
    found = in_threads(
        [
            *(lambda k=k: group.work(run, k, urls[:2], max_workers=6) for k in range(2)),
            lambda: group.work(run, None, urls[2:3], join=urls[0]),
            lambda: group.work(run, None, urls[3:], join=urls[1]),
            # This one has no open port.
            lambda: group.work(run, None, [], join=urls[1]),
        ]
    )
    assert sorted(worker for worker, *_ in found) == [0, 1, 2, 3, 4]
    np.testing.assert_allclose([value for _, _, value, _ in found], 2.0, rtol=1e-6)
    assert "cret" not in json.dumps([state for *_, state in found])


@pytest.mark.costly
def test_a_run_resumes_with_those_who_are_there_and_reuses_no_number(urls, run):
    first = Run(3, route="all_reduce")
    planned = [lambda k=k: first.work(run, k, urls[:2], max_workers=4) for k in range(2)]
    states = [one[3] for one in in_threads([*planned, lambda: first.work(run, None, urls[2:3], join=urls[0])])]

    # Worker 1 is gone for good. Worker 2 returns before any member, and another newcomer asks it.
    second = Run(3, route="all_reduce", timeout_s=2.0)
    second.has_begun.set()
    found = in_threads(
        [
            lambda: second.work(run, 0, urls[:2], max_workers=4, resume=states[0]),
            lambda: second.work(run, None, urls[2:3], join=urls[1], resume=states[2]),
            lambda: second.work(run, None, urls[3:], join=urls[2], timeout_s=60.0),
        ]
    )
    assert [worker for worker, *_ in found] == [0, 2, 3]
    assert found[0][1] == first.last_round
    np.testing.assert_allclose([value for _, _, value, _ in found], 5 / 3, rtol=1e-6)


@pytest.mark.slow
def test_a_newcomer_that_returns_to_a_new_address_does_not_use_the_saved_ones(urls, run):
    saved = Directory(urls[:2], 4, [Newcomer(2, "token", 0)]).listing(10.0)
    contact = Contact(run, urls[0], None, None, None, 0.0)
    assert enrol(contact, print, 2, saved)[0] == 2
    with pytest.raises(AbsentError):
        enrol(contact._replace(member=urls[2]), print, 2, saved)


@pytest.mark.slow
def test_a_newcomer_is_refused_with_the_reason(urls, run):
    def join(member=urls[0], own=(), name=run, worker=None, size=SIZE):
        Averaging(name, worker, own, np.zeros(size), join=member, route="all_reduce", timeout_s=0.5, **QUIET)

    with Averaging(run, 0, urls[:1], np.zeros(SIZE), max_workers=2, route="all_reduce", **QUIET) as member:
        member.average()
        for wrong in (urls[0].replace("s3", "s4"), urls[0].replace(":s3%20cret@", "")):
            with pytest.raises(UnreachableError, match="password"):
                join(wrong)
        with pytest.raises(AbsentError, match="no worker of the run 'other'"):
            join(name="other")
        with pytest.raises(SetupError, match="same password"):
            join(own=[urls[1].replace("s3", "s4")])
        with pytest.raises(SetupError, match="no worker 1 has joined"):
            join(worker=1)
        assert json.loads(member.state()["directory"])["newcomers"] == []

        with pytest.raises(DisagreementError, match="values"):
            join(size=3)
        with pytest.raises(SetupError, match="larger `max_workers`"):
            join()
    with Averaging(run, 0, urls[:1], np.zeros(SIZE), **QUIET), pytest.raises(SetupError, match="with `max_workers`"):
        join()


@pytest.mark.parametrize(
    ("given", "named"),
    [
        ({"max_workers": 1}, "max_workers"),
        ({"max_workers": 257}, "max_workers"),
        ({"max_workers": 3, "graph": "ring"}, "graph"),
        ({"max_workers": 3, "urls": ["redis://a", "redis://b"]}, "without a secret"),
        ({"max_workers": 3, "urls": ["redis://:x@a", "redis://:y@b"]}, "different"),
        ({"join": "redis://:x@a"}, "join"),
        ({"join": "redis://:x@a", "urls": ["redis://:x@localhost"]}, "cannot reach"),
    ],
)
def test_arguments_that_cannot_work_are_refused_before_any_connection(given, named):
    with pytest.raises(SetupError, match=named):
        Averaging("run", 0, values=[1.0], **{"urls": ["redis://:x@a", "redis://:x@b"]} | given)


@pytest.mark.slow
def test_an_address_gets_the_login_and_the_tls_of_the_planned_nodes():
    directory = Directory(["unix://u:p%40@/r.sock", "rediss://u:p%40@b:1?ssl_ca_certs=%2Fca"], 7)
    nodes = [DatabaseAddress("::1", 7, 2), 0, 2, DatabaseAddress("evil/@x", 7, 0)]
    directory.add(Newcomer(number, "", node) for number, node in enumerate(nodes, 2))
    assert directory.urls()[2:] == [
        "rediss://u:p%40@[::1]:7/2?ssl_ca_certs=%2Fca",
        "unix://u:p%40@/r.sock",
        "rediss://u:p%40@[::1]:7/2?ssl_ca_certs=%2Fca",
        "rediss://u:p%40@evil%2F%40x:7?ssl_ca_certs=%2Fca",
        "",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_an_entry_never_changes_and_every_listed_worker_has_a_node(seed):
    rng, directory, seen = random.Random(seed), Directory(["redis://a", "redis://b"], 6), {}
    for token in range(40):
        node = rng.choice([DatabaseAddress(f"h{token}", 1, 0), rng.randrange(8)])
        directory.add([Newcomer(rng.randrange(8), str(token), node)])
        assert seen.items() <= directory.newcomers.items() and directory.newcomers.keys() <= {2, 3, 4, 5}
        assert [number for number, url in enumerate(directory.urls()) if not url] == directory.free()
        seen = dict(directory.newcomers)
    saved = msgspec.json.decode(msgspec.json.encode(directory.listing(1.0)), type=Listing)
    assert Directory(directory.planned, 6, saved.newcomers).urls() == directory.urls()


@pytest.mark.parametrize(("is_held", "is_absent", "has_guest"), list(itertools.product([False, True], repeat=3)))
def test_only_the_holder_of_a_number_replaces_a_claimant_that_is_absent(is_held, is_absent, has_guest):
    claimant, holder = Newcomer(1, "lost", 0), Newcomer(1, "won", DatabaseAddress("b", 1, 0))
    directory = Directory(["redis://a"], 3, [claimant, Newcomer(2, "guest", int(has_guest))])
    directory.add([msgspec.structs.replace(holder, is_held=is_held)], [1] if is_absent else [])
    assert directory.newcomers[1] == (holder if is_held and is_absent and not has_guest else claimant)


@pytest.mark.slow
def test_a_member_that_has_saved_a_lost_claim_finds_the_holder_of_that_number(urls, run):
    def train(name, own, member=None, newcomer=None):
        group = Run(2, route="all_reduce", timeout_s=5.0 if member else 60.0)
        return in_threads(
            [
                lambda: group.work(name, 0, urls[:1], max_workers=3, resume=member)[3],
                lambda: group.work(name, None, [own], join=urls[0], resume=newcomer, timeout_s=60.0)[3],
            ]
        )

    member, newcomer = train(run, urls[1])
    outdated = train(f"{run}-other", urls[2])[0]["directory"]
    assert train(run, urls[1], member | {"directory": outdated}, newcomer)[0]["directory"] == member["directory"]


@pytest.mark.costly
def test_a_newcomer_whose_join_the_end_of_the_run_interrupts_is_told_so(urls, run, monkeypatch):
    arguments = QUIET | {"values": np.zeros(SIZE), "parts": 2}
    has_begun, has_asked, has_ended = threading.Event(), threading.Event(), threading.Barrier(3, timeout=60)

    def too_late(*_):
        has_asked.set()
        has_ended.wait()
        raise StalledError("worker 0 has not sent its state")

    def member(worker):
        with Averaging(run, worker, urls[:2], max_workers=3, **arguments) as mean:
            mean.average()
            has_begun.set()
            assert has_asked.wait(60)
        has_ended.wait()

    def newcomer():
        assert has_begun.wait(60)
        with pytest.raises(AbsentError, match="finished"):
            Averaging(run, None, urls[2:3], join=urls[0], timeout_s=5, lease_s=5, **arguments)

    monkeypatch.setattr("peers.membership.join._download", too_late)
    in_threads([lambda: member(0), lambda: member(1), newcomer])
