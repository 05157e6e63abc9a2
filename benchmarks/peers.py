"""degan against the systems that a person would take instead, each in processes of its own, in turns.

    python benchmarks/peers.py [--flower PYTHON] [--hivemind PYTHON] [--data ROOT] [--only rounds|averages|pair ...]

* rounds: federated rounds in which nobody trains, four workers, against Flower over gRPC;
* averages: the mean of a vector among two and four peers, against hivemind's DecentralizedAverager;
* pair: a GAN on two workers, against torch's DistributedDataParallel over Gloo: images a second, and the distance of
  the samples after the same steps.

A gossip round against decentralizepy's way is in `gossip.py`. Flower and hivemind need versions of numpy and protobuf
that do not fit degan's, so they have virtual environments of their own: build/flower and build/hivemind, or where
`--flower` and `--hivemind` name their Pythons. A system without one is left out, and degan runs alone.

A figure is the median over the rounds of a run and then over the turns; a ratio is the median of the turns' ratios.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))


import config
from benchmarks import processes, rounds
from benchmarks.large_model.team import team
from benchmarks.table import finish, show
from tests.support.servers import free_port

HERE = Path(__file__).resolve().parent
SMALL, LARGE = 186_290, 4_240_320
# Of a rival's time, and of DistributedDataParallel's images a second.
MOST, LEAST_IMAGES = 0.9, 1.2
WARM = 3
DEADLINE_S = 600.0
PAIR = ("model.name=dcgan", "model.width=16", "peers=2", "run.evaluate_every=0", "run.snapshot_every=0")
# The rule that sends least, the usual one of parameters, and the same synchronous training as the rival's.
WAYS = {
    "gradients rank8": ("exchange=gradients", "own=delayed", "parts=1", "slack=0", "codec=rank8"),
    "parameters int8": ("exchange=parameters", "parts=5", "slack=2", "codec=int8"),
    "gradients raw": ("exchange=gradients", "own=immediate", "parts=1", "slack=0", "codec=raw"),
}
# Workers that exchange nothing have the most images a second that the machine allows. Where that is too little for
# `LEAST_IMAGES`, this share of it is the bar.
ALONE, MIN_SHARE = "no exchange", 0.95


def parser() -> argparse.ArgumentParser:
    found = argparse.ArgumentParser(prog="python benchmarks/peers.py", description=__doc__.splitlines()[0])
    for name, what in (("flower", "flwr 1.42"), ("hivemind", "hivemind")):
        there = HERE.parent / "build" / name / "bin" / "python"
        usual = there if there.exists() else None
        found.add_argument(f"--{name}", type=Path, metavar="PYTHON", default=usual, help=f"a Python with {what}")
    found.add_argument("--data", metavar="ROOT", default=os.environ.get("DEGAN_TEST_DATA"), help="with MNIST/raw")
    found.add_argument("--only", nargs="+", choices=("rounds", "averages", "pair"), help="only these comparisons")
    found.add_argument("--turns", type=int, default=3)
    found.add_argument("--rounds", type=int, default=40, help="of a run; a quarter of them with the large vector")
    found.add_argument("--steps", type=int, default=1000, help="of the GAN")
    found.add_argument("--set", action="append", default=[], metavar="a.b=c", help="override a setting of the GAN")
    found.add_argument("--size", type=int, nargs=2, metavar=("WORKERS", "VALUES"), help="of rounds and averages")
    return found


# --- processes ------------------------------------------------------------------------------------


def run_all(commands: Sequence[Sequence[str]], out: Path, log: Path) -> object:
    """Run the processes together until all have ended; returns what one of them wrote into `out`."""
    environment = {**os.environ, "OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}
    with contextlib.ExitStack() as stack:
        output, deadline = stack.enter_context(log.open("wb")), time.monotonic() + DEADLINE_S
        children = []
        for command in commands:
            words = list(map(str, command))
            child = subprocess.Popen(words, stdout=output, stderr=output, env=environment, start_new_session=True)
            stack.callback(child.wait, 10)
            stack.callback(end_all_of, child.pid)
            children.append(child)
        for child in children:
            if child.wait(max(1.0, deadline - time.monotonic())):
                sys.exit(f"{' '.join(map(str, child.args))} ended with {child.returncode}:\n{log.read_text()[-2000:]}")
        return json.loads(out.read_text())


def end_all_of(pid: int) -> None:
    """End a process and all that it has started."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def in_folder(job: Callable[[Path], object]) -> object:
    with processes.new_folder() as folder:
        return job(folder)


