"""A sum over all sites: every worker gets the whole total, bit for bit, or none."""

import functools
import json

import numpy as np
import pytest

import degan.settings
from degan import assemble
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.context import Context
from degan.core.runtime.final_model import StopRequestedError
from degan.core.runtime.sums import SumOverSites
from degan.errors import UsageError
from degan.features.study.disclosure import disclosure
from degan.storage.runs import contributors
from degan.training.learner.total import Summed
from degan.utils import service_terms
from peers.errors import AbsentError
from peers.membership.start import Start
from peers.types import Lease
from tests.support.fleets import in_threads
from tests.support.gates import open_gate
from tests.support.memory_bus import MemoryHub

WORKERS = 5
# Halves of these look like NaN in float32.
TERMS = np.random.default_rng(1).normal(size=(WORKERS, 3000)) * 10.0 ** np.arange(-150, 150, 0.1)
TOTAL = functools.reduce(np.add, TERMS)
PEERS = {
    "partial_exchange": lambda worker: [peer for peer in range(WORKERS) if peer != worker],
    "federated": lambda worker: [0] if worker else range(1, WORKERS),
    "gossip": lambda worker: [(worker + 1) % WORKERS],
}


class Term(Summed):
    what, facts, total = "the sums", {}, None

    def __init__(self, term):
        self.term = term

    def fit(self, shard):
        pass

    def take(self, total):
        self.total = total


class Site:
    """A worker that has offered its term."""

    def __init__(self, hub, folder, worker, mode="partial_exchange", life="1", term=None, is_resumed=False, more=None):
        blocks = {"data": {"name": "own"}, "classifier": {"name": "task"}, "mode": {"name": mode}}
        settings = degan.settings.build({"name": "sum", "peers": WORKERS, **blocks, **(more or {})})
        self.peers, self.lines, self.is_leaving = tuple(PEERS[mode](worker)), [], False
        self.summed, self.bus = Term(TERMS[worker] if term is None else term), hub.bus(worker, self.peers, life)
        (home := folder / f"w{worker}").mkdir(exist_ok=True)
        context = Context(
            settings,
            worker,
            None,
            {},
            {},
            self.lines.append,
            outgoing_of(settings),
            deployment=assemble.deployment_of(settings),
            home=home,
            is_leaving=lambda: self.is_leaving,
        )
        self.sum = SumOverSites(
            context,
            open_gate(self.bus, settings),
            {"seed": settings.seed},
            self.summed,
        )
        self.sum.offer(is_resumed)

    def gather(self, kind="together", life="1", peers=None, check=lambda: None):
        self.sum.gather(Start(kind, 0, dict.fromkeys(self.peers if peers is None else peers, life)), check)
        return self.summed.total


@pytest.mark.parametrize("mode", PEERS)
def test_all_get_the_same_total_whomever_they_can_read(tmp_path, mode):
    hub = MemoryHub()
    sites = [Site(hub, tmp_path, worker, mode) for worker in range(WORKERS)]
    in_threads([site.gather for site in sites])
    assert all(site.summed.total.tobytes() == TOTAL.tobytes() for site in sites)


@pytest.mark.parametrize("is_there", [False, True])
def test_without_a_term_of_the_same_experiment_there_is_no_total(tmp_path, is_there):
    hub = MemoryHub()
    sites = [Site(hub, tmp_path, worker, more={"connect_timeout_s": 0.01}) for worker in (0, 1, 2, 4)]
    if is_there:
        Site(hub, tmp_path, 3, more={"seed": 2})
    with pytest.raises(AbsentError, match="sums of worker 3,"):
        sites[0].gather()
    sites[1].is_leaving = True
    with pytest.raises(StopRequestedError):
        sites[1].gather()
    assert sites[0].summed.total is None and not list(tmp_path.glob("*/sums*"))


def test_a_run_that_begins_without_a_site_waits_for_its_term(tmp_path):
    hub, more, looks = MemoryHub(), {"connect_timeout_s": 0.001, "bus": {"begin_with": 2}}, iter(range(99))
    first, *_ = [Site(hub, tmp_path, worker, more=more) for worker in range(4)]

    def come_late():
        if (look := next(looks)) == 2:
            Site(hub, tmp_path, 4, life="late", more=more)
        if look >= 2:
            hub.leases[4] = Lease(4, "late", "host", 1, "", beat=look), hub.clock() + 99

    assert first.gather(peers=(1, 2, 3), check=come_late).tobytes() == TOTAL.tobytes()


def test_a_worker_that_returns_with_other_data_gets_the_total_of_the_run_and_is_told(tmp_path):
    hub = MemoryHub()
    for site in [Site(hub, tmp_path, worker) for worker in range(WORKERS)]:
        site.gather()
    again = Site(hub, tmp_path, 2, life="2", term=2 * TERMS[2])
    assert again.gather("join").tobytes() == TOTAL.tobytes() and "as it was then" in again.lines[-1]

    # After a resume the total comes from the folder, also for a worker that has lost its own.
    hub = MemoryHub()
    resumed = Site(hub, tmp_path, 0, term=2 * TERMS[0], is_resumed=True)
    assert resumed.gather().tobytes() == Site(hub, tmp_path, 1).gather("join").tobytes() == TOTAL.tobytes()


