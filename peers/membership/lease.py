"""This worker's lease, which reserves its number and publishes its progress.

A lease names the incarnation that holds a worker's number, and the peers follow only that incarnation. A heartbeat
thread renews the lease, and retries more often while the worker's Redis is unreachable. If the outage outlasts the
lease, the others have continued without this worker, and the incarnation ends.
"""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import msgspec

from peers import activity
from peers.bus.interface import Bus
from peers.bus.outage import Outage
from peers.bus.parallel import ask_all
from peers.bus.traffic import moved_bytes
from peers.errors import AwayError, BusError, DuplicateError, LeaseExpiredError, PeersError, SetupError
from peers.membership.processes import is_dead, is_same_host, process_birth, this_host
from peers.membership.state import OwnEvent, next_phase
from peers.types import BLOCKED_BEAT, MAX_WORKERS, MIN_TRANSFER_BYTES, RUINED_BEAT, TRANSFER_BEAT, Lease, Side

CLAIM_POLL_S = 0.2
# The value in `heard` for a worker that is exiting.
EXIT_HEARTBEAT = 1 << 61
# How long the last lease of a worker that hangs lasts: long enough for the peers' next poll.
HUNG_LEASE_S = 2.5
# The code of the BusError of a worker that was replaced.
TAKEN_OVER = "taken_over"


