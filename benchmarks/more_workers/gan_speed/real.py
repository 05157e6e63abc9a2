"""Real processes, which check the simulation. Each has a network namespace with the home link, so they need root."""

import contextlib
import functools
import json
import os
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

import degan.settings
from benchmarks.more_workers.gan_speed import runs, sleeping_gan, timeline
from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.reference import fixed_settings
from benchmarks.support import processes
from benchmarks.support.namespaces import Namespaces, namespaces
from degan.models.conditional import run_in_batches
from degan.planning import links
from degan.planning.inputs import Machine
from degan.planning.plan import plan
from degan.planning.stopwatch import Stopwatch
from degan.settings import Experiment, recipes, yaml_text
from degan.settings.dotted import Values, with_values
from peers import timesheet

Row = dict[str, Any]

ONLY_TRAINING: Values = {"run.evaluate_every": 0, "run.snapshot_every": 0, "connect_timeout_s": 300}
# The seconds of each worker's step. A CPU's is the recipe's on one core, and a GPU's is assumed.
MACHINES = {"equal": (0.11,) * 4, "unequal": (0.11, 0.11, 0.22, 0.33), "fast": (0.02,) * 4}
GENERATOR_VALUES = 386_000
SAMPLED_AT_ONCE = 64
GLOO_PORT = 29500
TIMEOUT_S = 3600


@contextlib.contextmanager
def _hosts(count: int) -> Iterator[tuple[Path, Namespaces]]:
    with processes.new_folder() as folder, namespaces(count, is_distant=True) as wire:
        wire.shape(8 * timeline.HOME.bytes_s / 1e6)
        wire.spread(1000 * timeline.HOME.round_trip_s)
        yield folder, wire


def _run(commands: Sequence[Sequence[str]], folder: Path) -> str:
    """Run the commands side by side; returns the first one's output."""
    logs = [folder / f"log{number}.txt" for number in range(len(commands))]
    with contextlib.ExitStack() as stack:
        children = [stack.enter_context(processes.running(*one)) for one in zip(commands, logs, strict=True)]
        for child, log in zip(children, logs, strict=True):
            if child.wait(TIMEOUT_S):
                raise SystemExit(f"a process has failed:\n{log.read_text()[-3000:]}")
    return logs[0].read_text()


@contextlib.contextmanager
def _trained(settings: Experiment, wrappers: Sequence[Sequence[str]], *options: str) -> Iterator[tuple[Path, float]]:
    """Yield the run folder and the wall time. Each worker and its Redis run under one of `wrappers`."""
    with _hosts(len(wrappers)) as (folder, wire), contextlib.ExitStack() as stack:
        prefixes = [[*wire.prefix(n), *wrapper] for n, wrapper in enumerate(wrappers)]
        servers = [processes.redis_server(folder / f"redis{n}", wire.address(n), one) for n, one in enumerate(prefixes)]
        urls = [stack.enter_context(server).url for server in servers]
        file = folder / "experiment.yaml"
        file.write_text(degan.settings.dump(degan.settings.changed(settings, peers=urls)))

        began_s = time.monotonic()
        commands = processes.worker_commands(file, folder / "run", len(urls), prefixes)
        _run([[*command, *options] for command in commands], folder)
        yield folder / "run", time.monotonic() - began_s


def _stats(run: Path, worker: int) -> list[Row]:
    return [json.loads(line) for line in (run / f"w{worker}" / "stats.jsonl").read_text().splitlines()]


def _on_cores(*cores: int) -> list[str]:
    threads = [f"{name}_NUM_THREADS={len(cores)}" for name in ("OMP", "MKL")]
    return ["taskset", "--cpu-list", ",".join(map(str, cores)), "env", *threads]


