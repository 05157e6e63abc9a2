"""The handshake by which a worker joins a running group. Each pattern has its own payload, and its own admission.

    joiner:  request -> read the welcome -> load the vectors -> enter the rounds        `Handshake.join`
    helper:  admit the joiner between two rounds -> post the state                      `Handshake.give`

The state is on a board named after the joiner's incarnation, and the joiner reads it while it is being written. The
joiner's lease has the phase `joining` until it has the state (`LeaseKeeper.joined`).

In a stream nobody waits for a download. The first state has no vectors, and only tells the joiner its round. It then
follows the rounds without contributing, while it reads the vectors from a second state.

Invariants: a state stays as long as its joiner lives and needs it, and no longer. No limit applies to the duration of
a transfer, only to the time without progress. A broken connection loses no entry that has arrived. Ruined weights are
never posted.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import msgspec

from peers.bus.interface import Bus
from peers.bus.states import POLL_S, Download, Vectors, post_state, state_layout
from peers.errors import BusError, MessageError, PeersError, StalledError
from peers.membership.lease import heartbeat_s, live_leases
from peers.membership.processes import is_dead
from peers.membership.roster import Roster
from peers.membership.start import Start
from peers.options import Options
from peers.types import Lease, RoundQuery
from peers.vectors.divergence import DivergenceWatch
from peers.wire.layout import WholeVectors

# The longest interval between two polls of a lease during a transfer.
LEASE_POLL_S = 1.0
# A helper whose lease has shown this many further steps has missed the request.
MAX_UNSERVED_STEPS = 3
# The number of the second state on a joiner's board.
SECOND = 1

# What a helper adds to the small dict of its state, and what a joiner does with that.
Give = Callable[[], dict[str, Any]]
Take = Callable[[dict[str, Any]], None]


def take_nothing(facts: dict[str, Any]) -> None:
    """The `Take` of a joiner that needs only the vectors."""


class JoinState(NamedTuple):
    """A helper's state: float32 vectors by name, and a small dict that the reader must validate."""

    helper: int
    vectors: Vectors
    facts: dict[str, Any]


@dataclass(frozen=True)
class Joiner:
    """A pattern's part in a join. `welcome` and `load` raise the usual errors of invalid data, such as KeyError.

    Attributes:
        sizes: of the helper's vectors, by name.
        ask: requests the state of a helper.
        load: adopts the vectors, and returns the round after which this worker takes part.
        welcome: adopts the round and the members, from the first state.
        enter: begins to read the members, and tells them that this worker has arrived.
        follow: in a stream, passes the rounds during the download; else None.
        delay: how many further steps a helper takes before it serves a request.
        may_ask_others: whether nobody waits for this incarnation once it has asked; see `await_state`.
        unwanted: the vectors of `sizes` that `ask` declines. `load` never gets them.
    """

    sizes: Mapping[str, int]
    ask: Callable[[int], None]
    load: Callable[[JoinState], int]
    welcome: Callable[[JoinState], None] = lambda state: None
    enter: Callable[[], None] = lambda: None
    follow: Callable[[], None] | None = None
    delay: int = 0
    may_ask_others: bool = False
    unwanted: Collection[str] = ()


