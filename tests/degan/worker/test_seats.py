"""Runs that begin, and go on, without one of their workers, whose Redis does not answer either."""

import contextlib
import json
import signal
from pathlib import Path

import pytest

from degan.storage.runs.lines import read_lines
from tests.support.servers import free_port, redis_server
from tests.support.tiers import release_except
from tests.support.workers import Worker, experiment, paced, wait_for

pytestmark = pytest.mark.slow

SETTINGS = ("bus.begin_with=2", "connect_timeout_s=1.5", "bus.lease_s=4", "run.steps=150", "run.checkpoint_every=50")
MODES = {
    "partial_exchange": (),
    "federated": ("mode.local_steps=1", "mode.fraction=1"),
    "gossip": ("mode.graph.kind=complete",),
    "multi_discriminator": (),
    "cellular": ("run.checkpoint_every=5",),
}


class Run:
    def __init__(self, folder: Path, urls: list[str], mode: str):
        self.folder, self.out, self.mode = folder, folder / "run", mode
        self.file, self.started = experiment(folder, "seats", urls, mode), []

    def start(self, number: int, *words: str, settings: tuple[str, ...] = (), script=None) -> Worker:
        overrides = [word for one in (*SETTINGS, *MODES[self.mode], *settings) for word in ("--set", one)]
        line = [number, "--config", self.file, "--out", self.out, *overrides, *words]
        self.started.append(Worker(line, self.folder / f"{number}-{len(self.started)}.log", script))
        return self.started[-1]

    def step(self, number: int) -> int:
        path = self.out / f"w{number}" / "stats.jsonl"
        lines = read_lines(path) if path.exists() else []
        return lines[-1]["step"] if lines else 0


@pytest.fixture
def make(tmp_path):
    with contextlib.ExitStack() as stack:
        urls = [stack.enter_context(redis_server()) for _ in range(2)]
        port = free_port()

        def new(mode):
            run = Run(tmp_path, [*urls, f"redis://127.0.0.1:{port}/0"], mode)
            stack.callback(lambda: [one.kill() for one in run.started])
            return run, lambda: stack.enter_context(redis_server(port))

        yield new


@pytest.mark.parametrize(
    "mode", release_except(MODES, "partial_exchange", "federated", "gossip", "multi_discriminator")
)
def test_two_of_three_begin_and_the_third_joins(make, mode):
    """The run has no end of its own, or the first two could finish before the third is there."""
    run, open_node = make(mode)
    endless = ("run.steps=1000000",)
    first = [run.start(number, settings=endless) for number in (0, 1)]
    for number, worker in enumerate(first):
        worker.until("continuing without its workers")
        wait_for(lambda number=number: run.step(number) >= 5, f"worker {number} to train")
    open_node()
    last = run.start(2, settings=endless)
    last.until("joins at")
    wait_for(lambda: run.step(2), "worker 2 to train")
    if mode == "partial_exchange":
        first[0].until("worker 2 takes part")
    joined_at = run.step(2)
    wait_for(lambda: run.step(2) >= joined_at + 5, "worker 2 to continue")

    first[0].signal(signal.SIGUSR2)
    codes = [worker.end() for worker in (*first, last)]
    assert codes == [0, 0, 0], "\n".join(worker.text for worker in run.started)


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["partial_exchange", "federated"])
def test_a_seat_is_added_between_two_runs(make, mode):
    run, open_node = make(mode)
    open_node()
    urls = json.loads(run.file.read_text().partition("peers: ")[2].partition("\n")[0])
    two = (f"peers={json.dumps(urls[:2])}", "run.steps=50")
    assert [worker.end() for worker in [run.start(number, settings=two) for number in (0, 1)]] == [0, 0]
    three = ("run.steps=100", "bus.begin_with=3")
    # The first two must not finish before the third has joined.
    gate = run.folder / "joined"
    scripts = paced(51, 100, gate), None, None
    again = [run.start(number, "--resume", "latest", settings=three, script=scripts[number]) for number in range(3)]
    again[2].until("joins at")
    gate.touch()
    assert [worker.end() for worker in again] == [0, 0, 0], again[0].text
    assert "the run had 2 workers, and has 3 from now on; the samples are split again" in again[0].text


@pytest.mark.costly
def test_a_run_goes_on_without_a_worker(make):
    run, open_node = make("partial_exchange")
    open_node()
    short = ("run.steps=100", "bus.begin_with=3")
    assert [worker.end() for worker in [run.start(number, settings=short) for number in range(3)]] == [0, 0, 0]
    again = [run.start(number, "--resume", "latest") for number in (0, 1)]
    assert [worker.end() for worker in again] == [0, 0]
    assert all("begins at step 100 with worker" in worker.text for worker in again)
