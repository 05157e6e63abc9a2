"""One worker's side of a group that all-reduces, from hello to goodbye. Callers need no locks.

    group.submit(7, term)                 returns at once; a thread does the rest
    for result in group.collect(7): ...   waits for the decisions up to round 7
    group.admit(results, 7)               the joiners that these name take part from round 8
    group.serve(make_state)               their helper sends its state

A joiner asks one member for its state, and that member names the joiner in its votes. So all members learn of it from
the same decision, and admit it after the same round. They then wait for it.

In a stream they do not. The decision itself admits the joiner, to the first operation that no member can have begun.
The joiner follows with empty contributions, and its helper sends the vectors once the operations before that are
decided.

Invariants: all members submit the same operations in the same order. Only in a stream is an operation pending at an
admission. Such an operation admits nobody, because the joiner never sees it.
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np

from peers.all_reduce.agreement import Operation
from peers.all_reduce.ballots import Ballots
from peers.all_reduce.layout import LANES, ReduceLayout
from peers.all_reduce.reducer import Pending, Reducer, Result, measures_of
from peers.all_reduce.transfer import Residuals, Term, WeightedReduce, Wire
from peers.bus.interface import Bus
from peers.bus.states import Vectors
from peers.codecs.registry import CODECS
from peers.membership.join import SECOND, Joiner, JoinState
from peers.membership.roster import Roster
from peers.membership.start import Start
from peers.options import Options
from peers.session.session import Session
from peers.types import Count, Short
from peers.vectors.buffers import BufferPool
from peers.vectors.reduce import mean
from peers.vectors.update_filter import UpdateFilter
from peers.wire.layout import MIN_PAYLOAD_BYTES, payload_sizes
from peers.wording import names

# A reader needs only the latest votes. The rest is room for hello, stop and goodbye.
OUTBOX_VOTES = 256
# No round has so many operations.
LAST_TURN = 2**20

MakeState = Callable[[], tuple[Vectors, dict[str, Any]]]
Load = Callable[[Vectors, dict[str, Any]], None]


class Welcome(msgspec.Struct, forbid_unknown_fields=True):
    """What a helper sends with its vectors: after which round and operation the joiner takes part, and with whom."""

    round: Count
    latest: Operation
    members: list[tuple[Count, Short]]
    stop_at: Count | None
    values: dict[str, Any]


class _Admission(NamedTuple):
    """A worker's incarnation that takes part after a round, and after the operation `since`."""

    peer: int
    incarnation: str
    round: int
    since: Operation


