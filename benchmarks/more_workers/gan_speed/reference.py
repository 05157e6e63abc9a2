"""The reference core, for which the race gives all times.

Machines differ in speed, and one machine's speed varies. The link weighs more on a faster core, and the plan chooses
other networks for it. So a few steps of a fixed run scale the times of this machine.
"""

import functools
from pathlib import Path

import numpy as np
import torch

import degan.settings
from benchmarks.more_workers.gan_speed.team import Team
from degan.data.base import Source
from degan.planning.inputs import Dataset, Options, StepCosts
from degan.planning.stopwatch import Stopwatch
from degan.planning.survey import survey
from degan.settings import Experiment
from degan.settings.dotted import Blocks, Values, with_values

PIXELS = 64
# The step of this lone worker takes so long on the reference core.
LONE_WORKER: Values = {"peers": 1, "regularisation.warm_start": 0}
STEP_S = 0.115
# One of so many steps computes eigenvectors.
TIMED_STEPS = 10
# The factor follows the median of so many of the latest timings.
TIMINGS = 5


@functools.cache
def _fixed_blocks(data: Path) -> Blocks:
    source = {"name": "folder", "root": str(data)}
    options = Options(name="fixed", data=source, kind="photos", size=PIXELS, workers=4, minutes=2)
    # These values replace the choices that follow the machine's speed.
    fixed: Values = {"recipe_steps": 350, "recipe_exchange": "update_parts", "model.width": 16, "data.batch_size": 4}
    # `STEP_S` was timed with these.
    fixed |= {"optimiser.refresh_delay": 0, "regularisation.augment": [], "recipe_frechet": False}
    return with_values(survey(options, has_data=True).blocks, fixed)


def fixed_settings(data: Path, values: Values) -> Experiment:
    """A short run of four workers that is the same on every machine, with these changes."""
    return degan.settings.build(with_values(_fixed_blocks(data), values))


class ReferenceStopwatch(Stopwatch):
    """The plan's stopwatch, with the steps of the reference core."""

    def __init__(self, data: Path, train: Source, dataset: Dataset):
        super().__init__(train, dataset, torch.device("cpu"))
        self._factor = STEP_S / super().step(fixed_settings(data, LONE_WORKER), 1).batch_s

    def step(self, settings: Experiment, threads: int) -> StepCosts:
        costs = super().step(settings, threads)
        return costs._replace(batch_s=self._factor * costs.batch_s)


class Scale:
    """The factor from this machine's CPU seconds to those of the reference core.

    Attributes:
        steps_s: the time of the lone worker's step in each timing so far.
    """

    def __init__(self, data: Path, train: Source):
        self._team = Team(fixed_settings(data, LONE_WORKER), train)
        self.steps_s: list[float] = []
        # The first steps prepare the kernels.
        self._time()
        for _ in range(TIMINGS):
            self.renew()

    def _time(self) -> float:
        return float(np.mean([self._team.step(1.0) for _ in range(TIMED_STEPS)]))

    def renew(self) -> None:
        self.steps_s.append(self._time())

    @property
    def factor(self) -> float:
        return STEP_S / float(np.median(self.steps_s[-TIMINGS:]))
