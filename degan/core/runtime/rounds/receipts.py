"""Tracks which answers were merged into the shared vectors, so that a worker can call `OnRounds.on_unmerged`. No I/O.

For each worker the shared vectors have a receipt: the round of its newest answer that was merged into them. Receipts
are sent in the leader's announcements and are checkpointed with the vectors, so they outlive a leader and roll back
with the vectors when rounds are lost. An algorithm without `on_unmerged` has no receipts.
"""

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from degan.algorithms import Algorithm, OnRounds
from degan.core.runtime.driver import Driver
from degan.core.runtime.rounds.peer_fields import is_count

FIELD = "merged"
# In a checkpoint: the receipts, and then the round of this worker's pending answer.
STATE_KEY = "receipts"


class Receipts:
    """The receipts as one worker knows them.

    Args:
        algorithm, workers: the algorithm class, and the number of seats.

    Attributes:
        rounds: by worker, the round of its newest merged answer, or 0; empty if the algorithm has no `on_unmerged`.
    """

    def __init__(self, algorithm: type[Algorithm], workers: int):
        is_enabled = issubclass(algorithm, OnRounds) and algorithm.on_unmerged is not OnRounds.on_unmerged
        self.rounds = [0] * workers if is_enabled else []
        # This worker's newest answer, until it has been reported as unmerged: its driver and its round.
        self._open: tuple[Driver, int] | None = None

    def note_answer(self, driver: Driver) -> None:
        """Note that this worker has answered in the driver's round."""
        if self.rounds:
            self._open = driver, driver.algorithm.t

    def note_merge(self, round: int, workers: Iterable[int]) -> None:
        """As the leader: note the workers whose answers have been merged."""
        for worker in workers if self.rounds else ():
            self.rounds[worker] = round

    def fields(self) -> dict[str, Any]:
        """As the leader: the receipts for an announcement."""
        return {FIELD: list(self.rounds)} if self.rounds else {}

    def _parse(self, fields: Mapping[str, Any]) -> list[int] | None:
        rounds = fields.get(FIELD)
        is_valid = isinstance(rounds, list) and len(rounds) == len(self.rounds) and all(map(is_count, rounds))
        return rounds if is_valid else None

    def adopt(self, fields: Mapping[str, Any], round: int) -> None:
        """Adopt an announcement's receipts for the shared vectors of `round`, which may predate the announcement."""
        if (announced := self._parse(fields)) is not None:
            self.rounds = [merged if merged <= round else 0 for merged in announced]

    def settle(self, fields: Mapping[str, Any]) -> None:
        """Call `on_unmerged` if an announcement made after this worker's newest answer has no receipt for it."""
        if self._open is None or (announced := self._parse(fields)) is None:
            return
        driver, round = self._open
        if announced[driver.algorithm.worker] < round:
            self._open = None
            driver.on_unmerged()

    def state(self) -> dict[str, np.ndarray]:
        """The arrays for a checkpoint."""
        return {STATE_KEY: np.array([*self.rounds, self._open[1] if self._open else 0])} if self.rounds else {}

    def load_state(self, driver: Driver, arrays: Mapping[str, np.ndarray]) -> None:
        """The inverse of `state`; the number of seats may have changed."""
        if self.rounds and STATE_KEY in arrays:
            *rounds, answered = arrays[STATE_KEY].tolist()
            self.rounds = (rounds + [0] * len(self.rounds))[: len(self.rounds)]
            self._open = (driver, answered) if answered else None
