"""The labels for workers and steps on the pages. A study uses its site names, and "round" in modes with rounds."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from degan.settings import Experiment
from degan.storage.runs.facts import CAUSES, OTHER


@dataclass(frozen=True)
class Labels:
    """The vocabulary of one run; by default, numbered workers and steps."""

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
        """`paris` or `worker 2`. Records store peer numbers as strings."""
        return self._seat(worker) or f"worker {worker}"

    def title(self, workers: Iterable[int]) -> str:
        """Like `names`, for the start of a sentence or a caption."""
        numbers = list(workers)
        return self.names(numbers) if self.seats else f"Worker {', '.join(map(str, numbers))}"

    def names(self, workers: Sequence[int | str]) -> str:
        """`berlin, paris` or `workers 1, 2`."""
        if self.seats:
            return ", ".join(map(self.name, workers))
        return f"worker{'s' if len(workers) > 1 else ''} {', '.join(map(str, workers))}"

    def short(self, worker: int | str) -> str:
        """`paris` or `w2`, for legends and tables."""
        return self._seat(worker) or f"w{worker}"

    def cause(self, entry: str) -> str:
        """A cause of waiting in `spent_s`: `link`, `w2` if that worker is slow, or `w2 (lost)`."""
        state, _, peer = entry.partition(".")
        if state in ("slow", "lost", "joining") and peer.isdecimal():
            return self.short(peer) if state == "slow" else f"{self.short(peer)} ({state})"
        return entry if entry in CAUSES else OTHER

    def first(self, count: int) -> list[str]:
        """The short names of the first workers."""
        return [self.short(worker) for worker in range(count)]

    def _seat(self, worker: int | str) -> str:
        digits = str(worker)
        is_seated = digits.isdecimal() and len(digits) < 10 and int(digits) < len(self.seats)
        return self.seats[int(digits)] if is_seated else ""