def median_s(took_s: Sequence[float]) -> float:
    return statistics.median(took_s[WARM:])


# --- the systems ----------------------------------------------------------------------------------


def flower_s(python: Path, workers: int, values: int, count: int) -> float:
    """The median time of a round of Flower, in seconds."""

    def run(folder: Path) -> object:
        program, port, out = HERE / "with_flower.py", free_port(), folder / "out"
        server = [python, program, port, "server", workers, WARM + count, values, out]
        return run_all([server, *[[python, program, port, "client"]] * workers], out, folder / "log")

    return median_s(in_folder(run))


def federated_s(workers: int, values: int, count: int) -> float:
    """The median time of a federated round of degan, in seconds."""
    words = ["--workers", str(workers), "--values", str(values), "--rounds", str(count)]
    return rounds.round_s(rounds.parser().parse_args(words))


def average_s(workers: int, values: int, count: int, system: str = "direct", python: Path | None = None) -> float:
    """The median time of a mean by `peers.averaging`, or by another system in its Python, in seconds."""
    with processes.new_folder() as folder, contextlib.ExitStack() as stack:
        servers = [] if python else [processes.redis_server(folder / f"redis{k}", near=True) for k in range(workers)]
        urls = [stack.enter_context(server).url for server in servers]
        group = stack.enter_context(team(system, workers, values, folder, urls, python=python or sys.executable))
        return median_s([group.round_s() for _ in range(WARM + count)])


def trained(way: str, mode: Sequence[str], data: str, steps: int, overrides: Sequence[str]) -> dict[str, float]:
    """The figures of a GAN that two workers have trained."""

    def run(folder: Path) -> object:
        with contextlib.ExitStack() as stack:
            urls = [stack.enter_context(processes.redis_server(folder / f"redis{k}", near=True)).url for k in range(2)]
            words = [*PAIR, f"data.root={data}", f"run.steps={steps}", *(f"mode.{word}" for word in mode), *overrides]
            settings, outs = folder / "settings.yaml", [folder / f"out{k}" for k in range(2)]
            settings.write_text(
                config.dump(config.load("mnist-degan-parameters", [*words, f"peers={json.dumps(urls)}"]))
            )
            address = f"tcp://127.0.0.1:{free_port()}"
            commands = [
                [sys.executable, HERE / "with_pair.py", way, settings, number, steps, address, out]
                for number, out in enumerate(outs)
            ]
            run_all(commands, outs[0], folder / "log")
            return [json.loads(out.read_text()) for out in outs]

    first, second = in_folder(run)
    return first | {"images_per_s": first["images_per_s"] + second["images_per_s"]}


# --- comparisons ----------------------------------------------------------------------------------


