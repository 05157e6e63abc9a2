"""Goodput and quality of unequal, distant machines, from the same runs.

    python -m benchmarks.streaming.goodput [--faults]

Four workers with speeds 1, 1, 1/2 and 1/3 are 40 to 150 ms apart (`benchmarks.support.namespaces`), and train a small
language model (`benchmarks.streaming.goodput_worker`). `streaming` has the settings that `degan doctor` recommends for
these links. The systems take turns, one for each seed. The loss is that of the undisturbed workers' mean model when the
time is over.

    goodput = steps that enter the model / steps that the same machines would take alone

The clock starts after a warm-up. A machine counts while it is up and does not hang, and a joiner from the launch of its
process. A step that is sent in parts counts by the parts that left before its worker died or took another's state.
The steps of a void round do not count.

    --faults: at 20% of the time a fast host dies, at 40% a new one joins, from 60% to 80% a worker's training hangs

torchft and hivemind have virtual environments of their own: build/torchft and build/hivemind, or where `--torchft` and
`--hivemind` name their Pythons. A system without one is left out, which is said.
"""

import argparse
import contextlib
import dataclasses
import itertools
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks import ROOT
from benchmarks.streaming import goodput_worker
from benchmarks.streaming.goodput_worker import OUTER, START_S, Seat, write_atomically
from benchmarks.streaming.quality import text
from benchmarks.streaming.quality.study import SEEDS
from benchmarks.support import processes
from benchmarks.support.namespaces import DEVICE, Namespaces, namespaces
from benchmarks.support.processes import number
from benchmarks.support.table import finish, show
from degan.planning.links import recommend
from degan.settings.loading import STREAM_LEASE_S
from degan.storage.runs.lines import read_lines
from peers.doctor.link import Link

# By host; the last one joins. A round trip is twice the sum of two hosts' delays.
STEPS_S = 0.1, 0.1, 0.2, 0.3, 0.1
DELAYS_MS = 10, 10, 25, 50, 25
# No fault hits host 0, which has the other systems' coordinator.
PLANNED, KILLED, HUNG, JOINER = 4, 1, 2, 4
WEIGHTS, MBIT, WARM_UP_S = 2_000_000, 100.0, 6.0
BAR, BAR_WITH_FAULTS = 0.95, 0.9

Event = dict[str, Any]


class System(NamedTuple):
    """A row of the table. It sends one of `parts` after each pass. `mode` is degan's."""

    library: str
    pass_s: float = 12.0
    parts: int = 1
    has_equal_steps: bool = False
    mode: dict[str, Any] | None = None

    @property
    def is_recommended(self) -> bool:
        return self.mode is not None and self.parts > 1


def systems(weights: int = WEIGHTS, mbit: float = MBIT) -> dict[str, System]:
    farthest = Link(2 * sum(sorted(DELAYS_MS[:PLANNED])[-2:]) / 1000, mbit * 1e6 / 8)
    advised = recommend([farthest], PLANNED, weights, min(STEPS_S), is_gan=False).mode
    blocking = {"name": "diloco", "route": "all_reduce", "codec": "float16", "weighting": "work"}
    blocking |= {"outer_lr": OUTER["lr"], "outer_momentum": OUTER["momentum"]}
    return {
        "streaming": System("degan", advised.pop("local_time_s"), advised["parts"], mode=advised),
        "torchft": System("torchft", pass_s=1.8, parts=4),
        "torchft_long_passes": System("torchft", pass_s=3.0, parts=4),
        "hivemind": System("hivemind"),
        "blocking": System("degan", mode=blocking),
        "blocking_equal_steps": System("degan", has_equal_steps=True, mode=blocking),
        "hivemind_delayed": System("hivemind_delayed"),
    }


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.streaming.goodput", description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--systems", nargs="+", choices=list(systems()), default=list(systems()))
    add("--seeds", nargs="+", type=processes.at_least(0), default=SEEDS)
    add("--faults", action="store_true", help="a kill, an unplanned join and a hang")
    add("--seconds", type=number(1), help="that are timed; by default 120, and 180 with faults")
    add("--weights", type=processes.at_least(2 * text.WEIGHTS), default=WEIGHTS, help="with the padding")
    add("--mbit", type=number(1), default=MBIT, help="the rate of each host's link")
    add("--pass-s", type=number(max(STEPS_S)), help="the length of a pass; by default each system's own")
    add("--results", type=Path, metavar="FILE", help="append each run to this file, and skip those that it has")
    add("--set", action="append", default=[], metavar="a.b=c", help="override a setting of degan")
    add("--keep", type=Path, metavar="FOLDER", help="a new folder for the logs and records")
    for name in ("torchft", "hivemind"):
        there = ROOT / "build" / name / "bin" / "python"
        add(f"--{name}", type=Path, metavar="PYTHON", default=there if there.exists() else None)
    options = parser.parse_args()

    if options.results and (options.results.is_dir() or not options.results.parent.is_dir()):
        parser.error(f"--results: expected a file in an existing folder, but got {options.results}")
    if options.keep and options.keep.exists():
        parser.error(f"--keep: {options.keep} exists; name a new folder")
    for name, python in (("torchft", options.torchft), ("hivemind", options.hivemind)):
        if python and not python.is_file():
            parser.error(f"--{name}: there is no file {python}")
    options.seconds = options.seconds or (180.0 if options.faults else 120.0)
    return options


