"""A cell is one simulated run: an algorithm, its settings and a seed. Its file name has a hash of all its inputs."""

import hashlib
import math
from pathlib import Path
from typing import NamedTuple

import msgspec

import degan.settings
from degan.features.arena.budget import Work
from degan.features.arena.conditions import Conditions
from degan.settings import Experiment
from degan.utils.atomic import write_atomically
from degan.utils.structs import read_json_or_none

# The measures: which models are scored on which data (see `scores`). These are the values of `--by`.
MEAN, WORST, AVERAGED, OWN = "mean", "worst", "averaged", "own"
MEASURES = {MEAN: "mean worker", WORST: "worst worker", AVERAGED: "averaged model", OWN: "own test data"}
# A temporary key among a measure's scores: the ranking metric's cost on the validation set.
VALIDATION = "validation cost"

# Values by name; None (JSON null) for a value that is not finite.
Values = dict[str, float | None]


class Point(msgspec.Struct, frozen=True):
    """The measurements of a run after a step.

    Attributes:
        work: the work done so far: the mean over the live workers, except the time, which is the slowest worker's.
        workers: the number of live workers.
        scores: the metrics, for each of `MEASURES` that the task has.
        notes: the values of `Algorithm.note`: each worker's latest value, averaged over the workers.
        valid: by measure, the cost on the validation set, if there is one; lower is better.
    """

    step: int
    work: Work
    workers: int
    scores: dict[str, Values]
    notes: Values = {}
    valid: Values = {}

    def score(self, measure: str, metric: str) -> float:
        """One value; NaN where it is missing or not finite."""
        value = self.scores.get(measure, {}).get(metric)
        return math.nan if value is None else value


class CellResult(msgspec.Struct, frozen=True):
    """A finished cell.

    Attributes:
        metric: the name of the ranking metric.
        failure: why the run did not finish; empty if it did.
        remarks: caveats about the run, each as the rest of a sentence that begins with its label.
        shared: the variables and files through which the simulated workers may have shared values at no cost.
        reads: the digests of the files that the user's code has opened during runs, by path.
    """

    metric: str
    points: list[Point]
    failure: str = ""
    remarks: list[str] = []
    shared: list[str] = []
    reads: dict[str, str] = {}


class ArenaCell(NamedTuple):
    """One run.

    Attributes:
        settings: the experiment, with as many steps as the budget's batches allow.
        points: how often it is measured.
        sources: the digest of the data and the code.
        rate: the learning rate; for a GAN, the generator's.
    """

    label: str
    settings: Experiment
    code: str | None
    conditions: Conditions
    budget: Work
    points: int
    sources: str
    rate: float = math.nan

    def path(self, folder: Path) -> Path:
        inputs = repr((msgspec.to_builtins(self.settings), self.conditions, self.budget, self.points, self.sources))
        return folder / f"{self.settings.mode.algorithm}-{hashlib.sha256(inputs.encode()).hexdigest()[:16]}.json"

    def read(self, folder: Path) -> CellResult | None:
        """Read the result; None if it is missing or damaged."""
        return read_json_or_none(self.path(folder), CellResult)

    def write(self, folder: Path, result: CellResult) -> None:
        """Store the result, with the settings for reference."""
        record = {"settings": degan.settings.agreed(self.settings), **msgspec.to_builtins(result)}
        write_atomically(self.path(folder), msgspec.json.encode(record))
