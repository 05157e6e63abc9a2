"""A plan while it is made: its inputs, and the settings and the lines for the user so far."""

import dataclasses
import functools
import math

import degan.settings
from degan.planning.inputs import Dataset, Machine, Options, Speed, StepCosts
from degan.planning.team import Team
from degan.planning.template import FIRST_STEPS
from degan.settings.dotted import Blocks, Values, with_values
from degan.settings.recipes import batches_per_step
from degan.settings.schema.experiment import Experiment


@dataclasses.dataclass(frozen=True)
class Draft:
    """Immutable, so that each stage of the plan can compare variants.

    Attributes:
        found: the dataset; None if it is not on this machine.
        open_keys: the only settings that `set` changes; None for all.
    """

    options: Options
    found: Dataset | None
    machine: Machine
    team: Team
    blocks: Blocks
    lines: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    open_keys: frozenset[str] | None = None

    def set(self, values: Values) -> Draft:
        """A copy with these settings, except for those that the user has given."""
        if self.open_keys is not None:
            values = {key: value for key, value in values.items() if key in self.open_keys}
        given = {f"data.{key}": value for key, value in self.options.data.items()}
        return dataclasses.replace(self, blocks=with_values(self.blocks, values | given | self.options.fixed))

    def say(self, *lines: str) -> Draft:
        return dataclasses.replace(self, lines=(*self.lines, *lines))

    def note(self, *notes: str) -> Draft:
        return dataclasses.replace(self, notes=(*self.notes, *notes))

    def warn(self, *warnings: str) -> Draft:
        return dataclasses.replace(self, warnings=(*self.warnings, *warnings))

    @functools.cached_property
    def settings(self) -> Experiment:
        """Raises SettingsError."""
        return degan.settings.build(self.blocks)

    @property
    def dataset(self) -> Dataset:
        assert self.found is not None, "this stage runs only with data"
        return self.found

    @property
    def shard_size(self) -> int:
        """The training samples of one worker."""
        if not self.settings.splits_one_dataset:
            return self.dataset.samples
        return max(1, self.dataset.samples // self.team.workers)

    @property
    def speed(self) -> Speed:
        assert self.machine.speed is not None, "this stage runs only with data"
        return self.machine.speed

    @property
    def step(self) -> StepCosts:
        """The costs of the fastest worker, while all train."""
        costs = self.speed.step(self.settings, self.team.threads)
        return costs._replace(batch_s=costs.batch_s * self.team.slowdown / max(self.machine.speeds, default=1))

    @property
    def steps_s(self) -> list[float]:
        """The time of each worker's batch."""
        speeds = self.machine.speeds or (1.0,) * self.team.workers
        return [self.step.batch_s * max(speeds) / speed for speed in speeds]

    @property
    def most_batches(self) -> float:
        """A first run on a small built-in dataset ends early, unless the user gives its minutes."""
        fills_time = self.options.minutes or self.options.is_folder or self.settings.recipe == "photos"
        return math.inf if fills_time else FIRST_STEPS * batches_per_step(self.settings)
