"""`degan arena FILE`: algorithms against the baselines, on simulated workers."""

import argparse
import json
import math
import os
import shlex
import sys
from collections.abc import Callable

import degan.settings
from degan.errors import UsageError
from degan.features.arena import output, tables
from degan.features.arena.budget import Work, parse_bytes
from degan.features.arena.cells import AVERAGED, MEAN, MEASURES, OWN
from degan.features.arena.conditions import Conditions, parse_range, read_trace
from degan.features.arena.entries import Contestant, parse_entries, task_file
from degan.features.arena.standings import Standings
from degan.settings.loading import read_blocks
from degan.storage.runs import lock
from degan.utils import console
from degan.utils.option_checks import no_effect, values_of
from degan.utils.paths import expand, run_folder

CELLS = "cells"
# The options that are short for a `--set`, with its key.
SHORTCUTS = {"workers": "peers", "root": "data.root", "graph": "mode.graph.kind"}


def _bounded_number(kind: Callable[[str], float], low: float, high: float, expected: str) -> Callable[[str], float]:
    def read(text: str) -> float:
        try:
            if low <= kind(text) <= high:
                return kind(text)
        except ValueError:
            pass
        raise argparse.ArgumentTypeError(f"expected {expected}, not {text}")

    return read


def _parse_factors(text: str) -> list[float]:
    return sorted(set(map(_bounded_number(float, 1e-9, 1e9, "numbers above 0, as 0.3,1,3"), text.split(","))))


def parser() -> console.Parser:
    count = _bounded_number(int, 1, math.inf, "a whole number of at least 1")
    share = _bounded_number(float, 0, 1, "a share from 0 to 1")
    level = _bounded_number(float, -sys.float_info.max, sys.float_info.max, "a number")
    seconds = _bounded_number(float, sys.float_info.min, sys.float_info.max, "seconds above 0, without a unit")
    options = console.Parser(prog="degan arena", description="Compare algorithms on simulated workers.")
    add = options.add_argument
    add("algorithms", nargs="*", metavar="ALGORITHM", help="a file.py, a name, or name:a=1,b=2; default: the library")
    add("--task", default="digits", help="digits (default), digits-gan, mnist, photos, or an experiment file")
    add("--root", metavar="DIR", help="the folder with the data, as in data.root")
    add("--workers", metavar="N", type=count, help="number of workers; default: the task's")
    add("--steps", metavar="N", type=count, help="budget of batches per worker; default: the task's")
    add("--bytes", metavar="SIZE", help="budget of received bytes per worker, such as 500kB; default: no limit")
    add(
        "--time",
        metavar="SECONDS",
        type=seconds,
        default=math.inf,
        help="budget of simulated seconds; default: no limit",
    )
    add("--by", choices=list(MEASURES), help="the measure for tuning and ranking; default: averaged, or mean for a GAN")
    add("--graph", metavar="KIND", help="the graph, as in mode.graph.kind; default: the task's")
    add("--set", metavar="a.b=c", action="append", default=[], help="override a setting for all algorithms; repeatable")
    add("--seeds", metavar="N", type=count, default=3, help="number of seeds; default: 3")
    add(
        "--rates",
        metavar="a,b",
        type=_parse_factors,
        default="0.3,1,3",
        help="factors on the task's learning rate; default: 0.3,1,3",
    )
    add("--trials", metavar="N", type=count, help="tuning runs per algorithm; default: the number of rates, squared")
    add(
        "--target",
        metavar="VALUE",
        type=level,
        help="the metric to reach, such as 0.9; default: one that most runs reach",
    )
    add("--points", metavar="N", type=count, help="evaluations per run; default: 20, or 5 for a GAN")
    add("--speed", metavar="A[..B]", default="100", help="batches per second, or a range to draw from; default: 100")
    add("--bandwidth", metavar="A[..B]", default="100", help="Mbit/s; default: 100")
    add("--delay", metavar="A[..B]", default="10", help="milliseconds; default: 10")
    add("--deaths", metavar="SHARE", type=share, default=0.0, help="share of the workers that die; default: 0")
    add(
        "--away",
        metavar="SHARE",
        type=share,
        default=1.0,
        help="share of the run until dead workers return; default: never",
    )
    add("--trace", metavar="FILE", help="a table with the columns worker, time, speed, bandwidth, delay, up")
    add(
        "--at-once",
        metavar="K",
        type=count,
        default=os.cpu_count() or 1,
        help="number of parallel runs; default: one per core",
    )
    add("--out", metavar="DIR", help="the output folder, whose finished runs are reused; default: runs/arena-TASK")
    return options