def against(
    what: str, turns: int, cases: Sequence[tuple[int, int, int]], ours: Callable, theirs: Callable | None
) -> list[dict[str, object]]:
    """Rows of milliseconds a round for each number of workers, of values and of rounds."""
    rows: list[dict[str, object]] = []
    for workers, values, count in cases:
        if theirs is None:
            mine = 1e3 * statistics.median(ours(workers, values, count) for _ in range(turns))
            rows.append({"against": what, "workers": workers, "values": values, "degan, ms": mine})
            continue

        pairs = []
        for turn in range(turns):
            order = (ours, theirs) if turn % 2 else (theirs, ours)
            found = {system: system(workers, values, count) for system in order}
            pairs.append((found[ours], found[theirs]))
        mine, other = (1e3 * statistics.median(times) for times in zip(*pairs, strict=True))
        ratio = statistics.median(a / b for a, b in pairs)
        row = {"against": what, "workers": workers, "values": values, "degan, ms": mine, "the other, ms": other}
        rows.append({**row, "ratio": ratio})
        print(f"{what}, {workers} workers, {values:,} values: {ratio:.2f}", flush=True)
    return rows


def pairs(data: str, turns: int, steps: int, overrides: Sequence[str]) -> list[dict[str, object]]:
    """Rows of images a second and distances: DistributedDataParallel, no exchange, and degan's ways."""
    names = ("DistributedDataParallel", ALONE, *WAYS)
    modes = WAYS | {ALONE: ("name=local",)}
    found: dict[str, list[dict[str, float]]] = {name: [] for name in names}
    for turn in range(turns):
        for name in names if turn % 2 else reversed(names):
            way = "degan" if name in modes else "ddp"
            found[name].append(trained(way, modes.get(name, ()), data, steps, overrides))
            print(f"{name}: {found[name][-1]}", flush=True)
    rows = []
    for name in names:
        speeds = [run["images_per_s"] for run in found[name]]
        theirs = [run["images_per_s"] for run in found[names[0]]]
        distances = [value for run in found[name] for key, value in run.items() if key.startswith("fid")]
        ratio = statistics.median(a / b for a, b in zip(speeds, theirs, strict=True))
        row = {"two workers": name, "images a second": statistics.median(speeds), "ratio": ratio}
        rows.append({**row, "distance": statistics.median(distances)})
    return rows


def main() -> int:
    words = parser().parse_args()
    processes.end_tidily()
    chosen, turns, bars = words.only or ("rounds", "averages", "pair"), words.turns, []
    few = max(WARM + 1, words.rounds // 4)
    rows: list[dict[str, object]] = []
    given = [(*words.size, words.rounds)] if words.size else []
    if "rounds" in chosen:
        cases = given or ((4, SMALL, words.rounds), (4, LARGE, few))
        flower = functools.partial(flower_s, words.flower) if words.flower else None
        rows += against("Flower", turns, cases, federated_s, flower)
    if "averages" in chosen:
        cases = given or ((2, LARGE, few), (4, LARGE, few))
        hivemind = functools.partial(average_s, system="hivemind", python=words.hivemind) if words.hivemind else None
        rows += against("hivemind", turns, cases, average_s, hivemind)
    if rows:
        show("Time of a round without training", rows)
        for row in (row for row in rows if "ratio" in row):
            label = f"time of {row['against']}, {row['workers']} workers, {row['values']:,} values"
            bars.append((label, round(row["ratio"], 3), MOST, row["ratio"] <= MOST))
    for name in ("flower", "hivemind"):
        if not getattr(words, name):
            print(f"{name} is left out: no build/{name}, and no --{name} PYTHON")
    trainings: list[dict[str, object]] = []
    if "pair" in chosen and words.data:
        trainings = pairs(words.data, turns, words.steps, words.set)
        show(f"A DCGAN on MNIST, {words.steps:,} steps", trainings)
        _, alone, *ours = trainings
        best, least = max(ours, key=lambda row: row["ratio"]), min(LEAST_IMAGES, MIN_SHARE * alone["ratio"])
        label = f"images a second of DistributedDataParallel: {best['two workers']}"
        bars.append((label, round(best["ratio"], 3), round(least, 3), best["ratio"] >= least))
    elif "pair" in chosen:
        print("the GAN is left out: no --data ROOT")
    return finish("peers", bars, {"rounds": rows, "pair": trainings})


if __name__ == "__main__":
    sys.exit(main())
