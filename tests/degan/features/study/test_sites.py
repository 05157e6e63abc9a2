"""The sites of a study on one Redis: all end with one model, nobody trains alone, and no site stops another."""

import contextlib
import json
import shutil
import signal
from pathlib import Path

import pytest
import redis

from degan.reports.pages.run_page import run_page
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs import attendance, state
from degan.storage.runs.folder import read_run
from launch.__main__ import main
from tests.support.servers import redis_server
from tests.support.tiers import release_except
from tests.support.workers import Worker, experiment, wait_for

pytestmark = pytest.mark.slow

SETTINGS = (
    *("bus.begin_with=2", "bus.on_isolation=wait", "bus.lease_s=3", "connect_timeout_s=0.5"),
    *("run.steps=8", "security.study=study-1"),
)
MODES = {
    "federated": ("mode.local_steps=1", "mode.fraction=1"),
    "multi_discriminator": ("mode.leader_trains=true", "mode.leaders=[0, 1, 2, 3]"),
    "partial_exchange": (),
    "gossip": ("mode.graph.kind=complete",),
}
WAITS = "no other worker is here"


class Sites:
    """Four seats, each with a run folder of its own."""

    def __init__(self, folder: Path, url: str, mode: str):
        self.folder, self.url, self.mode, self.started = folder, url, mode, []
        self.file = experiment(folder, "lungs", [f"{url}#{name}" for name in ("ulm", "bonn", "jena", "kiel")], mode)

    def start(self, site: int, *settings: str, script=None) -> Worker:
        overrides = [word for one in (*SETTINGS, *MODES[self.mode], *settings) for word in ("--set", one)]
        words = [site, "--config", self.file, "--out", self.run(site), "--resume", "latest", *overrides]
        self.started.append(Worker(words, self.folder / f"{site}-{len(self.started)}.log", script))
        return self.started[-1]

    def finish(self, *workers: Worker) -> None:
        assert [worker.end() for worker in workers] == [0] * len(workers), "\n".join(one.text for one in self.started)

    def run(self, site: int) -> Path:
        return self.folder / f"site{site}"

    def model(self, site: int, step: int = 8) -> bytes:
        return (self.run(site) / f"w{site}/checkpoints/{step:06d}/model.safetensors").read_bytes()

    def record(self, site: int) -> attendance.Attendance:
        return attendance.read(self.run(site) / f"w{site}", 1)

    def weights(self) -> list[str]:
        """The digests in the sites' marks."""
        with contextlib.closing(redis.Redis.from_url(self.url)) as client:
            marks = client.mget(client.keys("degan:lungs:?:finished"))
        return [json.loads(mark[8:].partition(b"\n")[2])["models"]["result"]["weights"] for mark in marks]

    def forget(self, pattern: str) -> None:
        with contextlib.closing(redis.Redis.from_url(self.url)) as client:
            client.delete(*client.keys(pattern))


@pytest.fixture
def make(tmp_path):
    with contextlib.ExitStack() as stack:

        def new(mode="federated"):
            sites = Sites(tmp_path, stack.enter_context(redis_server()), mode)
            stack.callback(lambda: [one.kill() for one in sites.started])
            return sites

        yield new


@pytest.mark.costly
@pytest.mark.parametrize("lost", ["*", "*:board:result"])
def test_late_sites_end_with_the_model_of_a_finished_site_that_is_started_again(make, lost):
    sites = make()
    sites.finish(sites.start(0), sites.start(1))
    sites.forget(lost)

    # Two are enough to begin, and only the marks keep them from it.
    late = [sites.start(site) for site in ([2] if lost == "*" else [2, 3])]
    for one in late:
        one.until("waiting for")
    sites.finish(sites.start(1), *late)

    assert sites.model(2) == sites.model(0) == sites.model(1)
    run = read_run(sites.run(2))
    assert state.run_state(run)[:3] == ("finished", "", 8)
    assert sites.record(2) == attendance.Attendance(giver=1)
    assert "jena took part in no round" in run_page(run)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mode", "settings"), [("multi_discriminator", ()), ("federated", ("conditional=true", "class_statistics=true"))]
)
def test_sites_in_rounds_name_the_same_weights_also_from_their_checkpoints(make, mode, settings):
    sites = make(mode)
    sites.finish(sites.start(0, *settings), sites.start(1, *settings))
    again = sites.start(1, *settings)
    sites.finish(again, sites.start(2, *settings))
    assert "differs" not in again.text and len(set(sites.weights())) == 1 and len(sites.weights()) == 3


@pytest.mark.costly
def test_a_late_site_ends_with_the_model_of_the_majority(make):
    sites, three = make(), "bus.begin_with=3"
    sites.finish(*(sites.start(site, three) for site in range(3)))
    sites.forget("*")
    checkpoints = Checkpoints(sites.run(0) / "w0/checkpoints", keep=9)
    changed = checkpoints.load(8)
    changed.model = {name: 0 * tensor for name, tensor in changed.model.items()}
    checkpoints.save(changed)

    sites.finish(sites.start(0, three))
    sites.finish(sites.start(3, three))
    assert sites.model(3) == sites.model(0), "nobody contradicts it yet"
    sites.finish(sites.start(1, three), sites.start(2, three))
    sites.finish(sites.start(3, three))
    assert sites.model(3) == sites.model(1) != sites.model(0)