@pytest.fixture
def absent(tmp_path, monkeypatch):
    """Sets the workers that the sites' services report as absent."""
    monkeypatch.setenv(service_terms.ABSENT, str(tmp_path / "absent.json"))
    return lambda *workers: (tmp_path / "absent.json").write_text(json.dumps(workers))


def has_total(site):
    """Let a site poll once."""
    site.is_leaving = True
    try:
        return site.gather() is not None
    except StopRequestedError:
        return False


STUDY = {"security": {"study": "study-1"}}
MAJORITY = STUDY | {"bus": {"begin_with": 3}}


@pytest.mark.parametrize("mode", ["partial_exchange", "federated"])
def test_under_services_all_get_the_total_of_the_sites_that_are_there(tmp_path, absent, mode):
    hub, total = MemoryHub(), (TERMS[0] + TERMS[1] + TERMS[4]).tobytes()
    absent(2, 3)
    # Worker 3 has offered its term, and has then declined.
    sites = {worker: Site(hub, tmp_path, worker, mode, more=MAJORITY) for worker in (0, 1, 3, 4)}
    assert contributors.read(tmp_path / "w0", contributors.AWAITED) == ()
    in_threads([sites[worker].gather for worker in (0, 1, 4)])
    assert [sites[worker].summed.total.tobytes() for worker in (0, 1, 4)] == [total] * 3

    absent()
    late = Site(hub, tmp_path, 2, mode, more=MAJORITY)
    assert late.gather().tobytes() == total and "none of this worker's data" in late.lines[-1]
    assert {contributors.read(tmp_path / f"w{worker}") for worker in (0, 1, 2, 4)} == {("0", "1", "4")}
    assert contributors.read(tmp_path / "w0", contributors.AWAITED) is None
    assert Site(MemoryHub(), tmp_path, 1, mode, more=MAJORITY).gather().tobytes() == total, "also without a checkpoint"


def test_sites_that_differ_on_who_is_absent_wait_until_they_agree(tmp_path, absent):
    hub = MemoryHub()
    sites = [Site(hub, tmp_path, worker, more=MAJORITY) for worker in range(4)]
    for _ in range(2):
        for site, view in zip(sites, [(3, 4), (3, 4), (4,), (4,)], strict=True):
            absent(*view)
            assert not has_total(site)
    assert [has_total(site) for site in sites] == [False, True, True, True] and has_total(sites[0])
    assert {site.summed.total.tobytes() for site in sites} == {functools.reduce(np.add, TERMS[:4]).tobytes()}


@pytest.mark.parametrize(("mode", "away", "needed"), [("partial_exchange", (2, 3, 4), ""), ("gossip", (4,), "01234")])
def test_under_services_too_few_sites_have_no_total_and_say_whom_they_need(tmp_path, absent, mode, away, needed):
    hub = MemoryHub()
    absent(*away)
    sites = [Site(hub, tmp_path, worker, mode, more=MAJORITY) for worker in range(WORKERS) if worker not in away]
    assert not any(has_total(site) for site in sites * WORKERS)
    assert contributors.read(tmp_path / "w0", contributors.AWAITED) == tuple(needed)


def test_a_stored_total_over_other_sites_than_the_peers_is_refused(tmp_path, absent):
    for away in ((2, 3, 4), (0, 1, 4)):
        hub, more = MemoryHub(), STUDY | {"bus": {"begin_with": 2}}
        absent(*away)
        in_threads([Site(hub, tmp_path, worker, more=more).gather for worker in range(WORKERS) if worker not in away])
    with pytest.raises(UsageError, match="over 0, 1 here, and over 2, 3"):
        Site(hub, tmp_path, 0, more=more).gather("join")


def test_a_term_that_is_not_finite_is_named(tmp_path):
    hub = MemoryHub()
    sites = [Site(hub, tmp_path, worker, term=TERMS[0] * (np.nan if worker == 3 else 1)) for worker in range(WORKERS)]
    with pytest.raises(UsageError, match="worker 3 are not finite"):
        sites[0].gather()


def test_a_site_is_told_of_the_sums_where_they_may_leave():
    def told(classifier, **more):
        settings = degan.settings.build(
            {"name": "a", "peers": 2, "data": {"name": "digits"}, "classifier": {"name": classifier}} | more
        )
        return outgoing_of(settings).sends("sums") and "\n".join(disclosure(outgoing_of(settings)))

    assert "a class with one image gives away" in told("pretrained") and "No sample and no label" not in told(
        "pretrained"
    )
    assert "degan.Standardise" in told("task")
    assert not told("gn_lenet") and not told("pretrained", mode={"name": "local"})
