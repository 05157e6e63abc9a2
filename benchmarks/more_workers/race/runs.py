"""The contestants, and a simulated run of one, with the file that `degan new` plans for its machines.

A machine is one core. This one's speed varies, so a few steps of a lone worker scale all times to a reference core.
The simulated clock ends a run and decays its rates, as `run.minutes` does.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

import degan.settings
from benchmarks.more_workers.gan_speed import runs as short_runs
from benchmarks.more_workers.gan_speed import timeline
from benchmarks.more_workers.gan_speed.judge import Judge
from benchmarks.more_workers.gan_speed.runs import DDP, REFERENCE_STEP_S, rates
from benchmarks.more_workers.gan_speed.team import Team
from degan.data.base import Source
from degan.planning.inputs import Dataset, Machine, Options, StepCosts
from degan.planning.plan import plan
from degan.planning.stopwatch import Stopwatch
from degan.planning.survey import inspect_data
from degan.settings import Experiment
from degan.settings.dotted import Values, blocks_of, value_of, with_values
from degan.training import schedule

PIXELS = 64
# The changes to the short runs' file for the lone worker whose step takes `REFERENCE_STEP_S` on the reference core.
REFERENCE: Values = {"peers": 1, "regularisation.warm_start": 0}
# It takes ten steps, of which one computes eigenvectors, after so many steps of all workers together.
REFERENCE_STEPS, REFERENCE_EVERY = 10, 300
# The choices of the plan, which a row records.
CHOICES = "model.width", "data.batch_size", "recipe_exchange", "mode.parts", "mode.slack", "mode.local_time_s"
METRICS = "fd", "recall", "precision", "variety", "copies"


class Contestant(NamedTuple):
    """One way to train; `values` are changes to the file of `degan new`."""

    workers: int
    minutes: float
    link: timeline.Link = timeline.HOME
    values: Values = {}


# PyTorch's DDP holds only the generator, which halves its traffic.
LOCAL_DDP = DDP | {"recipe_exchange": "update_parts"}
CONTESTANTS = {
    "one": Contestant(1, 20),
    "two": Contestant(2, 10),
    "four": Contestant(4, 20 / 3),
    "eight": Contestant(8, 20 / 5),
    "ddp_near": Contestant(4, 20 / 3, timeline.NEAR, LOCAL_DDP | rates(0.0018, 0.0018)),
    "ddp_home": Contestant(4, 20, timeline.HOME, LOCAL_DDP | rates(0.0025, 0.0022) | {"data.batch_size": 16}),
}


class ReferenceCore(Stopwatch):
    """The plan's stopwatch, with the steps of the reference core."""

    def __init__(self, data: Path, train: Source, dataset: Dataset):
        super().__init__(train, dataset, torch.device("cpu"))
        self._factor = REFERENCE_STEP_S / super().step(short_runs.settings_of(data, REFERENCE), 1).batch_s

    def step(self, settings: Experiment, threads: int) -> StepCosts:
        costs = super().step(settings, threads)
        return costs._replace(batch_s=self._factor * costs.batch_s)


def settings_of(data: Path, contestant: Contestant, values: Values) -> Experiment:
    """The file of `degan new --root DATA --kind photos --size 64 --workers N --minutes M`, with these changes."""
    source = {"name": "folder", "root": str(data)}
    workers = contestant.workers
    options = Options(name="race", data=source, kind="photos", size=PIXELS, workers=workers, minutes=contestant.minutes)
    # The scan prints its progress.
    with contextlib.redirect_stdout(sys.stderr):
        found, train = inspect_data(options)
    # DDP replaces the exchange, so its plan must not fit that to a slow link.
    link = timeline.NEAR if contestant.values.get("mode.slack") == 0 else contestant.link
    planned = plan(options, found, Machine(workers, ReferenceCore(data, train, found), (link,)))
    return degan.settings.build(with_values(planned.blocks, contestant.values | values))


class Scale:
    """The factor from this machine's CPU seconds to those of the reference core."""

    def __init__(self, data: Path, train: Source):
        self._team = Team(short_runs.settings_of(data, REFERENCE), train)
        # The first steps prepare the kernels.
        self._time()
        self._steps_s: list[float] = []

    def _time(self) -> float:
        return float(np.mean([self._team.step(1.0) for _ in range(REFERENCE_STEPS)]))

    def renew(self) -> float:
        """Time the reference again; returns the factor by its latest five times."""
        self._steps_s.append(self._time())
        return REFERENCE_STEP_S / float(np.mean(self._steps_s[-5:]))


def points_of(
    settings: Experiment, contestant: Contestant, judge: Judge, count: int, image: Path
) -> Iterator[dict[str, Any]]:
    """Train, and yield so many evenly spaced measurements. The last one saves samples as `image`."""
    team = Team(settings, judge.train)
    clock = timeline.clock_of(settings.workers, settings.mode.slack, contestant.link)
    scale = Scale(Path(settings.data.root), judge.train)
    factor = scale.renew()
    length_s = 60 * contestant.minutes
    pass_s = settings.mode.local_time_s
    assert not pass_s, f"the plan has passes of {pass_s} s, which the race does not simulate"

    for point in range(1, count + 1):
        while clock.now_s < length_s * point / count:
            cpu_s = team.step(schedule.decay(settings.optimiser, clock.now_s / length_s))
            clock.advance(factor * np.array(cpu_s), team.part_bytes)
            if team.steps % (REFERENCE_EVERY // settings.workers) == 0:
                factor = scale.renew()

        metrics = judge.measure(team.sample, image if point == count else None)
        found = {"step": team.steps, "seconds": round(clock.now_s, 1)}
        found |= {name: metrics[f"{name}_dinov2_fast"] for name in METRICS}
        if point == count:
            found["utility"] = metrics["utility"]
        yield found


def choices_of(settings: Experiment) -> Values:
    blocks = blocks_of(settings)
    return {key: value_of(blocks, key, None) for key in CHOICES}