def read_contest(arguments: argparse.Namespace) -> tuple[list[Contestant], Conditions, Work]:
    """Read the contestants, the simulated conditions and the budget from the arguments. Raises UsageError."""
    file = task_file(arguments.task)
    shortcuts = {key: vars(arguments)[name] for name, key in SHORTCUTS.items()}
    overrides = [f"{key}={json.dumps(value)}" for key, value in shortcuts.items() if value is not None] + arguments.set
    if read_blocks(file, is_start=False).get("recipe_minutes"):
        # The planned minutes are not those of the simulated clock.
        overrides = ["run.minutes=null", *overrides]
    contestants = parse_entries(arguments.algorithms, file, overrides)
    settings = contestants[0].settings
    for run in (contestant.settings.run for contestant in contestants):
        if setting := run.budget or ("" if run.target is None else "run.target"):
            raise UsageError(f"{setting}: the arena has budgets of its own; remove it, and give --steps or --time")
    conditions = _conditions(arguments, settings.workers)
    batches = arguments.steps or settings.run.steps * getattr(
        degan.settings.load(file, is_start=False).mode, "local_steps", 1
    )
    return (
        contestants,
        conditions,
        Work(batches, parse_bytes(arguments.bytes) if arguments.bytes else math.inf, arguments.time),
    )


@console.command("degan arena")
def main(argv: list[str]) -> int:
    arguments = parser().parse_args(argv)
    contestants, conditions, budget = read_contest(arguments)
    is_gan = contestants[0].settings.classifier is None
    trials = arguments.trials or len(arguments.rates) ** 2
    if is_gan and arguments.by == OWN:
        raise UsageError("--by own: a generator has no test data of its own; choose mean, worst or averaged")
    if trials < len(arguments.rates):
        raise UsageError(
            f"--trials {trials}: fewer than the {len(arguments.rates)} rates; raise it, or give fewer --rates"
        )
    _check_options(arguments, conditions, contestants)
    measure = arguments.by or (MEAN if is_gan else AVERAGED)
    folder = run_folder(arguments.out, f"arena-{contestants[0].settings.name.removeprefix('arena-')}")

    # Torch takes seconds to load; a mistyped option is reported before that.
    from degan.features.arena.contest import Contest, ContestPlan

    contest = Contest(contestants, conditions, budget, arguments.points, argv)
    if arguments.target is not None and not 0 <= arguments.target <= 1 and contest.is_metric_fraction():
        raise UsageError(f"--target {arguments.target:g}: an accuracy is a share; write 0.9 for 90 %")
    with lock.held(folder, _log):
        (folder / CELLS).mkdir(parents=True, exist_ok=True)
        try:
            rows = contest.run(
                folder / CELLS, ContestPlan(arguments.rates, trials, arguments.seeds, measure, arguments.at_once), _log
            )
        except KeyboardInterrupt:
            _log(f"stopped; the finished runs are in {folder}, and the same command resumes")
            raise
        standings = Standings(rows, measure, arguments.target)
        output.write(folder, standings, shlex.join(["degan", "arena", *argv]))
    _print_standings(standings)
    _log(f"{folder / output.PAGE}; beside it {output.CSV}, {output.LATEX} and {output.MARKDOWN}")
    return 0


def _check_options(arguments: argparse.Namespace, conditions: Conditions, contestants: list[Contestant]) -> None:
    for name, key in SHORTCUTS.items():
        value = vars(arguments)[name]
        values = values_of(arguments.set, key)
        if value is not None and values and values[-1] != str(value):
            raise no_effect(f"--{name}", f"--set {key} overrides it")
    if arguments.graph and not any("graph.kind" in contestant.given for contestant in contestants):
        raise no_effect("--graph", "none of these algorithms takes a graph")

    workers = contestants[0].settings.workers
    if conditions.deaths and not conditions.death_count(workers):
        raise no_effect("--deaths", "the only worker never dies", "raise --workers")
    for name in ("speed", "bandwidth", "delay"):
        traced = {change.worker for change in conditions.trace if change.time_s == 0 and name in change.values}
        if len(traced) == workers and vars(arguments)[name] != parser().get_default(name):
            raise no_effect(f"--{name}", f"--trace sets every worker's {name} from the start")


def _conditions(arguments: argparse.Namespace, workers: int) -> Conditions:
    if arguments.away < 1 and not arguments.deaths:
        raise UsageError("--away is the time until a dead worker returns; add --deaths")
    if arguments.deaths == 1:
        raise UsageError("--deaths 1 leaves no worker; give a share below 1, as 0.1")
    return Conditions(
        speed=parse_range("speed", arguments.speed),
        bandwidth=parse_range("bandwidth", arguments.bandwidth),
        delay=parse_range("delay", arguments.delay),
        deaths=arguments.deaths,
        away=arguments.away,
        trace=read_trace(expand(arguments.trace, "--trace"), workers) if arguments.trace else (),
    )


def _log(line: str) -> None:
    print(line, flush=True)


def _print_standings(standings: Standings) -> None:
    rows = tables.summary_table(standings)
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
    _log("\n".join(["", tables.caption(standings), "", *lines, "", *tables.sentences(standings)]))