class Group:
    """See the module's description.

    Args:
        bus: this worker's bus, which follows all others. Call the rendezvous's `claim` and `meet` before `start`.
        reduce: reduces the contributions of a chunk; it must work coordinate by coordinate.
        stream_slack: the slack of a stream; else None.

    Attributes:
        roster: the peers; the main thread waits on it.
        seats: the number of workers that the run has room for.
        pending: the submitted operations that have not been collected, oldest first.
        residuals: this worker's as an owner, after the latest collected operation.
        started_after: this worker's last round without a contribution.
        downloaded: the last round in the vectors with which it has joined.
    """

    def __init__(
        self,
        bus: Bus,
        layout: ReduceLayout,
        reduce: WeightedReduce,
        options: Options,
        log: Callable[[str], None],
        stream_slack: int | None = None,
    ):
        self._is_stream = stream_slack is not None
        self._bus, self._log = bus, log
        self.worker = bus.worker
        self.roster = Roster([peer for group in bus.servers for peer in group], options, log)
        self.seats = 1 + len(self.roster.peers)
        self._screen = UpdateFilter(bus.worker, 0.0, options.offences, log=log)
        self._ballots = Ballots(bus.worker, self.roster, self._screen.note_invalid)
        self._session = Session(bus, layout, self._ballots, options, log, BufferPool(0))
        self.divergence = self._session.divergence
        wire = Wire(bus, layout, reduce, self._ballots.count)
        self._reducer = Reducer(wire, self._session, self._ballots, options, log)
        if stream_slack is not None:
            self._reducer.on_decided = partial(self._admit_ahead, max(1, min(stream_slack, LANES)) - 1)
        self.pending: deque[Pending] = deque()
        self.residuals: Residuals = {}
        # The admitted joiners that wait for this worker's state, and in a stream those that wait for its second one.
        self._unserved: list[_Admission] = []
        self._welcomed: list[_Admission] = []
        # The round of the latest admission.
        self._admitted_after = 0
        self.started_after = self.downloaded = 0
        self._latest = self._collected = Operation(0)
        state_payloads = payload_sizes(layout.state_size, CODECS["raw"])
        bus.configure(OUTBOX_VOTES + 4 * len(state_payloads), max(MIN_PAYLOAD_BYTES, *state_payloads))

    # --- start --------------------------------------------------------------------------------

    def start(
        self,
        start: Start,
        round: int,
        sizes: dict[str, int],
        load: Load,
        delay: int = 0,
        follow: Callable[[], None] | None = None,
        unwanted: Collection[str] = (),
    ) -> int:
        """Follow the peers and publish hello. Returns the round after which this worker takes part.

        Args:
            round: the last round of the loaded checkpoint; 0 for a fresh start.
            sizes, load: for a join, the sizes of the helper's vectors by name, and the function that adopts them.
            delay: how many rounds after its submission a member collects an operation.
            follow: in a stream, called often during a joiner's download.
            unwanted: for a join, the vectors of `sizes` that the helper need not send.

        Raises:
            StalledError, BusError, MessageError: for a join, the helper's state did not arrive. The members may wait
                for this incarnation, so repeat the rendezvous with a new one.
        """
        self._session.hello(round, start.kind == "join")
        self.started_after = round
        if start.kind == "join":
            self._join(start, sizes, load, delay, follow, unwanted)
        else:
            self._read_members(start.incarnations)
        return self.started_after

    def _read_members(self, members: dict[int, str]) -> None:
        self._reducer.since, self._reducer.residuals = self._latest, self.residuals
        with self.roster.lock:
            for peer, incarnation in members.items():
                self._bus.follow(peer, incarnation)
                self._ballots.admit(peer, incarnation, self.started_after)
        self._session.read(members)

    def _join(
        self,
        start: Start,
        sizes: dict[str, int],
        load: Load,
        delay: int,
        follow: Callable[[], None] | None,
        unwanted: Collection[str],
    ) -> None:
        members: dict[int, str] = {}

        def welcome(state: JoinState) -> None:
            facts = msgspec.convert(state.facts, Welcome)
            members.update(one for one in facts.members if one[0] in self.roster.peers)
            self._latest = facts.latest
            self._admitted_after = self.started_after = facts.round
            if facts.stop_at is not None:
                self.roster.stop(facts.stop_at)

        def adopt(state: JoinState) -> int:
            facts = msgspec.convert(state.facts, Welcome)
            load(state.vectors, facts.values)
            self.downloaded = facts.round
            return self.started_after

        def enter() -> None:
            self._read_members(members)
            self._session.hello(self.started_after, is_joining=False)

        ask = partial(self._session.ask_for_state, unwanted=unwanted)
        joiner = Joiner(sizes, ask, adopt, welcome, enter, follow, delay, unwanted=unwanted)
        self._session.handshake.join(start, joiner)

    def has_begun(self, round: int) -> bool:
        """Whether a member that is not following has announced a round."""
        with self.roster.lock:
            return any(
                self.roster.peers[peer].since < round <= self.roster.peers[peer].clock for peer in self.members()
            )

    def announce(self, round: int, is_following: bool) -> None:
        """Publish that this worker has reached a round; its vote may have to wait for earlier operations."""
        self._session.publish("clock", round, {"is_following": is_following})
        if is_following:
            self.started_after = round

    # --- operations ---------------------------------------------------------------------------

    def submit(self, round: int, term: Term) -> None:
        """Begin an operation. The memory of the contribution's payloads must not change until it has been collected."""
        self._latest = max(Operation(round), Operation(self._latest.round, self._latest.turn + 1))
        self.pending.append(Pending(self._latest, term))
        self._reducer.submit(self.pending[-1])

    def collect(self, round: int) -> list[Result]:
        """Wait for the pending operations up to a round, and return their results in order.

        Raises:
            StalledError: a live member made no progress for the stall timeout.
            LeaseExpiredError: the others have continued without this worker.
            PeersError: the first failure of another thread.
        """
        self.roster.check()
        results = []
        while self.pending and self.pending[0].operation.round <= round:
            oldest = self.pending[0]
            with self.roster.awaiting(partial(self._ballots.late, oldest.operation)):
                self.roster.until(partial(_is_decided, oldest), self._reducer.describe)
            assert oldest.result is not None
            results.append(oldest.result)
            self._collected = self.pending.popleft().operation
            self.residuals = oldest.result.residuals
            self._note_left_out(oldest.result)
        return results

    def _note_left_out(self, result: Result) -> None:
        round = result.operation.round
        self.divergence.leave_out(self.worker, round, measures_of(result.votes))
        if workers := [worker for worker, vote in result.votes.items() if not vote.is_finite]:
            self._ballots.count("not_finite", len(workers))
            self._log(f"round {round}: the values of worker {names(workers)} are not finite; left out")
        elif result.values is None and result.weights:
            self._ballots.count("not_finite")
            self._log(f"round {round}: the result is not finite; left out")

    def average(self, round: int, values: np.ndarray) -> np.ndarray:
        """Average a small vector, float32 (layout.state_size,), which each member sends to all others."""
        if not values.size:
            return values
        own = values.copy()
        self._session.publish("state", round, own)

        def missing() -> list[int]:
            # A peer that was admitted in this round sends no state for it.
            peers = set(self._ballots.live_members()) & set(self.roster.members(round))
            return [peer for peer in peers if self._ballots.get("state", peer, round) is None]

        if round > self.started_after:
            with self.roster.awaiting(missing):
                self.roster.until(lambda: not missing(), lambda: f"the buffers of worker {names(missing())}")
        states = {item.sender: item.values for item in self._ballots.take("state", round) if item.round == round}
        states[self.worker] = own
        return mean([states[worker] for worker in sorted(states)])

    def members(self) -> list[int]:
        """The live peers that are members."""
        with self.roster.lock:
            return self._ballots.live_members()

    # --- joiners ------------------------------------------------------------------------------

    def admit(self, results: Sequence[Result], round: int) -> None:
        """Admit the joiners that the results name to the rounds after this one."""
        if self._is_stream:
            # The decisions have admitted them already; see `_admit_ahead`.
            return
        for result in results:
            for helper, vote in result.votes.items():
                self._admit(dict(vote.joiners), helper, round, self._latest)

    def _admit_ahead(self, rounds: int, result: Result) -> None:
        """In a stream: admit the joiners that a result names after so many further rounds."""
        if result.operation.round > self._admitted_after:
            since = Operation(result.operation.round + rounds, LAST_TURN)
            for helper, vote in result.votes.items():
                self._admit(dict(vote.joiners), helper, since.round, since)

    def admit_alone(self, round: int) -> bool:
        """If no other member lives, admit the waiting joiners and discard what is pending; returns if it did."""
        with self.roster.lock:
            joiners = {} if self._ballots.live_members() else self._ballots.joiners()
        if joiners:
            self.collect(self._latest.round)
            self._admit(joiners, self.worker, round, self._latest)
        return bool(joiners)

    def _admit(self, joiners: dict[int, str], helper: int, round: int, since: Operation) -> None:
        with self.roster.lock:
            for peer, incarnation in joiners.items():
                if peer == self.worker or self._ballots.members.get(peer) == incarnation:
                    continue
                assert self._is_stream or not self.pending, "a joiner cannot take part in a pending operation"
                self._ballots.admit(peer, incarnation, round, since)
                self._admitted_after = round
                if helper == self.worker:
                    self._unserved.append(_Admission(peer, incarnation, round, since))

    def serve(self, make_state: MakeState) -> None:
        """Send this worker's state to the admitted joiners that have asked it. Call it before the next `submit`.

        Args:
            make_state: returns float32 vectors by name, and a small dict. They may change again when this returns.
        """
        with self.roster.lock:
            joiners, self._unserved = self._unserved, []
        if joiners:
            self._post(joiners, make_state())
            # The next operation waits for the joiner anyway, and so the vectors need no copy.
            self._session.drain()

    def serve_stream(self, make_state: Callable[[list[Result]], tuple[Vectors, dict[str, Any]]]) -> None:
        """Like `serve`, in a stream. `make_state` returns copies, to which it has applied these uncollected results."""
        with self.roster.lock:
            joiners, self._unserved = self._unserved, []
        self._post(joiners, ({}, {}))
        self._welcomed += joiners

        for joiner in list(self._welcomed):
            missed = [one.result for one in self.pending if one.operation <= joiner.since]
            results = [result for result in missed if result is not None]
            if self._latest.round >= joiner.round and len(results) == len(missed):
                self._welcomed.remove(joiner)
                self._post(
                    [joiner._replace(round=max(joiner.round, self._collected.round))], make_state(results), SECOND
                )

    def _post(self, joiners: list[_Admission], state: tuple[Vectors, dict[str, Any]], number: int = 0) -> None:
        for joiner in joiners:
            with self.roster.lock:
                members = [*self._ballots.members.items(), (self.worker, self._bus.incarnation)]
            facts = msgspec.to_builtins(Welcome(joiner.round, joiner.since, members, self.roster.stop_at, state[1]))
            self._session.handshake.give(joiner.peer, joiner.incarnation, state[0], facts.copy, number)

    # --- end ----------------------------------------------------------------------------------

    def ask_to_stop(self, step: int) -> None:
        """Propose that all workers stop after a step that none of them can finish before this worker's next one."""
        self.roster.stop(step)
        self._session.publish("stop", step, {})

    def finish(self, round: int) -> None:
        """Say goodbye after the last round, and wait for the members that may still need this worker's votes."""
        self._reducer.close()
        if missing := self._session.finish(round, lambda: self._ballots.undecided(self._latest)):
            self._ballots.count("unfinished", missing)

    def leave(self, round: int) -> None:
        """Say goodbye in the middle of the run. The members decide the pending operations without this worker."""
        self._reducer.close()
        self._session.leave(round)

    def close(self) -> None:
        """Stop the threads. The caller closes the bus."""
        self._reducer.close()
        self._session.close()

    def stats(self) -> dict[str, Any]:
        """See `peers.session.session.Session.stats`. `repeated_ballots` counts the tries after a loss."""
        return self._session.stats(self._screen) | {"repeated_ballots": self._reducer.repeated}


def _is_decided(pending: Pending) -> bool:
    return pending.result is not None