class LeaseKeeper:
    """Claims, renews and releases the lease of one worker.

    Args:
        on_failure: called from the heartbeat thread when the lease is lost.
        workers: the number of workers; heartbeats relayed for higher numbers are ignored.
        now: a monotonic clock, in seconds.

    Attributes:
        replaced: the lease of a dead predecessor, once `claim` has replaced it.
        side, is_ruined: return what each renewal shows under these names.
    """

    def __init__(
        self,
        bus: Bus,
        lease_s: float,
        log: Callable[[str], None],
        on_failure: Callable[[BaseException], None],
        workers: int = MAX_WORKERS,
        now: Callable[[], float] = time.monotonic,
    ):
        self._workers = workers
        self._now = now
        self._bus = bus
        self._lease_s = lease_s
        self._log = log
        self._on_failure = on_failure
        self._lock = threading.Lock()
        # Held while a lease is written, so that an older one cannot overwrite it. A non-urgent change needs only
        # `_lock`.
        self._write_lock = threading.Lock()
        self._lease = Lease(
            worker=bus.worker,
            incarnation=bus.incarnation,
            host=this_host(),
            pid=os.getpid(),
            birth=process_birth(os.getpid()),
        )
        self.replaced: Lease | None = None
        self._hello = b""
        self._moved_bytes = 0
        self._is_blocked = self._is_busy = False
        self.side: Callable[[], Side | None] = lambda: None
        self.is_ruined: Callable[[], bool] = lambda: False
        self._renewed_at, self._renewed_at_wall = now(), time.time()
        self._outage = Outage("own Redis", log, now)
        self._failure: PeersError | None = None
        self._closing = threading.Event()
        self._heartbeat_thread = threading.Thread(target=self._heartbeat_loop, name="degan-heartbeat", daemon=True)

    def claim(self, hello: bytes, common: Sequence[int] = ()) -> None:
        """Acquire the lease, and start the heartbeat.

        Args:
            hello: this worker's settings and peer info, readable for as long as the lease.
            common: the checkpoint steps from which this worker could start.

        Raises:
            DuplicateError: the number is in use.
        """
        self._hello = hello
        self._lease = msgspec.structs.replace(self._lease, common=sorted(common))
        self._bus.put_state({"hello": hello})
        deadline = self._now() + self._lease_s + 1
        has_logged = False
        while True:
            try:
                self._lease = self._next_lease(self.side())
                # The incarnation is a fencing token: the peers follow only the one in the lease.
                may_replace = (lambda old: True) if self._bus.may_take_over else is_dead
                self.replaced = self._bus.acquire_lease(self._lease, self._lease_s, may_replace)
                self._renewed_at, self._renewed_at_wall = self._now(), time.time()
                break
            except DuplicateError as error:
                # A process on this host is known to be alive. One on another host may have just died.
                if is_same_host(error.host, self._lease.host) or self._now() >= deadline:
                    raise
                if not has_logged:
                    self._log(f"{error}; waiting up to {self._lease_s:g} s for its lease to end")
                    has_logged = True
                time.sleep(CLAIM_POLL_S)
        self._heartbeat_thread.start()

    def check(self) -> None:
        """Raise the failure of the heartbeat, if there is one. A thread that polls this is waiting for its peers."""
        activity.current().note_waiting()
        if self._failure is not None:
            raise self._failure

    @property
    def is_held(self) -> bool:
        """Whether the lease has been renewed recently enough that no peer can have seen it expire."""
        return self._failure is None and self._now() - self._renewed_at < self._lease_s

    @property
    def has_outage(self) -> bool:
        """Whether this worker's Redis has not answered the latest renewal."""
        return self._outage.is_on

    @property
    def is_leaving(self) -> bool:
        """Whether this worker has published that it is exiting."""
        return self._lease.is_leaving

    @property
    def is_joining(self) -> bool:
        return self._lease.is_joining

    def merge_heartbeats(self, leases: Iterable[Lease]) -> frozenset[int]:
        """Merge the heartbeats that these leases relay, and return the workers with a known heartbeat.

        The result is published with the next renewal, or immediately if it includes a new worker.
        """
        with self._lock:
            heard = list(self._lease.heard)
            for lease in leases:
                relayed = lease.heard[: self._workers]
                heard += [0] * (max(len(relayed), lease.worker + 1) - len(heard))
                for worker, time_s in enumerate(relayed):
                    heard[worker] = max(heard[worker], time_s)
            has_new_worker = sum(map(bool, heard)) > sum(map(bool, self._lease.heard))
            self._lease = msgspec.structs.replace(self._lease, heard=heard)
        if has_new_worker:
            self._renew()
        return frozenset(worker for worker, time_s in enumerate(heard) if time_s)

    @property
    def heard(self) -> list[int]:
        """The latest known renewal time of each worker; see `Lease`."""
        return self._lease.heard

    def is_on_this_host(self, lease: Lease) -> bool:
        """Whether another lease was written on this host."""
        return is_same_host(lease.host, self._lease.host)

    # --- the fields of the lease --------------------------------------------------------------

    def progress(self, step: int) -> None:
        """Publish the latest finished step."""
        self.move(OwnEvent.TRAINS, is_urgent=False, step=step)

    def joined(self, step: int) -> None:
        """Publish that this worker has adopted a helper's state, and trains from this step."""
        self.move(OwnEvent.TRAINS, step=step, since=step)

    def follow_term(self, term: int) -> None:
        """Publish the term of the current leader."""
        self.show(is_urgent=False, term=term)

    def leaving(self) -> None:
        """Publish that this worker is exiting. Call it before the goodbye, so that no peer requests its state."""
        self.move(OwnEvent.LEAVES)

    def move(self, event: OwnEvent, **changes: Any) -> None:
        """Like `show`, with the phase that follows an event. Only the training thread calls it."""
        self.show(phase=next_phase(self._lease.phase, event), **changes)

    def show(self, is_urgent: bool = True, **changes: Any) -> None:
        """Change fields of the lease; at once if urgent, else with the next heartbeat."""
        with self._lock:
            lease = msgspec.structs.replace(self._lease, **changes)
            if lease == self._lease:
                return
            self._lease = lease
        if is_urgent:
            self._renew()

    def show_side(self) -> None:
        """Renew at once, because the side has changed. During an outage the heartbeat does."""
        if not self._outage.is_on:
            self._renew()

    def show_health(self) -> None:
        """Renew at once if `is_ruined` has changed."""
        if self._lease.is_ruined != self.is_ruined():
            self.show_side()

    def show_activity(self, is_blocked: bool, is_busy: bool) -> None:
        """Publish whether this worker has waited for too long, and whether its long work counts as a transfer."""
        self._is_busy = is_busy
        if is_blocked != self._is_blocked:
            self._is_blocked = is_blocked
            self._renew()

    def give_up(self, error: LeaseExpiredError) -> None:
        """End the incarnation because its training hangs. A last, short lease tells the peers why."""
        with self._write_lock:
            if self._closing.is_set():
                return
            self._closing.set()
            with contextlib.suppress(PeersError):
                last = self._next_lease(self.side())
                last = msgspec.structs.replace(last, phase=next_phase(last.phase, OwnEvent.HANGS))
                self._bus.renew_lease(last, min(self._lease_s, HUNG_LEASE_S), may_restore=False)
        self._fail(error)

    def close(self) -> None:
        """Stop the heartbeat and release the lease. No thread writes it afterwards."""
        self._closing.set()
        if self._heartbeat_thread.is_alive():
            self._heartbeat_thread.join(5.0)
        with self._write_lock:
            self._bus.release_lease()

    # --- the heartbeat ------------------------------------------------------------------------

    def _renew(self) -> None:
        try:
            with self._write_lock:
                if self._closing.is_set():
                    return
                side = self.side()
                with self._lock:
                    lease = self._lease = self._next_lease(side)
                # The monotonic clock stands still while the machine is suspended.
                may_restore = max(self._now() - self._renewed_at, time.time() - self._renewed_at_wall) <= self._lease_s
                state = self._bus.renew_lease(lease, self._lease_s, may_restore)
                if state == "taken" and self._reclaim(lease):
                    state = "held"
            if state == "restored":
                # Redis lost its keys, but the others have not dropped this worker yet.
                self._bus.put_state({"hello": self._hello})
        except BusError as error:
            self._outage.fails(f"{error}; trying again")
            return
        except (LeaseExpiredError, SetupError) as error:
            self._fail(error)
            return
        self._outage.record_success()
        if state in ("held", "restored"):
            self._renewed_at, self._renewed_at_wall = self._now(), time.time()
            return
        worker = self._bus.worker
        if state == "taken":
            self._fail(BusError(f"another process has taken over worker {worker}; this process stops", TAKEN_OVER))
        else:
            self._fail(AwayError(f"worker {worker} was away for longer than its lease of {self._lease_s:g} s"))

    def _reclaim(self, lease: Lease) -> bool:
        """Reclaim the number from the replaced worker, whose last renewal may have raced with the claim."""
        replaced = self.replaced
        if replaced is None or not self._bus.may_take_over:
            return False
        try:
            self._bus.acquire_lease(lease, self._lease_s, lambda old: old.incarnation == replaced.incarnation)
        except DuplicateError:
            return False
        return True

    def _next_lease(self, side: Side | None) -> Lease:
        """Return the lease with an incremented beat, which also shows a transfer, and the current time."""
        me = self._lease.worker
        heard = [*self._lease.heard, *[0] * (me + 1 - len(self._lease.heard))]
        heard[me] = EXIT_HEARTBEAT if self._lease.is_leaving else int(time.time())
        before, self._moved_bytes = self._moved_bytes, moved_bytes(self._bus)
        is_transfer = self._is_busy or self._moved_bytes - before >= MIN_TRANSFER_BYTES
        beat = (self._lease.beat & ~(BLOCKED_BEAT | RUINED_BEAT)) + 1 + (TRANSFER_BEAT if is_transfer else 0)
        beat |= BLOCKED_BEAT if self._is_blocked else 0
        beat |= RUINED_BEAT if self.is_ruined() else 0
        return msgspec.structs.replace(self._lease, beat=beat, heard=heard, side=side)

    def _fail(self, error: PeersError) -> None:
        self._closing.set()
        self._failure = error
        self._on_failure(error)

    def _heartbeat_loop(self) -> None:
        # Retry more often during an outage: the others cannot see this worker until its lease is rewritten.
        while not self._closing.wait(min(1.0 if self._outage.is_on else 5.0, heartbeat_s(self._lease_s))):
            self._renew()


def heartbeat_s(lease_s: float) -> float:
    """Return the renewal interval for a lease of this duration."""
    return min(lease_s / 4, 5.0)


def live_leases(bus: Bus, peers: Collection[int] | None = None) -> dict[int, Lease]:
    """The leases that these peers hold, by default all that the bus follows. A node that does not answer has none."""
    return {peer: lease for peer, lease in poll_leases(bus, peers).items() if lease is not None}


def poll_leases(bus: Bus, peers: Collection[int] | None = None) -> dict[int, Lease | None]:
    """Like `live_leases`, with None for each peer whose node answers and has no lease."""

    def read(server: int) -> Mapping[int, Lease | None]:
        with contextlib.suppress(BusError):
            return bus.get_leases(server, watched[server])
        return {}

    watched = [[peer for peer in group if peers is None or peer in peers] for group in bus.servers]
    vacant: dict[int, Lease | None] = {peer: None for group in watched for peer in group if peer in bus.unlocated_peers}
    answers = ask_all(read, [server for server, group in enumerate(watched) if group and group[0] not in vacant])
    return vacant | {peer: lease for leases in answers for peer, lease in leases.items()}