def test_a_round_in_which_the_last_peer_dies_is_repeated(make):
    sites = make()
    last, gone = sites.start(0), sites.start(1, script={3: "kill"})
    gone.end()
    last.until(WAITS)
    sites.finish(sites.start(1), last)
    assert sites.record(0) == attendance.Attendance([(1, 8)]) and sites.record(1).took_part[-1][1] == 8
    assert sites.model(0) == sites.model(1)
    assert sites.record(1).took_part[0] in ((1, 2), (1, 8)) and not sites.record(1).unknown


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mode", "fault"),
    release_except(
        [*((mode, "term") for mode in MODES), ("federated", "kill"), ("multi_discriminator", "kill")],
        ("federated", "kill"),
        ("multi_discriminator", "term"),
    ),
)
@pytest.mark.parametrize("leaver", [0, 1])
def test_the_last_site_waits_and_goes_on_with_whoever_comes(make, mode, fault, leaver):
    sites, stayer = make(mode), 1 - leaver
    steps = "run.steps=16"
    last, gone = sites.start(stayer, steps), sites.start(leaver, steps, script={3: fault})
    gone.end()
    last.until(WAITS)
    sites.finish(sites.start(2, steps), last)

    assert sites.record(stayer).took_part == [(1, 16)]
    assert sites.record(2).took_part[0][0] < 10
    if mode in ("federated", "multi_discriminator"):
        assert sites.record(stayer).alone == [] and sites.record(2).took_part == [(4, 16)]
        # The record has outlived its first leader.
        assert not sites.record(2).unknown
    if mode == "federated":
        assert sites.model(2, 16) == sites.model(stayer, 16)


@pytest.mark.costly
def test_a_site_that_returns_hears_that_the_other_has_trained_alone(make):
    sites, alone = make(), "bus.on_isolation=go_on"
    sites.finish(sites.start(0, alone), sites.start(1, alone, script={3: "term"}))
    assert state.run_state(read_run(sites.run(1))).name == "stopped"

    sites.finish(sites.start(1, alone))
    assert sites.record(0).alone == [(4, 8)]
    assert sites.record(1) == attendance.Attendance([(1, 3)], [], giver=0, giver_alone_steps=5)
    assert state.run_state(read_run(sites.run(1))).name == "finished"


@pytest.mark.costly
def test_the_site_that_left_the_result_gets_it_and_the_study_can_be_extended(make):
    sites = make()
    sites.finish(sites.start(0), sites.start(1))
    shutil.rmtree(sites.run(0) / "w0/checkpoints/000008")
    sites.finish(sites.start(0))
    assert sites.model(0) == sites.model(1)

    sites.finish(sites.start(0, "run.steps=12"), sites.start(1, "run.steps=12"))
    assert sites.model(0, 12) == sites.model(1, 12) and sites.record(0).took_part == [(1, 12)]


@pytest.mark.costly
def test_another_study_of_the_same_name_takes_neither_checkpoints_nor_the_result(make):
    sites, other = make(), "security.study=study-2"
    sites.finish(sites.start(0), sites.start(1))
    refused = sites.start(0, other)
    assert refused.end() == 2 and "security.study" in refused.text

    sites.finish(sites.start(2, other), sites.start(3, other))
    assert sites.record(2).took_part == [(1, 8)]


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["federated", "partial_exchange"])
def test_stop_at_a_site_stops_that_site_only(make, mode, capsys):
    sites, steps = make(mode), "run.steps=100000"
    first = sites.start(0, steps)
    first.until("waiting for")
    assert main(["stop", str(sites.run(0))]) == 0
    sites.finish(first)

    first, *others = [sites.start(site, steps) for site in range(3)]
    wait_for(lambda: all(sites.record(site).took_part for site in range(3)), "all to train")
    assert main(["stop", str(sites.run(0))]) == 0 and "this site" in capsys.readouterr().out
    sites.finish(first)
    left = sites.record(0).took_part[-1][1]
    wait_for(lambda: all(sites.record(site).took_part[-1][1] > left + 10 for site in (1, 2)), "the others to go on")

    others[0].signal(signal.SIGUSR2)
    others[1].until(WAITS)
    others[1].signal(signal.SIGTERM)
    sites.finish(*others)


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["partial_exchange", "gossip"])
def test_among_equals_a_late_site_takes_the_model_of_a_finished_one(make, mode):
    sites = make(mode)
    sites.finish(sites.start(1), sites.start(2))
    sites.forget("*:board:result")
    late = sites.start(0)
    late.until("waiting for")
    sites.finish(sites.start(2), late)
    assert sites.model(0) == sites.model(2)
