"""Every connection of a run cut again and again: what a reconnect takes, it must give back.

    python -m tests.chaos.cuts [--cuts 1000] [--workers 2] [--every 0.3]

Two or three real workers train over a real Redis each. CLIENT KILL on every node closes all of their connections,
0.3 s later again. One second after the last cut all must train, and then stop when they are told to, with exit code 0.
The readings of /proc before and after show what the reconnects have left behind.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks.support.table import finish, show
from tests.chaos.fleet import Fleet
from tests.chaos.readings import FILES, OWN, RSS, THREADS, read_worker

EVERY_S = 0.3
# The pause after the last cut, and the time in which every worker must then take a step.
PAUSE_S, STEP_S = 1.0, 3.0
# Several processes that load torch on a busy machine.
START_S = 180.0
# Cuts before the first reading: buffers, connections and log files then have the size that they keep.
WARM_UP = 10
CLOSE_WAIT, LINES, CLIENTS = "sockets in CLOSE_WAIT", "log lines", "clients of its Redis"
FIGURES = (FILES, THREADS, CLOSE_WAIT, CLIENTS, OWN, RSS, LINES)
# The growth that is no leak: of descriptors and threads one that is being opened, of memory what an allocator keeps.
ALLOWED = {FILES: 2, THREADS: 1, CLOSE_WAIT: 1, CLIENTS: 2, OWN: 8.0, RSS: 8.0}
_STATE_CLOSE_WAIT = "08"


@dataclass
class Result:
    """The figures of one run with cuts.

    Attributes:
        before, after: figures of each worker by name.
        steps: of each worker within `STEP_S` after the pause.
        codes: exit codes.
        stop_s: seconds from the order to stop to the end of the last worker.
    """

    before: list[dict[str, float]]
    after: list[dict[str, float]]
    steps: list[int]
    codes: list[int]
    stop_s: float

    def faults(self) -> list[str]:
        """The misses, a line each."""
        found = [f"worker {k} took no step after the last cut" for k, steps in enumerate(self.steps) if steps < 1]
        found += [f"worker {k} ended with {code}" for k, code in enumerate(self.codes) if code]
        for worker, (early, late) in enumerate(zip(self.before, self.after, strict=True)):
            for name, most in ALLOWED.items():
                if late[name] - early[name] > most:
                    found.append(f"worker {worker}: {name} grew from {early[name]:g} to {late[name]:g}")
        return found


def close_waits(pid: int) -> int:
    """The process's TCP sockets whose other end has hung up, and which are not closed."""
    sockets = set()
    for name in os.listdir(f"/proc/{pid}/fd"):
        try:
            sockets.add(os.readlink(f"/proc/{pid}/fd/{name}"))
        except OSError:
            continue
    lines = Path(f"/proc/{pid}/net/tcp").read_text(encoding="ascii").splitlines()[1:]
    return sum(
        fields[3] == _STATE_CLOSE_WAIT and f"socket:[{fields[9]}]" in sockets for fields in map(str.split, lines)
    )


def figures(fleet: Fleet) -> list[dict[str, float]]:
    """The figures of each worker, and the number of clients of its node."""
    return [
        {
            **read_worker(fleet.incarnation(number).pid),
            CLOSE_WAIT: close_waits(fleet.incarnation(number).pid),
            CLIENTS: fleet.nodes[number].client.info("clients")["connected_clients"],
            LINES: len(fleet.text(number).splitlines()),
        }
        for number in range(fleet.workers)
    ]


def cut(fleet: Fleet, cuts: int, every_s: float) -> None:
    """Close every connection of every node but our own, `cuts` times."""
    for _ in range(cuts):
        for node in fleet.nodes:
            node.client.client_kill_filter(_type="normal", skipme=True)
        time.sleep(every_s)


def run(fleet: Fleet, cuts: int, every_s: float = EVERY_S, is_timed: bool = True) -> Result:
    """Cut, look, and stop a fleet that has not been started. A worker that does not end shows where its threads are.

    Args:
        is_timed: whether the steps after the last cut must come within `STEP_S`, which needs an idle machine.
    """
    everyone = list(range(fleet.workers))
    for number in range(fleet.workers):
        fleet.start(number)
    for number in range(fleet.workers):
        fleet.until_step(number, 5, START_S)
    cut(fleet, WARM_UP, every_s)
    time.sleep(PAUSE_S)
    # A worker that trains has opened its connections again.
    fleet.advance(everyone)
    before = figures(fleet)
    cut(fleet, cuts, every_s)
    time.sleep(PAUSE_S)
    steps = [fleet.step(number) for number in range(fleet.workers)]
    time.sleep(STEP_S)
    if not is_timed:
        fleet.advance(everyone)
    moved = [fleet.step(number) - step for number, step in enumerate(steps)]
    after = figures(fleet)
    began = time.monotonic()
    try:
        codes = fleet.stop()
    except AssertionError as error:
        raise AssertionError(f"{error}\n{_stacks(fleet)}") from None
    return Result(before, after, moved, codes, time.monotonic() - began)


def _stacks(fleet: Fleet) -> str:
    """The threads of the workers that still run; PYTHONFAULTHANDLER writes them on SIGABRT."""
    found = ""
    for number in range(fleet.workers):
        if fleet.is_alive(number):
            fleet.incarnation(number).signal(signal.SIGABRT)
            fleet.incarnation(number).end(10)
            found += f"--- worker {number}\n{fleet.text(number)[-6000:]}"
    return found


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.cuts", description=__doc__.splitlines()[0])
    parser.add_argument("--cuts", type=int, default=1000)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--every", type=float, default=EVERY_S, metavar="S", help="seconds between two cuts")
    words = parser.parse_args(argv)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    os.environ["PYTHONFAULTHANDLER"] = "1"
    with (
        tempfile.TemporaryDirectory(prefix="degan-cuts-") as folder,
        Fleet(Path(folder), words.workers, by_command=True) as fleet,
    ):
        result = run(fleet, words.cuts, words.every)
    rows = [
        {"": f"worker {worker} {name}", "before": round(early[name], 1), "after": round(late[name], 1)}
        for worker, (early, late) in enumerate(zip(result.before, result.after, strict=True))
        for name in FIGURES
    ]
    show(f"{words.cuts} cuts, {words.every:g} s apart, {words.workers} workers", rows)
    print(f"  steps in {STEP_S:g} s after the last cut: {result.steps}; exit codes {result.codes}")
    print(f"  all ended {result.stop_s:.1f} s after the order to stop")
    bars = [(fault, 1, 0, False) for fault in result.faults()]
    return finish("cuts", bars, json.loads(json.dumps(vars(result))))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