def wall_time(data: Path, seed: int, minutes: float, judge: Judge, out: Path) -> Iterator[Row]:
    """Two workers with a core each, against one worker on one core and on both. Each has the plan for its cores."""
    first, second = sorted(os.sched_getaffinity(0))[:2]
    teams = {"2x1": [[first], [second]], "1x2": [[first, second]], "1x1": [[first]]}
    for name, cores in teams.items():
        options = runs.options_of(data, len(cores), minutes)
        found, train = runs.inspected(options)
        machine = Machine(sum(map(len, cores)), Stopwatch(train, found, torch.device("cpu")), (timeline.HOME,))
        values = ONLY_TRAINING | {"seed": seed, "run.minutes": minutes, "recipe_frechet": False}
        settings = degan.settings.build(with_values(plan(options, found, machine).blocks, values))

        with _trained(settings, [_on_cores(*own) for own in cores]) as (run, wall_s):
            row = {"workers x cores": name, "seed": seed, "steps": _stats(run, 0)[-1]["step"], "wall_s": round(wall_s)}
            sample = functools.partial(run_in_batches, degan.load(run).requires_grad_(False), size=SAMPLED_AT_ONCE)
            metrics = runs.metrics_of(judge.measure(sample, out / f"{data.name}-{name}-{seed}.png"))
            yield row | metrics | {"plan": runs.choices_of(settings)}


def useful_steps(minutes: float, machines: Sequence[str]) -> Iterator[Row]:
    """The share of their possible steps that four workers take, with an exchange in every step and with the plan's.

    The clock ends each run, as in a file of `degan new`.
    """
    recipe = ONLY_TRAINING | recipes.EXCHANGES["update_parts"] | {"run.minutes": minutes}
    for name in machines:
        steps_s = MACHINES[name]
        planned = links.for_recipe(_sleeping(recipe).mode, [timeline.HOME], GENERATOR_VALUES, steps_s).mode
        for changes in [{}, planned] if planned["local_time_s"] else [{}]:
            values = recipe | {f"mode.{key}": value for key, value in changes.items()}
            wrappers = [["env", f"STEP_S={step_s}"] for step_s in steps_s]
            with _trained(_sleeping(values), wrappers, "--code", sleeping_gan.__file__) as (run, _):
                taken, possible = np.sum([_steps_per_s(_stats(run, worker)) for worker in range(len(steps_s))], axis=0)
            yield {"machines": name, "settings": changes, "share": round(taken / possible, 3)}


def _sleeping(values: Values) -> Experiment:
    blocks = {"name": "sleeping", "peers": 4, "mode": {"name": "partial_exchange"}, "data": {"batch_size": 4}}
    with processes.new_folder() as folder:
        (folder / "experiment.yaml").write_text(yaml_text.dump(with_values(blocks, values)))
        return degan.settings.load(folder / "experiment.yaml", code=sleeping_gan.__file__)


def _steps_per_s(records: list[Row]) -> tuple[float, float]:
    """A worker's useful steps in a second of the whole run, and its steps in a second of training."""
    steps = sum(record.get("local_steps", 0) for record in records) or records[-1]["step"]
    useful_s, void_s = (
        sum(one["spent_s"].get(key, 0) for one in records) for key in (timesheet.TRAINING, timesheet.VOID)
    )
    possible = steps / (useful_s + void_s)
    return possible * useful_s / sum(sum(record["spent_s"].values()) for record in records), possible


def ddp(data: Path, steps: int) -> Iterator[Row]:
    """The seconds that PyTorch's all-reduce adds to a step, and those of `timeline`."""
    for ranks in (2, 4):
        for hook in ("fp16", "PowerSGD"):
            with _hosts(ranks) as (folder, wire):
                file = folder / "experiment.yaml"
                file.write_text(degan.settings.dump(fixed_settings(data, {"peers": ranks})))
                program = [sys.executable, "-m", f"{__package__}.ddp", str(file)]
                url = f"tcp://{wire.address(0)}:{GLOO_PORT}"
                commands = [[*wire.prefix(n), *program, str(n), url, hook, str(steps)] for n in range(ranks)]
                # The libraries also write to the log, even at the exit.
                (result,) = (line for line in _run(commands, folder).splitlines() if line.startswith("{"))
                found = json.loads(result)
            clock = timeline.DdpClock(timeline.HOME)
            clock.advance(np.zeros(ranks), 2 * found["values"])
            real_s = found["with_s"] - found["without_s"]
            yield {"ranks": ranks, "hook": hook, "real_s": round(real_s, 2), "simulated_s": round(clock.now_s, 2)}
