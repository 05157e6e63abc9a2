"""An all-reduce (sum) before the first step: each worker contributes one vector, and all get the total.

    offer     before the rendezvous, post this worker's contribution (after a resume, the saved total)
    gather    after the rendezvous, sum the contributions in worker order or copy a peer's total; then save and post it

A worker that cannot read all others takes the total from one that can, such as a leader. On a graph the workers pass
the contributions on. A worker that joins late or restarts takes the total that the others have.

Invariants: a total has exactly one contribution from each of its `degan.core.runtime.deployment.Contributors`. Nobody
trains without a total: a worker waits, logs whom it waits for, and fails at its deadline. Contributions and totals are
float64, and are sent losslessly.
"""

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from degan.core.runtime.connect import begin_with, fingerprint
from degan.core.runtime.context import Context
from degan.core.runtime.final_model import StopRequestedError
from degan.errors import UsageError, os_errors
from degan.storage.runs.provenance import seat_of, training_seats
from degan.training.learner.total import Summed, Total, digest_of
from peers.board import Board, Wait, transfers
from peers.bus.interface import Bus
from peers.bus.states import state_layout
from peers.errors import AbsentError
from peers.membership.lease import live_leases
from peers.membership.start import Start

# The board of the total. A contribution's board is `sums.WORKER`.
BOARD = "sums"
VECTOR = "values"
MIN_LOG_INTERVAL_S, MAX_LOG_INTERVAL_S = 5.0, 600.0


