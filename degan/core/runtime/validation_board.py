"""Shares the workers' validation metrics by a `degan.core.runtime.poll`, so that all choose the same best round."""

from collections.abc import Callable
from functools import partial

import msgspec

from degan.core.runtime.poll import Poll, PollPost
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.choice import BestRoundChoice, ValidationScore
from degan.storage.runs.provenance import VALIDATION
from peers.bus.interface import Bus
from peers.types import MembershipView


def choose(settings: Experiment, step: int, old: BestRoundChoice, scores: list[ValidationScore]) -> BestRoundChoice:
    """The choice after the round of `step`."""
    run = settings.run
    return old.after(step, scores, run.patience, run.target, settings.splits_one_dataset, settings.workers)


class ValidationBoard(Poll[BestRoundChoice, ValidationScore]):
    """A worker without validation data needs no board, and is not awaited. It joins as soon as it sees one."""

    board_name = VALIDATION
    subject = "validation metric"
    post_type = PollPost[BestRoundChoice, ValidationScore]

    def __init__(
        self,
        bus: Bus,
        membership: Callable[[], MembershipView],
        settings: Experiment,
        log: Callable[[str], None],
        is_stopped: Callable[[], bool],
    ):
        super().__init__(bus, membership, settings, log, is_stopped)
        self.all_have_boards = bool(settings.data.validation or settings.run.early_stopping)

    def judge(self, step: int, choice: BestRoundChoice, score: ValidationScore | None) -> BestRoundChoice:
        """Update the choice with the metrics of `step`; unchanged if nobody has validation data. Raises BusError."""
        if self._posted is None and (self._settings.splits_one_dataset or not self._sees_board()):
            return choice
        return self.decide(step, choice, score, partial(choose, self._settings, step))

    def present(self) -> frozenset[int]:
        """The workers that have posted a metric in the newest round."""
        return frozenset(one.worker for one in self._posted.figures) if self._posted else frozenset()

    def _sees_board(self) -> bool:
        return any(reply.post for reply in self._read_all().values())

    def _merge_choices(self, own: BestRoundChoice, other: BestRoundChoice) -> BestRoundChoice:
        if own.metric or not other.metric:
            return super()._merge_choices(own, other)
        # A worker without validation data does not know the metric's name and direction.
        named = msgspec.structs.replace(own, metric=other.metric, better=other.better)
        return other if other.step >= own.step else named
