"""What the pages call workers and steps. A study has the names of its sites, and calls a round a round."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from degan.settings import Experiment


@dataclass(frozen=True)
class Labels:
    """The vocabulary of one run; by default that of numbered workers."""

    seats: Sequence[str] = ()
    step: str = "step"

    @classmethod
    def of(cls, settings: Experiment | None) -> Labels:
        is_named = settings is not None and (settings.seats or settings.security.study)
        return cls(tuple(settings.seats), settings.unit) if settings and is_named else cls()

    @property
    def worker(self) -> str:
        return "site" if self.seats else "worker"

    def name(self, worker: int | str) -> str:
        """`paris` or `worker 2`. Records have the numbers of peers as text."""
        return self._seat(worker) or f"worker {worker}"

    def title(self, workers: Iterable[int]) -> str:
        """As `names`, at the start of a sentence or as a caption."""
        numbers = list(workers)
        return self.names(numbers) if self.seats else f"Worker {', '.join(map(str, numbers))}"

    def names(self, workers: Sequence[int | str]) -> str:
        """`berlin, paris` or `workers 1, 2`."""
        if self.seats:
            return ", ".join(map(self.name, workers))
        return f"worker{'s' * (len(workers) > 1)} {', '.join(map(str, workers))}"

    def short(self, worker: int | str) -> str:
        """`paris` or `w2`, for legends and tables."""
        return self._seat(worker) or f"w{worker}"

    def first(self, count: int) -> list[str]:
        """The short names of the first workers."""
        return [self.short(worker) for worker in range(count)]

    def _seat(self, worker: int | str) -> str:
        digits = str(worker)
        is_seated = digits.isdecimal() and len(digits) < 10 and int(digits) < len(self.seats)
        return self.seats[int(digits)] if is_seated else ""