class SumOverSites:
    """One worker's side of the sum. Only the main thread calls it.

    Args:
        agreed: the values on which all workers agree; a contribution with other values is never read.
        summed: provides this worker's contribution, and receives the total.
    """

    def __init__(self, context: Context, bus: Bus, agreed: dict[str, Any], summed: Summed):
        assert summed.term is not None, "there is something to add"
        assert context.deployment is not None, "assemble has chosen one"
        self._context, self._bus, self._summed, self._own = context, bus, summed, summed.term
        self._seats = training_seats(context.settings)
        self._layout = state_layout(fingerprint(agreed), {VECTOR: 2 * self._own.size})
        self._terms = {bus.worker: self._own}
        self._total: Total | None = None

        self._sees_all = sum(map(len, bus.servers)) >= len(self._seats) - 1
        self._forwards = context.settings.mode.traits.gossips
        self._incarnations: dict[int, str] = {}
        self._first_beats: dict[str, int] = {}
        self._contributors = context.deployment.contributors(bus, self._layout.fingerprint, context.home)

    def offer(self, is_resumed: bool) -> None:
        """Post this worker's contribution or saved total. Call it after the claim. Raises BusError, UsageError."""
        home = self._context.home
        # A total that may omit seats holds even without a checkpoint, because another site may have trained with it.
        stored = Total.read(home) if (is_resumed or self._contributors.may_omit) and home is not None else None
        if stored is not None and stored.values.shape == self._own.shape:
            self._total = stored
        self._contributors.begin(self._total is not None, self._sees_all)
        if self._total is not None:
            self._post_total(self._total)
        else:
            self._post_own_term()

    def _post_own_term(self) -> None:
        with self._bus.count_readers(sum(map(len, self._bus.servers)) - len(self._bus.unlocated_peers)):
            self._post(f"{BOARD}.{self._bus.worker}", self._own, {})

    def _post_total(self, total: Total) -> None:
        self._post(BOARD, total.values, {"terms": total.terms})

    def gather(self, start: Start, check: Callable[[], None]) -> None:
        """After the rendezvous: wait for the total, and pass it to the network.

        Args:
            check: called between two polls; raises the failure of another thread.

        Raises:
            AbsentError: a contribution has not come in time.
            StopRequestedError: this worker is asked to stop meanwhile.
            UsageError: a contribution is not finite, the total cannot be saved, or a peer's total is over other sites.
        """
        self._incarnations = dict(start.incarnations)
        if self._total is None:
            self._total = self._await(start.kind == "together" and not self._contributors.may_omit, check)
            self._keep(self._total)
        else:
            self._contributors.check_saved(self._summed.what, self._total, self._fetch_peer_total)
        self._contributors.end(self._total)
        self._summed.take(self._total.values)

    def _await(self, begins_together: bool, check: Callable[[], None]) -> Total:
        context, settings = self._context, self._context.settings
        # If bus.begin_with is in effect, wait for every contribution without a timeout.
        timeout_s = settings.connect_timeout_s if begin_with(settings) is None else math.inf
        next_log_s = MIN_LOG_INTERVAL_S
        for waited_s in Wait(timeout_s, progress=lambda: transfers(self._bus)):
            check()
            self._poll_leases()
            # If others are already training, their total applies, even if the data has changed since.
            sources = (
                (self._sum_terms, self._fetch_peer_total)
                if begins_together
                else (self._fetch_peer_total, self._sum_terms)
            )
            if total := next(filter(None, (source() for source in sources)), None):
                return total

            awaited = f"{self._summed.what} of worker {self._describe_missing()}"
            if context.is_leaving() or self._bus.is_stop_requested:
                raise StopRequestedError(f"{awaited} have not arrived yet")
            if waited_s > next_log_s:
                context.log(f"waiting for {awaited}; training begins when all sites have sent theirs")
                next_log_s += min(next_log_s, MAX_LOG_INTERVAL_S)
        raise AbsentError(
            f"worker {self._bus.worker} waited {timeout_s:g} s for {awaited}, and trains on no partial sum; "
            "start all workers, or raise connect_timeout_s"
        )

    def _describe_missing(self) -> str:
        if not self._sees_all and not self._forwards:
            return f"{' or '.join(str(peer) for peers in self._bus.servers for peer in peers)}, which adds them up"
        missing = [worker for worker in range(len(self._seats)) if worker not in self._terms]
        return ", ".join(map(str, missing or sorted(self._terms.keys() - {self._bus.worker})))

    def _poll_leases(self) -> None:
        """Record peers that joined after the rendezvous. An unrenewed lease may be left from an earlier run."""
        for peer, lease in live_leases(self._bus).items():
            if self._first_beats.setdefault(lease.incarnation, lease.beat) != lease.beat:
                self._incarnations[peer] = lease.incarnation

    def _sum_terms(self) -> Total | None:
        """The total; None while a contribution is missing, or the contributors are not agreed. Raises UsageError."""
        workers = self._contributors.proposed()
        for worker in workers if self._sees_all or self._forwards else ():
            holders = self._incarnations if self._forwards else self._incarnations.keys() & {worker}
            for peer in sorted(holders, key=lambda peer: peer != worker):
                if worker not in self._terms and (posted := self._read(peer, f"{BOARD}.{worker}")):
                    self._terms[worker] = posted[0]
                    if self._forwards:
                        self._post(f"{BOARD}.{worker}", posted[0], {})
        if not self._terms.keys() >= set(workers):
            return None
        if not self._contributors.are_agreed(workers, self._incarnations):
            return None

        values = np.zeros_like(self._own)
        for worker in workers:
            values += self._terms[worker]
        return Total(values, {self._seats[worker]: digest_of(self._terms[worker]) for worker in workers})

    def _fetch_peer_total(self) -> Total | None:
        for peer in sorted(self._incarnations):
            if (posted := self._read(peer, BOARD)) and isinstance(terms := posted[1].get("terms"), dict):
                return Total(posted[0], {str(seat): str(digest) for seat, digest in terms.items()})
        return None

    def _keep(self, total: Total) -> None:
        """Save a new total, offer it, and log what it contains."""
        home, log, what = self._context.home, self._context.log, self._summed.what
        with os_errors(f"cannot save {what} in {home}"):
            if home is not None:
                total.write(home)
        self._post_total(total)

        without = ", ".join(seat for seat in self._seats if seat not in total.terms)
        log(f"{what} are added up over {len(total.terms)} workers" + (f", without {without}" if without else ""))
        own_digest = total.terms.get(seat_of(self._context.settings, self._bus.worker))
        if own_digest != digest_of(self._own):
            which = "none of this worker's data" if own_digest is None else "this worker's data as it was then"
            log(f"warning: {what} were added up when the run began, and have {which}; a new run adds them up again")

    def _post(self, board: str, values: np.ndarray, fields: dict[str, Any]) -> None:
        Board(self._bus, board, self._layout).post(fields, {VECTOR: values.astype("<f8").view("<f4")})

    def _read(self, peer: int, board: str) -> tuple[np.ndarray, dict[str, Any]] | None:
        """The values and the fields of a peer's board; None while they cannot be read. Raises UsageError."""
        post = Board(self._bus, board, self._layout).read(peer, self._incarnations[peer])
        if post is None:
            return None

        values = post.vectors[VECTOR].copy().view("<f8")
        if not np.isfinite(values).all():
            raise UsageError(f"{self._summed.what} from worker {peer} are not finite; ask its site to check its data")
        return values, post.fields
