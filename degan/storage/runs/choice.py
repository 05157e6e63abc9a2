"""The selection of a run's best round from its workers' validation metrics, and its record `wN/validation.json`.

A round replaces the best one if its mean metric, weighted by cases, is better on the validation data of both,
whoever has measured it. So a round cannot win merely because a site with hard cases was absent. If all scores of both
rounds are of the same data, their whole means are compared, because the workers may have other numbers by now.

A round without such common data becomes the best one too, but the earlier one stays as a rival: its checkpoint is kept,
and later rounds with its data must beat it.
"""

import math
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import msgspec

from degan.storage.runs.lines import read_object
from degan.storage.runs.metrics import Better
from degan.storage.runs.values import Count, Value
from degan.utils.atomic import write_atomically
from degan.utils.structs import convert_or_none

FILE = "validation.json"
# The key of the `BestRoundChoice` in a checkpoint's values.
CHECKPOINT_KEY = "choice"
# The key of the steps at which the run had finished before it was extended.
FINALS_KEY = "earlier_finals"
# The `data` of a score from before the evaluation got another size.
OTHER_SIZE = "other size"


class ValidationScore(msgspec.Struct, frozen=True, array_like=True):
    """The ranking metric on one worker's validation cases.

    Attributes:
        is_premature: a stage of the model is still untrained, so this score must not end the run.
        data: a digest of the cases, by which they are recognised at another worker; empty if it is not sent.
    """

    worker: Count
    value: Value
    cases: Annotated[int, msgspec.Meta(ge=1, le=2**53)]
    is_premature: bool = False
    data: Annotated[str, msgspec.Meta(max_length=64)] = ""

    def has_data_of(self, other: ValidationScore, is_one_dataset: bool) -> bool:
        if self.cases != other.cases or OTHER_SIZE in (self.data, other.data):
            return False
        if self.data and other.data:
            return self.data == other.data
        return is_one_dataset or self.worker == other.worker


class Rival(msgspec.Struct, frozen=True, array_like=True):
    """A round that was the best, until one with other validation data followed."""

    step: Count
    figures: list[ValidationScore]


