"""The contestants, and one simulated race of them on a set of images, with the files of `degan new`.

The machine's speed varies, so the contestants of a race take turns, a few steps at a time. Each has a fixed number of
steps, over which its learning rates decay; so its weights are reproducible, and its time is measured.
A lone worker takes a step in each turn, too. Its time scales all others to one kind of core, because the link weighs
more on a faster one, and races from different machines share a plot.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

import degan.settings
from benchmarks.more_workers.gan_speed import timeline
from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.team import Team
from degan.planning import links
from degan.planning.inputs import Options
from degan.planning.survey import survey
from degan.settings import Experiment
from degan.settings.dotted import Blocks, Values, with_values
from degan.training import schedule

PIXELS, MINUTES, WORKERS, STEPS, TURNS = 64, 2, 4, 350, 60
# The lone worker's step after its warm start, on the core for which all times are given.
REFERENCE_STEP_S = 0.115


class Contestant(NamedTuple):
    """One way to train.

    Attributes:
        values: changes to the file of `degan new`.
        points: the number of evenly spaced measurements.
        batches: with passes by the clock, the mean number of each worker's batches in a pass.
        speeds: of the workers' machines.
    """

    values: Values
    steps: int
    points: int = 1
    batches: tuple[float, ...] = ()
    speeds: tuple[float, ...] = (1,)


def rates(generator: float, discriminator: float) -> Values:
    return {"optimiser.generator_lr": generator, "optimiser.discriminator_lr": discriminator}


def in_passes(steps: float, speeds: tuple[float, ...] = (1,) * WORKERS) -> Contestant:
    """The plan's passes by the clock, in which the fastest worker takes so many steps."""
    values = {"mode.parts": links.PASS_PARTS, "mode.slack": links.PASS_SLACK, "mode.local_time_s": 1}
    return Contestant(values, round(STEPS / steps), 1, tuple(steps * speed for speed in speeds), speeds)


# What PyTorch's DDP computes with its fp16 hook on the generator alone.
DDP: Values = {"mode.exchange": "gradients", "mode.own": "delayed", "mode.parts": 1, "mode.slack": 0}
DDP |= {"mode.codec": "float16", "optimiser.algorithm": "soap"}
ALONE_WITH_ADAM: Values = {"peers": 1, "optimiser.algorithm": "adam"} | rates(0.0008, 0.0011)
UNEQUAL = 1, 1, 1 / 2, 1 / 3
SLIGHTLY_UNEQUAL = 1, 1, 0.95, 0.85
TWO_CLASSES: Values = {"data.split": {"kind": "classes", "groups": [[0, 1], [2, 3], [4, 5], [6, 7]]}}
# Where other settings than the recipe's were better for one worker, by the name of the images' folder.
TUNED_ALONE: dict[str, Values] = {"brain-scans": rates(0.0006, 0.0011)}
RACE = {
    "alone": Contestant({"peers": 1}, 3 * STEPS, 3),
    "four": Contestant({}, STEPS, 2),
    "ddp_near": Contestant(DDP | rates(0.0018, 0.0018), STEPS),
    "ddp_home": Contestant(DDP | rates(0.0025, 0.0022) | {"data.batch_size": 16, "regularisation.warm_start": 15}, 76),
}
VARIANTS = {
    "adam": Contestant({"recipe_exchange": "gradient_parts"}, 390),
    "alone_short": Contestant({"peers": 1}, STEPS),
    **{name: Contestant(ALONE_WITH_ADAM | {"model.lean": name == "lean"}, 500) for name in ("lean", "plain")},
    "four_longer": Contestant({}, 3 * STEPS // 2),
    "two": Contestant({"peers": 2}, STEPS),
    "eight": Contestant({"peers": 8}, STEPS),
    "two_classes": Contestant(TWO_CLASSES, STEPS),
    "unequal_waiting": Contestant({}, STEPS // 3, speeds=UNEQUAL),
    "unequal": in_passes(links.PASS_MARGIN / min(UNEQUAL), UNEQUAL),
    # For as long as these machines need for the steps of `four`.
    "slightly_unequal": in_passes(links.PASS_MARGIN / min(SLIGHTLY_UNEQUAL), SLIGHTLY_UNEQUAL)._replace(
        steps=round(STEPS / links.PASS_MARGIN)
    ),
    **{f"passes_of_{steps}": in_passes(steps) for steps in (10, 25)},
}
CONTESTANTS = RACE | VARIANTS


@functools.cache
def planned(data: Path) -> Blocks:
    """The blocks of `degan new --root DATA --kind photos --size 64 --workers 4 --minutes 2`."""
    source = {"name": "folder", "root": str(data)}
    options = Options(name="race", data=source, kind="photos", size=PIXELS, workers=WORKERS, minutes=MINUTES)
    # The stored races have version 3, whose rates follow the planned steps; these must not depend on this machine. For
    # few images the plan would share the discriminator, for which the contestants are not defined.
    pinned = {"recipe_version": 3, "recipe_steps": STEPS, "recipe_exchange": "update_parts"}
    return survey(options, has_data=True).blocks | pinned


def settings_of(data: Path, values: Values) -> Experiment:
    return degan.settings.build(with_values(planned(data), values))


def values_of(assignments: list[str]) -> Values:
    """The values of the options `--set`."""
    return {key: degan.settings.parse(value) for key, value in (one.split("=", 1) for one in assignments)}


def race(
    data: Path, seed: int, contestants: Mapping[str, Contestant], judge: Judge, out: Path
) -> Iterator[dict[str, Any]]:
    """Yield a row for each contestant. A point has its `seconds` on each link."""
    settings = {name: settings_of(data, one.values | {"seed": seed}) for name, one in contestants.items()}
    teams = {name: Team(settings[name], judge.train) for name in contestants}
    cpu_s: dict[str, list[list[float]]] = {name: [] for name in contestants}
    points: dict[str, list[dict[str, Any]]] = {name: [] for name in contestants}
    reference = Team(settings_of(data, {"peers": 1, "regularisation.warm_start": 0}), judge.train)
    reference_s: list[float] = []

    for turn in range(1, TURNS + 1):
        reference_s += reference.step(1.0)
        for name, (_, steps, count, means, speeds) in contestants.items():
            team = teams[name]
            while (done := team.steps) < steps * turn / TURNS:
                batches = [int((done + 1) * mean) - int(done * mean) for mean in means]
                cpu_s[name].append(team.step(schedule.share(settings[name].optimiser, done + 1, steps), batches))
            if turn % (TURNS // count) == 0:
                image = out / f"{data.name}-{name}-{seed}.png" if turn == TURNS else None
                scale = REFERENCE_STEP_S / np.mean(reference_s)
                seconds = _seconds(settings[name], scale * np.array(cpu_s[name]) / speeds, team.part_bytes)
                points[name].append({"step": team.steps, "seconds": seconds} | judge.measure(team.sample, image))

    for name, contestant in contestants.items():
        np.save(out / f"{data.name}-{name}-{seed}-cpu_s.npy", cpu_s[name])
        row = {"data": data.name, "seed": seed, "name": name, "values": contestant.values}
        yield row | {"part_bytes": teams[name].part_bytes, "points": points[name]}


def _seconds(settings: Experiment, cpu_s: np.ndarray, part_bytes: int) -> dict[str, float]:
    def on(link: timeline.Link) -> float:
        clock = timeline.clock_of(settings.workers, settings.mode.slack, link)
        for step_s in cpu_s:
            clock.advance(step_s, part_bytes)
        return round(clock.now_s, 1)

    return {"near": on(timeline.NEAR), "home": on(timeline.HOME)}