class Handshake:
    """Both sides of a join, for one incarnation.

    Args:
        submit: queues a job for the sender thread.
        unwanted_by: returns the vectors that a peer's incarnation has declined.
    """

    def __init__(
        self,
        bus: Bus,
        fingerprint: bytes,
        roster: Roster,
        divergence: DivergenceWatch,
        options: Options,
        log: Callable[[str], None],
        submit: Callable[[Callable[[], None]], None],
        unwanted_by: Callable[[int, str], Collection[str]],
    ):
        self._bus, self._fingerprint, self._roster = bus, fingerprint, roster
        self._options, self._log, self._submit = options, log, submit
        self._divergence = divergence
        self._unwanted_by = unwanted_by
        self._states = JoinStates(bus, options.lease_s)

    def join(self, start: Start, joiner: Joiner) -> None:
        """Raises StalledError, BusError, MessageError: no usable state has arrived; repeat the rendezvous."""
        assert start.helper is not None, "a join needs a helper"
        helpers = {start.helper: start.incarnations[start.helper]}
        try:
            self._join(helpers | (start.incarnations if joiner.may_ask_others else {}), joiner)
        except MessageError:
            if (lease := _read_lease(self._bus, start.helper)) is not None and lease.is_ruined:
                raise MessageError("refused", f"the training of worker {start.helper} has diverged") from None
            raise

    def _join(self, helpers: dict[int, str], joiner: Joiner) -> None:
        bus, roster, options = self._bus, self._roster, self._options
        layout = state_layout(self._fingerprint, joiner.sizes)
        first = layout if joiner.follow is None else state_layout(self._fingerprint, {})

        state = await_state(bus, first, roster, options, helpers, joiner.ask, self._log, joiner.delay, joiner.unwanted)
        with _checking_state(state.helper):
            joiner.welcome(state)
        if joiner.follow is None:
            self._load(joiner, state)
            joiner.enter()
            return

        joiner.enter()
        source = state.helper, helpers[state.helper]
        second = _download(bus, layout, roster, options, source, joiner.delay, joiner.unwanted, SECOND, joiner.follow)
        self._load(joiner, JoinState(state.helper, *second))

    def _load(self, joiner: Joiner, state: JoinState) -> None:
        with _checking_state(state.helper):
            round = joiner.load(state)
        self._log(f"took the state of worker {state.helper} at round {round}")

    def give(self, peer: int, incarnation: str, vectors: Vectors, facts: Give, number: int = 0) -> None:
        """Post a state for an incarnation of a peer, after all earlier messages. The sender thread calls `facts`."""
        if self._divergence.health.is_ruined:
            # The members may already wait for the joiner. It rejects an empty state at once.
            vectors, facts = {}, dict
        unwanted = self._unwanted_by(peer, incarnation)
        self._submit(lambda: self._states.put(self._fingerprint, peer, incarnation, vectors, facts(), number, unwanted))

    def close(self) -> None:
        self._states.close()


def await_state(
    bus: Bus,
    layout: WholeVectors,
    roster: Roster,
    options: Options,
    helpers: Mapping[int, str],
    ask: Callable[[int], None],
    log: Callable[[str], None],
    delay: int = 0,
    unwanted: Collection[str] = (),
) -> JoinState:
    """Download a state from the first helper that can deliver one.

    A state that is complete on a dead helper's node is still read. If it is lost, the download begins again with the
    next helper that is training, because two workers' states differ.

    Args:
        roster: ends the wait if another thread fails, and times it.
        helpers: the incarnation of each peer that may help, in order of preference. Give only one if the others wait
            for this incarnation once it has asked: they could not serve it, so it must meet them as a new incarnation.
        ask: requests the state of a helper.
        delay: how many further steps a helper takes before it serves a request.
        unwanted: the vectors of the layout that may be missing, and that the result never has.

    Raises:
        StalledError, MessageError: no helper has delivered; the error is that of the last one asked.
    """
    failure: PeersError | None = None
    for helper, incarnation in helpers.items():
        if failure is None:
            log(f"the others are training; asking worker {helper} for its state")
        elif _is_training(_read_lease(bus, helper), incarnation):
            log(f"{failure}; asking worker {helper} for its state")
        else:
            continue
        ask(helper)
        try:
            return JoinState(helper, *_download(bus, layout, roster, options, (helper, incarnation), delay, unwanted))
        except (StalledError, MessageError) as error:
            roster.check()
            failure = error
    assert failure is not None, "a join needs a helper"
    raise failure


