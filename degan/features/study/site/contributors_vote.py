"""How the workers of a study's services agree on the sites in a sum, when some seats may be absent.

Such a total (`contributors.may_omit_seats`) has at least `bus.begin_with` contributions.

Each worker posts the set of workers whose contributions it would add, and then reads the votes of that set's members.
It adds the contributions only if all have voted for the same set. A worker may change its vote until then.

Invariant: two workers that are in each other's sets never settle on different ones. Each posts before it reads, and
the sites share one relay, so at least one of them sees the other's last vote.
"""

from collections.abc import Callable, Mapping
from pathlib import Path

from degan.core.runtime.connect import begin_with
from degan.core.runtime.deployment import Contributors
from degan.errors import UsageError
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import contributors
from degan.storage.runs.provenance import training_seats
from degan.training.learner.total import Total
from degan.utils.service_terms import absent_workers
from peers.board import Board
from peers.bus.interface import Bus
from peers.bus.states import state_layout

BOARD = "sums.vote"


def served_contributors(settings: Experiment, bus: Bus, fingerprint: bytes, home: Path | None) -> Contributors:
    """The rule of a worker that a site's service has started."""
    least = begin_with(settings) or settings.workers
    if contributors.may_omit_seats(settings) and least < settings.workers:
        return ContributorsVote(settings, home, bus, fingerprint, least)
    return AwaitedContributors(settings, home)


class AwaitedContributors(Contributors):
    """Until the total exists, tells the site's service which seats it cannot omit."""

    def __init__(self, settings: Experiment, home: Path | None):
        super().__init__(settings)
        self._seats, self._home = training_seats(settings), home

    def begin(self, has_total: bool, sees_all: bool) -> None:
        if not has_total and self._home is not None:
            contributors.write(self._home, [] if self.may_omit else self._seats, contributors.AWAITED)

    def end(self, total: Total) -> None:
        if self._home is not None:
            if self.may_omit:
                contributors.write(self._home, [seat for seat in self._seats if seat in total.terms])
            (self._home / contributors.AWAITED).unlink(missing_ok=True)


class ContributorsVote(AwaitedContributors):
    """One worker's side of the vote on a total with at least `least` contributions."""

    may_omit = True

    def __init__(self, settings: Experiment, home: Path | None, bus: Bus, fingerprint: bytes, least: int):
        super().__init__(settings, home)
        self._worker, self._least = bus.worker, least
        self._board = Board(bus, BOARD, state_layout(fingerprint, {}), kept=1)
        self._posted: dict[str, list[int] | None] = {}
        self._abstains = False

    def begin(self, has_total: bool, sees_all: bool) -> None:
        super().begin(has_total, sees_all)
        # A worker that takes its total from another accepts any set.
        self._abstains = not sees_all
        if self._abstains:
            self._post(None)

    def proposed(self) -> list[int]:
        absent = set(absent_workers()) - {self._worker}
        return [worker for worker in super().proposed() if worker not in absent]

    def are_agreed(self, workers: list[int], incarnations: Mapping[int, str]) -> bool:
        """Vote for these workers; returns whether each of them has voted for the same, or has abstained."""
        if self._abstains or len(workers) < self._least:
            return False
        self._post(workers)
        peers = [worker for worker in workers if worker != self._worker]
        return all(peer in incarnations and self._accepts(peer, incarnations[peer], workers) for peer in peers)

    def check_saved(self, what: str, saved: Total, fetch_theirs: Callable[[], Total | None]) -> None:
        if (theirs := fetch_theirs()) and theirs.terms.keys() != saved.terms.keys():
            raise UsageError(
                f"{what} are over {', '.join(saved.terms)} here, and over {', '.join(theirs.terms)} at the other "
                "sites; ask the organiser to submit the experiment again"
            )

    def _post(self, workers: list[int] | None) -> None:
        if (vote := {"workers": workers}) != self._posted:
            self._board.post(vote)
            self._posted = vote

    def _accepts(self, peer: int, incarnation: str, workers: list[int]) -> bool:
        post = self._board.read(peer, incarnation)
        return post is not None and post.fields.get("workers", ()) in (workers, None)