class BestRoundChoice(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the best-round selection and of early stopping, on which the workers agree.

    Attributes:
        step: the step of the newest evaluated round; 0 before the first evaluation.
        metric, better: the metric's name, and whether higher or lower is better.
        best: the step of the best round; None if no round has a score.
        figures: the workers' validation scores in the best round.
        rivals: the earlier best rounds that cannot be compared with it.
        stale: the number of evaluated rounds since the best round, without the premature ones.
        ended: the step at which `run.patience` or `run.target` has ended the run; None while neither has.
    """

    step: Count = 0
    metric: Annotated[str, msgspec.Meta(max_length=64)] = ""
    better: Better = "higher"
    best: Count | None = None
    figures: list[ValidationScore] = []
    rivals: list[Rival] = []
    stale: Count = 0
    ended: Count | None = None

    @property
    def value(self) -> float:
        """The mean score of the best round."""
        return weighted_mean(self.figures)

    @property
    def loss(self) -> float:
        """`value` with the sign at which lower is better; infinite without scores."""
        if not self.figures:
            return math.inf
        return self.value if self.better == "lower" else -self.value

    def after(
        self,
        step: int,
        figures: list[ValidationScore],
        patience: int | None,
        target: float | None = None,
        is_one_dataset: bool = False,
        workers: int = 0,
    ) -> BestRoundChoice:
        """Return the state after one more round. A tie, or a round without metrics, does not count as progress.

        Args:
            is_one_dataset: whether all workers have the same validation data.
            workers: how many the run has now. An earlier score with a higher number is that of no absent worker.
        """
        mean = weighted_mean(figures)
        may_end = not any(one.is_premature for one in figures or self.figures)
        is_reached = may_end and target is not None and (mean <= target if self.better == "lower" else mean >= target)

        earlier = self.rivals if self.best is None else [*self.rivals, Rival(self.best, self.figures)]
        wins = [self._beats(figures, one.figures, is_one_dataset, workers) for one in earlier]
        if figures and (is_reached or False not in wins):
            return msgspec.structs.replace(
                self,
                step=step,
                best=step,
                figures=sorted(figures, key=lambda one: one.worker),
                rivals=[one for one, win in zip(earlier, wins, strict=True) if win is None],
                stale=0,
                ended=step if is_reached else self.ended,
            )
        stale = self.stale + (may_end and self.best is not None)
        has_ended = patience is not None and stale >= patience
        return msgspec.structs.replace(self, step=step, stale=stale, ended=step if has_ended else None)

    def _beats(
        self, new: list[ValidationScore], old: list[ValidationScore], is_one_dataset: bool, workers: int
    ) -> bool | None:
        """Whether the new scores are better on the data that both have; None if they cannot be compared."""
        pairs = _pairs(new, old, is_one_dataset)
        if not pairs:
            return None
        wins_pairs = self._is_better(weighted_mean([one for one, _ in pairs]), weighted_mean([one for _, one in pairs]))
        if not all(one.has_data_of(new[0], is_one_dataset) for one in (*new, *old)):
            return wins_pairs

        # Workers may have models of their own, so the absence of a weak one must not decide either.
        is_reduced = {one.worker for one in new} < {one.worker for one in old} <= set(range(workers))
        if is_reduced and not wins_pairs:
            return False
        return self._is_better(weighted_mean(new), weighted_mean(old))

    def _is_better(self, new: float, old: float) -> bool:
        return new < old if self.better == "lower" else new > old


def _pairs(
    new: list[ValidationScore], old: list[ValidationScore], is_one_dataset: bool
) -> list[tuple[ValidationScore, ValidationScore]]:
    """Each new score with an old one of the same data; none at all if the data of a worker has changed."""
    own = {one.worker: one for one in old}
    pairs = []
    for score in new:
        before = own.get(score.worker)
        candidates = old if before is None else [before, *old]
        match = next((one for one in candidates if score.has_data_of(one, is_one_dataset)), None)
        if match is not None:
            pairs.append((score, match))
        elif before is not None:
            return []
    return pairs


class ValidationRecord(msgspec.Struct, frozen=True):
    """A worker's record: the choice, and the worker's validation score by step."""

    choice: BestRoundChoice
    curve: dict[int, Value] = {}


def weighted_mean(figures: list[ValidationScore]) -> float:
    """The mean score, weighted by cases and independent of the order; NaN without scores."""
    cases = sum(one.cases for one in figures)
    return math.fsum(one.value * one.cases for one in figures) / cases if cases else math.nan


def from_checkpoint(values: Mapping[str, object]) -> BestRoundChoice:
    """Read the choice from a checkpoint's values; an empty choice if there is none."""
    return convert_or_none(values.get(CHECKPOINT_KEY, {}), BestRoundChoice) or BestRoundChoice()


def finals(values: Mapping[str, object]) -> list[int]:
    return convert_or_none(values.get(FINALS_KEY), list[int]) or []


def candidates(values: Mapping[str, object]) -> list[int]:
    """By a checkpoint's values, the earlier steps that may have a better model than the best round and the last."""
    return [*finals(values), *(one.step for one in from_checkpoint(values).rivals)]


def write(home: Path, record: ValidationRecord) -> None:
    """Write the record into a worker's folder. Raises OSError."""
    write_atomically(home / FILE, msgspec.json.format(msgspec.json.encode(record), indent=1))


def read(home: Path) -> ValidationRecord | None:
    """The record in a worker's folder; None if it is missing or damaged."""
    return convert_or_none(read_object(home / FILE), ValidationRecord, str_keys=True)


def last_step(run: Path, steps: int) -> int:
    """The step at which a run ends: `steps`, unless a worker has recorded an earlier end."""
    return max((one.ended for one in _choices_in(run) if one.ended), default=steps)


def best_of_evaluators(run: Path) -> int | None:
    """The best round of workers that have evaluated one model on the same data in turn; None without any."""
    return min(_choices_in(run), key=lambda one: one.loss, default=BestRoundChoice()).best


def _choices_in(run: Path) -> list[BestRoundChoice]:
    records = (read(file.parent) for file in sorted(run.glob(f"w[0-9]*/{FILE}")))
    return [one.choice for one in records if one is not None]