# --- the count ------------------------------------------------------------------------------------


def entered_steps(record: Sequence[Event], begin_s: float, end_s: float) -> float:
    """How many of a worker's steps between two moments have entered the model."""
    counts, unsent = [], []
    for event in record:
        if "round" in event:
            unsent.append(event)
        elif "lost" in event:
            counts += [(step, min(1, (unsent[-1]["round"] - step["round"]) / event["lost"])) for step in unsent]
            unsent = []
    counts += [(step, 1) for step in unsent]
    return sum(share for step, share in counts if begin_s < step["s"] <= end_s)


def available_s(record: Sequence[Event], begin_s: float, end_s: float) -> float:
    """The time between two moments in which a worker does not hang."""
    hangs = [(event["s"], event["s"] + event["hangs_s"]) for event in record if "hangs_s" in event]
    return end_s - begin_s - sum(max(0, min(end_s, until) - max(begin_s, since)) for since, until in hangs)


def longest_pause_s(record: Sequence[Event], step_s: float, begin_s: float, end_s: float) -> float:
    ends = [begin_s, *(event["s"] for event in record if "round" in event and begin_s < event["s"] < end_s), end_s]
    return max(0.0, *(later - earlier - step_s for earlier, later in zip(ends, ends[1:], strict=False)))


def means(record: Sequence[Event], begin_s: float, end_s: float) -> int:
    """How often the first part of a worker's model has taken in others' steps."""
    news = [event["news"] for event in record if "round" in event and begin_s < event["s"] <= end_s]
    return sum(earlier != later for earlier, later in zip(news, news[1:], strict=False))


# --- a run ----------------------------------------------------------------------------------------


