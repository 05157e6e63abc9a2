"""The time of a small federated round in this checkout against that in another one, in turns: `rounds.py OTHER`.

Four workers are four processes with a Redis each. All of them take part in each round, the model has 0.75 MB, and the
local steps cost nothing, so a round is what the workers say to each other: the model to the members, the results to the
leader. A worker reaches its own server through a unix socket, as in the launcher's runs; with --tcp all of it is TCP.
The workers of both checkouts start together. Then they take turns of half a second, in which those of the other
checkout and their servers are stopped, so that both meet the same noise. The figure of a turn is the median over the
leader's rounds in it, and the ratio is the median of the ratios of neighbouring turns. Beside it stands the limit: the
time of the same bytes on the same way, with nothing else to do (`bare_rounds.py`).
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import time
from pathlib import Path

# A worker takes the packages of the checkout that is measured, which PYTHONPATH names, and not `peers.py` from here.
if "--worker" in sys.argv:
    del sys.path[0]
else:
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import numpy as np

from benchmarks import processes
from benchmarks.table import finish, show

HERE = Path(__file__).resolve().parents[1]
VALUES = 187_500  # 0.75 MB.
WARM = 20
LIMIT = 0.5
DEADLINE_S = 180.0


def parser() -> argparse.ArgumentParser:
    found = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    found.add_argument("other", type=Path, nargs="?", help="a checkout of the other state")
    found.add_argument("--workers", type=int, default=4)
    found.add_argument("--values", type=int, default=VALUES, help="of the model")
    found.add_argument("--rounds", type=int, default=1500, help="of each checkout, at most")
    found.add_argument("--turn", type=float, default=0.5, metavar="S", help="seconds of a turn")
    found.add_argument("--tcp", action="store_true", help="reach one's own Redis by TCP as well")
    found.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    found.add_argument("--urls", nargs="+", help=argparse.SUPPRESS)
    found.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    return found


# --- one worker -----------------------------------------------------------------------------------


class Still:
    """A learner whose local steps change nothing and cost nothing; see `degan.training.protocol.Learner`."""

    facts: dict[str, str] = {}
    losses = local_networks = dtypes = ()
    sample_shape = (1, 28, 28)
    classes, samples, rate, latent = 10, 1, 0.0, 0
    trained_modules: dict = {}
    modules: dict = {}
    starts_alike = True
    own_pass = summed = carried = None

    def __init__(self, values: int):
        self.size, self.sizes = values, {"network": values}
        self.layers = {"network.weight": (values,)}
        self._values = np.ones(values, np.float32)

    def sections(self, updates: str) -> list[tuple[int, int]]:
        return []

    def state(self, names=None):
        return {name: self._values for name in (self.sizes if names is None else names)}, {}

    def parameters(self, section: tuple[int, int]) -> np.ndarray:
        return self._values[slice(*section)]

    def view(self, name: str) -> np.ndarray:
        return self._values

    def read(self, name: str, out: np.ndarray) -> None:
        out[:] = self._values

    def all_counters(self) -> dict:
        return {}

    def load(self, vectors, counters) -> None:
        pass

    def statistics(self) -> np.ndarray:
        return np.zeros(0, np.float32)

    def average(self, section, steps: int = 1) -> None:
        pass


def worker(options: argparse.Namespace) -> None:
    """Take part in the rounds, and write down the times of the counted ones."""
    import config

    try:
        from degan.assemble import build
        from degan.assemble_outgoing import outgoing_of
        from degan.core.runtime.context import Context
    except ImportError:  # The other checkout may be the release.
        from degan.runtime.context import Context
        from degan.runtime.dispatch import build

        outgoing_of = None

    settings = config.build(
        {
            "name": "rounds",
            "peers": options.urls,
            "connect_timeout_s": DEADLINE_S,
            "data": {"name": "mnist"},
            "model": {"name": "mlp"},
            "mode": {"name": "federated", "fraction": 1.0, "local_steps": 1},
            "run": {"steps": WARM + options.rounds},
        }
    )
    outgoing = [outgoing_of(settings)] if outgoing_of else []
    mode = build(Context(settings, options.worker, Still(options.values), {}, {"samples": 1}, print, *outgoing))
    try:
        mode.begin([], {}, None)
        times = []
        for step in range(1, settings.run.steps + 1):
            mode.step(step, lambda: None, False)
            times.append(time.monotonic())
            if step == WARM:
                options.out.with_suffix(".ready").touch()
        stats = mode.stats()
        found = {"times": times[WARM:], "leader": stats["leader"], "answered": stats["answered"]}
        found |= {"void": stats["void_rounds"], "dropped": stats["dropped"]}
        mode.finish()
        temporary = options.out.with_suffix(".tmp")
        temporary.write_text(json.dumps(found))
        temporary.rename(options.out)
    finally:
        mode.close()


# --- all workers ----------------------------------------------------------------------------------


class Fleet:
    """The workers of one checkout and their servers, which run in turns."""

    def __init__(self, stack: contextlib.ExitStack, checkout: Path, options: argparse.Namespace):
        self.checkout, self._folder = checkout, stack.enter_context(processes.new_folder())
        made = [
            stack.enter_context(processes.redis_server(self._folder / f"redis{k}", near=not options.tcp))
            for k in range(options.workers)
        ]
        self._servers = [server.pid for server in made]
        words = ["--values", str(options.values), "--rounds", str(options.rounds)]
        words += ["--urls", *(server.url for server in made)]
        self._outs, self._children = [self._folder / f"{number}.json" for number in range(options.workers)], []
        for number, out in enumerate(self._outs):
            command = [sys.executable, __file__, "--worker", str(number), "--out", str(out), *words]
            log = stack.enter_context((self._folder / f"{number}.txt").open("wb"))
            environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
            child = subprocess.Popen(command, cwd=checkout, env=environment, stdout=log, stderr=subprocess.STDOUT)
            stack.callback(child.wait, 10)
            stack.callback(child.kill)
            self._children.append(child)
        self._deadline = time.monotonic() + DEADLINE_S
        # The beginning and the end of each turn, and the processor time in it.
        self.turns: list[tuple[float, float, float]] = []

    def has_all(self, suffix: str) -> bool:
        """Whether each worker has written its file with this ending; ends the program if one never will."""
        missing = [number for number, out in enumerate(self._outs) if not out.with_suffix(suffix).exists()]
        for number in missing:
            processes.check(self._children[number], f"{self.checkout}: worker {number}", self._folder / f"{number}.txt")
        if missing and time.monotonic() > self._deadline:
            sys.exit(f"{self.checkout}: waited {DEADLINE_S:g} s for workers {missing}")
        return not missing

    def is_done(self) -> bool:
        return any(out.exists() for out in self._outs)

    def signal(self, number: signal.Signals) -> None:
        for pid in (*self._servers, *(child.pid for child in self._children)):
            os.kill(pid, number)

    def take_turn(self, turn_s: float) -> None:
        """Run for `turn_s`, and stop again."""
        pids = [*self._servers, *(child.pid for child in self._children)]
        before, began = sum(map(processes.cpu_s, pids)), time.monotonic()
        self.signal(signal.SIGCONT)
        time.sleep(turn_s)
        self.signal(signal.SIGSTOP)
        self.turns.append((began, time.monotonic(), sum(map(processes.cpu_s, pids)) - before))

    def times(self) -> list[float]:
        """When each round has ended (seconds, monotonic), once all have."""
        self.signal(signal.SIGCONT)
        while not self.has_all(".json"):
            time.sleep(0.05)
        leader = json.loads(self._outs[0].read_text())
        times: list[float] = leader.pop("times")
        if (leader["leader"], leader["answered"], leader["void"], leader["dropped"]) != (0, len(self._outs), 0, {}):
            sys.exit(
                f"{self.checkout}: not all workers have answered in all rounds, or something was dropped: {leader}"
            )
        return times

    def rounds(self) -> tuple[list[float], float]:
        """The median time of a round in each turn, and the processor time of a round, in seconds."""
        took_s, count, times = [], 0, self.times()
        for began, ended, _ in self.turns:
            there = [at for at in times if began <= at <= ended]
            between = [after - before for before, after in itertools.pairwise(there)]
            # One of the two may have ended in its last turn.
            took_s.append(statistics.median(between) if between else math.nan)
            count += len(there)
        return took_s, sum(cpu for *_, cpu in self.turns) / count


def round_s(options: argparse.Namespace) -> float:
    """The median time of a round of this checkout alone, in seconds."""
    with contextlib.ExitStack() as stack:
        times = Fleet(stack, HERE, options).times()
        return statistics.median(after - before for before, after in itertools.pairwise(times))


def limit_s(options: argparse.Namespace) -> float:
    """The median time of a round of `bare_rounds`, in seconds."""
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(processes.new_folder())
        servers = [processes.redis_server(folder / f"redis{k}", near=not options.tcp) for k in range(options.workers)]
        urls = [stack.enter_context(server).url for server in servers]
        out, program = folder / "out", str(Path(__file__).with_name("bare_rounds.py"))
        words = [str(options.rounds), str(4 * options.values), str(out), *urls]
        commands = [[sys.executable, program, str(number), *words] for number in range(options.workers)]
        children = [stack.enter_context(processes.running(command, folder / "log")) for command in commands]
        for child in children:
            if child.wait(DEADLINE_S):
                sys.exit((folder / "log").read_text())
        return float(out.read_text())


def main() -> int:
    options = parser().parse_args()
    if options.worker is not None:
        worker(options)
        return 0
    processes.end_tidily()
    if options.other is None or not (options.other / "degan" / "worker").is_dir():
        parser().error(f"{options.other} is no checkout of degan")
    other = options.other.resolve()
    with contextlib.ExitStack() as stack:
        fleets = [Fleet(stack, checkout, options) for checkout in (HERE, other)]
        starting = fleets
        while starting:
            # Each is stopped at once, or it would have done its rounds before the other one is there.
            for fleet in starting:
                if fleet.has_all(".ready"):
                    fleet.signal(signal.SIGSTOP)
                    starting = [other for other in starting if other is not fleet]
            time.sleep(0.02)
        while not any(fleet.is_done() for fleet in fleets):
            for fleet in fleets:
                fleet.take_turn(options.turn)
        (mine, my_cpu_s), (theirs, their_cpu_s) = (fleet.rounds() for fleet in fleets)
    turns = [(a, b) for a, b in zip(mine, theirs, strict=True) if a > 0 and b > 0]
    ratios = [a / b for a, b in turns]
    if len(ratios) < 2:
        sys.exit("two turns of each checkout take more --rounds than that")
    lowest, _, highest = statistics.quantiles(ratios, n=4)
    row: dict[str, object] = {"values": options.values, "workers": options.workers, "turns": len(ratios)}
    row["this, ms a round"], row["other"] = (1e3 * statistics.median(took_s) for took_s in zip(*turns, strict=True))
    row |= {"the bytes alone": 1e3 * limit_s(options), "processor, this / other": my_cpu_s / their_cpu_s}
    row |= {"this / other": statistics.median(ratios), "a quarter below": lowest, "a quarter above": highest}
    show(f"A federated round without training: this checkout and {other.name}", [row])
    value = round(statistics.median(ratios), 3)
    bars = [("time of a round, this / other", value, LIMIT, value <= LIMIT)]
    return finish("rounds", bars, row)


if __name__ == "__main__":
    sys.exit(main())