def _download(
    bus: Bus,
    layout: WholeVectors,
    roster: Roster,
    options: Options,
    source: tuple[int, str],
    delay: int,
    unwanted: Collection[str],
    number: int = 0,
    on_poll: Callable[[], None] = lambda: None,
) -> tuple[Vectors, dict[str, Any]]:
    """Read a state of one helper's incarnation, for as long as it arrives or the helper can still post it."""
    helper, incarnation = source
    query = RoundQuery(incarnation, number, number, bus.incarnation)
    download = Download(bus, layout, helper, query, is_awaited=True, optional=unwanted)
    timer = roster.start_timer(lambda: f"the state of worker {helper} ({download.share:.0%} has arrived)")
    hopeful_at = time.monotonic()

    def note_progress() -> None:
        nonlocal hopeful_at
        on_poll()
        hopeful_at = time.monotonic()
        roster.check()
        timer.tick()

    next_poll_at = hopeful_at + options.stall_timeout_s / 4
    steps = set[int]()
    while True:
        roster.check()
        on_poll()
        # Read the lease before the board: a worker posts before it releases its lease.
        lease = _read_lease(bus, helper)
        with contextlib.suppress(BusError):
            if (state := download.resume(note_progress)) is not None:
                return _without(state[0], unwanted), state[1]
        if lease is not None and lease.incarnation != incarnation:
            raise StalledError(f"worker {helper} was restarted before its state had arrived")

        if lease is not None and _is_training(lease, incarnation):
            steps.add(lease.step)
            if download.share or len(steps) <= MAX_UNSERVED_STEPS + delay:
                hopeful_at = time.monotonic()
        if time.monotonic() - hopeful_at > options.lease_s:
            what = "is gone, and only a part of its state has arrived" if download.share else "has not sent its state"
            raise StalledError(f"worker {helper} {what}")

        if time.monotonic() >= next_poll_at:
            # The helper serves between two steps, and its step may be waiting for another worker's transfer.
            next_poll_at = time.monotonic() + options.stall_timeout_s / 4
            roster.note_leases(live_leases(bus))
        timer.tick()
        time.sleep(POLL_S)


def _without(vectors: Vectors, unwanted: Collection[str]) -> Vectors:
    return {name: vector for name, vector in vectors.items() if name not in unwanted}


@contextlib.contextmanager
def _checking_state(helper: int) -> Iterator[None]:
    """Wrap the use of a helper's state. Raises MessageError: it is invalid."""
    try:
        yield
    except (msgspec.ValidationError, KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        raise MessageError("malformed", f"the state of worker {helper} is invalid: {error}") from None


def _read_lease(bus: Bus, peer: int) -> Lease | None:
    """A peer's lease; None also if its node does not answer."""
    return live_leases(bus, [peer]).get(peer)


def _is_training(lease: Lease | None, incarnation: str) -> bool:
    return lease is not None and lease.incarnation == incarnation and lease.is_training and not is_dead(lease)


class JoinStates:
    """The states that a worker posts for joining peers. A thread deletes each when its joiner no longer needs it."""

    def __init__(self, bus: Bus, lease_s: float):
        self._bus = bus
        self._lease_s = lease_s
        self._closing = threading.Event()
        self._threads: list[threading.Thread] = []

    def put(
        self,
        fingerprint: bytes,
        peer: int,
        incarnation: str,
        vectors: Vectors,
        facts: dict[str, Any],
        number: int = 0,
        unwanted: Collection[str] = (),
    ) -> None:
        """Write a state for this incarnation of a peer. Call it on the sender thread. Raises as `Bus.post`."""
        # The size of the chunks follows all vectors, as at the joiner.
        layout = state_layout(fingerprint, {name: vector.size for name, vector in vectors.items()})
        post_state(self._bus, layout, incarnation, number, _without(vectors, unwanted), facts, kept=1 + number)
        thread = threading.Thread(target=self._keep, args=(peer, incarnation), name="degan-join-state", daemon=True)
        thread.start()
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]

    def close(self) -> None:
        """Stop the threads. A state that is still needed stays on the node, until this worker's keys expire."""
        self._closing.set()
        for thread in self._threads:
            thread.join(5.0)

    def _keep(self, peer: int, incarnation: str) -> None:
        seen_at = time.monotonic()
        while not self._closing.wait(min(LEASE_POLL_S, heartbeat_s(self._lease_s))):
            lease = _read_lease(self._bus, peer)
            if lease is None:
                # The joiner survives an outage of its node that is shorter than a lease.
                is_needed = time.monotonic() - seen_at <= self._lease_s
            else:
                seen_at = time.monotonic()
                is_asked = lease.is_joining and lease.helper in (None, self._bus.worker)
                is_needed = lease.incarnation == incarnation and is_asked
            if not is_needed:
                # The heartbeat and the sender thread report a failure of this worker's node.
                with contextlib.suppress(PeersError):
                    self._bus.delete_board(incarnation)
                return