class Run:
    """The processes of one system. They end with `stack`."""

    def __init__(
        self,
        system: System,
        seed: int,
        options: argparse.Namespace,
        wire: Namespaces,
        folder: Path,
        stack: contextlib.ExitStack,
    ):
        self._system, self._options, self._wire, self._folder, self._stack = system, options, wire, folder, stack
        self._workers: dict[int, subprocess.Popen] = {}
        # A copy, so that the modules beside it cannot hide an installed package.
        self._script = shutil.copy(goodput_worker.__file__, folder / "train.py")

        blocks = text.Text().train
        for worker in range(wire.count):
            shard = KILLED if worker == JOINER else worker
            np.save(folder / f"shard{worker}.npy", blocks[shard::PLANNED])

        self.seat = Seat(
            library=system.library,
            worker=0,
            addresses=[wire.address(k) for k in range(wire.count)],
            steps_s=list(STEPS_S),
            planned=PLANNED,
            weights=options.weights,
            parts=system.parts,
            pass_s=system.pass_s,
            passes=math.ceil((2 * WARM_UP_S + options.seconds) / system.pass_s),
            has_equal_steps=system.has_equal_steps,
            timeout_s=STREAM_LEASE_S,
            seed=seed,
            folder=str(folder),
        )

        self._servers: list[processes.Server] = []
        if system.mode is not None:
            places = [(folder / f"redis{k}", wire.address(k), wire.prefix(k)) for k in range(wire.count)]
            self._servers = [stack.enter_context(processes.redis_server(*place)) for place in places]
            self._write_experiment(system.mode)

    def _write_experiment(self, mode: dict[str, Any]) -> None:
        # A run that takes newcomers needs a secret.
        key = self._folder / "run.key"
        key.touch(0o600)
        key.write_text(os.urandom(32).hex())

        settings = {
            "name": "goodput",
            "peers": [server.url for server in self._servers[:PLANNED]],
            "mode": mode,
            "bus": {"max_workers": len(STEPS_S), "begin_with": PLANNED, "lease_s": self.seat.timeout_s},
            "security": {"folder": str(self._folder)},
            "run": {"steps": self.seat.passes},
        }
        (self._folder / "experiment.yaml").write_text(json.dumps(settings), encoding="utf-8")

    def _command(self, worker: int) -> list[Any]:
        if self._system.mode is None:
            return [os.path.abspath(python_of(self._system, self._options)), self._script]

        who = [worker] if worker < PLANNED else ["--join", self._servers[0].url, "--redis", self._servers[worker].url]
        places = ["--config", self._folder / "experiment.yaml", "--out", self._folder / f"host{worker}"]
        overrides = [word for setting in self._options.set for word in ("--set", setting)]
        return [sys.executable, "-m", "degan.worker", *who, *places, *overrides, "--script", self._script]

    def start(self, worker: int) -> None:
        seat = json.dumps(dataclasses.asdict(dataclasses.replace(self.seat, worker=worker)))
        words = ["env", f"GOODPUT_SEAT={seat}", f"GLOO_SOCKET_IFNAME={DEVICE}", *map(str, self._command(worker))]
        child = processes.running([*self._wire.prefix(worker), *words], self._log(worker))
        self._workers[worker] = self._stack.enter_context(child)
        # hivemind starts further processes.
        self._stack.callback(_kill_group, self._workers[worker].pid)

    def kill(self, worker: int) -> None:
        """Kill all processes of a host."""
        _kill_group(self._workers.pop(worker).pid)
        if self._servers:
            _kill_group(self._servers[worker].pid)

    def hang(self, worker: int, seconds: float) -> None:
        write_atomically(self._folder / f"hang{worker}", str(seconds))

    def set_clock(self, begin_s: float, end_s: float) -> None:
        write_atomically(self._folder / "clock", json.dumps([begin_s, end_s]))

    def loss(self, workers: Sequence[int]) -> float:
        """The held-out loss of these workers' mean model, weighted by their steps in a pass."""
        files = [self._folder / f"weights{worker}" for worker in workers]
        self.wait(lambda: all(file.exists() for file in files), "the final weights")
        steps = [dataclasses.replace(self.seat, worker=worker).pass_steps for worker in workers]
        return text.Text().loss(np.average([json.loads(file.read_text()) for file in files], axis=0, weights=steps))

    def record(self, worker: int) -> list[Event]:
        file = self._folder / f"record{worker}"
        return read_lines(file) if file.exists() else []

    def void_rounds(self) -> int:
        """As degan's worker 0 has counted them; the other systems do not say."""
        return read_lines(self._folder / "host0/w0/stats.jsonl")[-1]["void_rounds"] if self._system.mode else 0

    def wait(self, is_over: Callable[[], object], what: str, timeout_s: float = START_S) -> None:
        """Ends the benchmark if a worker fails."""
        deadline = time.monotonic() + timeout_s
        while not is_over():
            for worker, child in self._workers.items():
                if child.poll():
                    processes.check(child, f"worker {worker} of {self._system.library}", self._log(worker))
            if time.monotonic() > deadline:
                sys.exit(f"waited {timeout_s:g} s for {what}:\n{self._log(0).read_text(errors='replace')[-3000:]}")
            time.sleep(processes.POLL_S)

    def wait_until(self, moment_s: float) -> float:
        """Returns the time."""
        self.wait(lambda: time.monotonic() >= moment_s, "the clock", math.inf)
        return time.monotonic()

    def ends_equal(self) -> bool:
        """Wait for the end. Returns whether all survivors have bitwise the same weights."""
        self.wait(lambda: all(child.poll() == 0 for child in self._workers.values()), "the end of the run")
        digests = {self.record(worker)[-1].get("digest") for worker in self._workers}
        return len(digests) == 1 and None not in digests

    def _log(self, worker: int) -> Path:
        return self._folder / f"worker{worker}.log"


def _kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def python_of(system: System, options: argparse.Namespace) -> Path | None:
    pythons = {"degan": Path(sys.executable), "torchft": options.torchft}
    return pythons.get(system.library, options.hivemind)


def measure(run: Run, system: System, options: argparse.Namespace) -> dict[str, Any]:
    """One row of the table."""
    planned = range(PLANNED)
    for worker in planned:
        run.start(worker)
    run.wait(lambda: all(map(run.record, planned)), "the first steps")
    begin_s = run.wait_until(time.monotonic() + WARM_UP_S)
    end_s, fifth_s = begin_s + options.seconds, options.seconds / 5
    run.set_clock(begin_s, end_s)

    up_s = dict.fromkeys(planned, (begin_s, end_s))
    if options.faults:
        up_s[KILLED] = begin_s, run.wait_until(begin_s + fifth_s)
        run.kill(KILLED)
        up_s[JOINER] = run.wait_until(begin_s + 2 * fifth_s), end_s
        run.start(JOINER)
        run.wait_until(begin_s + 3 * fifth_s)
        run.hang(HUNG, fifth_s)
    run.wait_until(end_s)
    healthy = [worker for worker in planned if not options.faults or worker not in (KILLED, HUNG)]
    loss = run.loss(healthy)
    is_equal = run.ends_equal() if system.is_recommended else None

    records = {worker: run.record(worker) for worker in up_s}
    if options.faults:
        records[KILLED].append({"lost": run.seat.parts})
    entered = sum(entered_steps(records[worker], begin_s, end_s) for worker in up_s)
    entered *= 1 - run.void_rounds() * run.seat.pass_s / options.seconds
    possible = sum(available_s(records[worker], *up_s[worker]) / STEPS_S[worker] for worker in up_s)
    row = {
        "goodput": entered / possible,
        "loss": loss,
        "longest pause, s": max(longest_pause_s(records[k], STEPS_S[k], begin_s, end_s) for k in healthy),
        "means": means(records[0], begin_s, end_s),
        "steps": [round(entered_steps(records[worker], begin_s, end_s)) for worker in up_s],
    }
    return row if is_equal is None else row | {"ends equal": is_equal}


def take_turn(name: str, system: System, seed: int, options: argparse.Namespace, wire: Namespaces) -> dict[str, Any]:
    """The stored row of this run; a missing one is measured and stored."""
    key = {"system": name, "seed": seed, "pass_s": system.pass_s}
    conditions = {option: vars(options)[option] for option in ("faults", "seconds", "weights", "mbit", "set")}
    conditions["mode"] = system.mode
    if options.results and options.results.exists():
        for stored in read_lines(options.results):
            if stored.pop("conditions", None) == conditions and key.items() <= stored.items():
                return stored

    with processes.new_folder() as folder, contextlib.ExitStack() as stack:
        if options.keep:
            unwanted = shutil.ignore_patterns("checkpoints", "run.key")
            stack.callback(shutil.copytree, folder, options.keep / f"{name}-{seed}", symlinks=True, ignore=unwanted)
        row = key | measure(Run(system, seed, options, wire, folder, stack), system, options)
    if options.results:
        with options.results.open("a", encoding="utf-8") as file:
            print(json.dumps(row | {"conditions": conditions}), file=file)
    return row


def main() -> int:
    options = parse()
    processes.end_tidily()

    rows, bars = [], []
    with namespaces(len(STEPS_S), is_distant=True) as wire:
        for host, delay_ms in enumerate(DELAYS_MS):
            wire.change(host, mbit=options.mbit, delay_ms=delay_ms)
        for seed, name in itertools.product(options.seeds, options.systems):
            system = systems(options.weights, options.mbit)[name]
            if python_of(system, options) is None:
                print(f"{name} is left out: it has no virtual environment; see --help")
                continue

            row = take_turn(name, system._replace(pass_s=options.pass_s or system.pass_s), seed, options, wire)
            print(row, flush=True)
            rows.append(row)
            if system.is_recommended:
                bar = BAR_WITH_FAULTS if options.faults else BAR
                bars.append((f"seed {seed}: ends equal", float(row["ends equal"]), 1.0, row["ends equal"]))
                bars.append((f"seed {seed}: goodput", round(row["goodput"], 3), bar, row["goodput"] >= bar))

    show(f"{options.seconds:g} s {'with' if options.faults else 'without'} faults, {options.weights:,} weights", rows)
    chosen = {name: str(value) if isinstance(value, Path) else value for name, value in vars(options).items()}
    return finish("streaming.goodput", bars, {"options": chosen, "rows": rows})


if __name__ == "__main__":
    sys.exit(main())
