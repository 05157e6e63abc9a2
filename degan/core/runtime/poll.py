"""A poll at a sync point: the workers pool one metric each, and all make the same choice from them.

A worker posts its metric on a board, merges the boards that it can read into its own, and posts again; on a graph the
metrics spread that way. The poll is decided once every worker that any peer has seen alive has an entry. A worker that
finds a peer's choice for this step or a later one adopts it, so late and returning workers agree too.

A failed read is no evidence that a peer is gone: it may be choosing with this worker's metric at that moment. A peer
whose node does not answer is awaited until the membership drops it.

`decide` waits for the choice. `submit` runs the same poll on a thread, so that the worker can train meanwhile.
"""

import contextlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from typing import Protocol

import msgspec

from degan.core.runtime.connect import fingerprint
from degan.settings import between_workers
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.values import Count
from peers import activity
from peers.board import MAX_POLL_S, Board, Wait
from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.bus.states import state_layout
from peers.errors import BusError, MessageError
from peers.membership.lease import poll_leases
from peers.types import Lease, MembershipView

# How long the last post stays readable after a worker has exited.
POST_TTL_S = 600.0
# The longest wait for a silent node, in leases. On a changing graph, no worker's membership may be watching that node.
MAX_SILENT_LEASES = 2
# How long a worker that ends waits for the thread of an open poll.
CLOSE_TIMEOUT_S = 2.0


class HasStep(Protocol):
    @property
    def step(self) -> int: ...


class HasWorker(Protocol):
    @property
    def worker(self) -> int: ...


class PollPost[Choice: HasStep, Figure: HasWorker](msgspec.Struct, frozen=True):
    """What a worker knows of the poll after `step`.

    Attributes:
        choice: its newest one.
        figures: those that it has received.
        heard: the workers with an entry: they have posted a metric, have none, or are gone.
        awaited: the workers that any peer has seen alive.
    """

    step: Count
    choice: Choice
    figures: list[Figure] = []
    heard: frozenset[Count] = frozenset()
    awaited: frozenset[Count] = frozenset()


@dataclass(frozen=True)
class Reply[Choice: HasStep, Figure: HasWorker]:
    """What a peer's node shows: whether the peer takes part in polls, and its newest post."""

    is_live: bool
    post: PollPost[Choice, Figure] | None


class Poll[Choice: HasStep, Figure: HasWorker]:
    """One worker's side of the polls of one kind. Not thread-safe: only `result` or `close` may follow `submit`.

    Args:
        membership: returns this worker's current view of its peers; with `submit`, on any thread.
        is_stopped: whether the user has asked this worker to leave.

    Attributes:
        board_name, subject, post_type: a subclass names its board, a metric for the log, and the type of a post.
        all_have_boards: whether a live worker without a board is about to post one, and so is awaited.
    """

    board_name: str
    subject: str
    post_type: type[PollPost[Choice, Figure]]
    all_have_boards = True

    def __init__(
        self,
        bus: Bus,
        membership: Callable[[], MembershipView],
        settings: Experiment,
        log: Callable[[str], None],
        is_stopped: Callable[[], bool],
    ):
        self._bus = bus
        self._membership = membership
        self._settings = settings
        self._log = log
        self._is_leaving = is_stopped
        self._is_closed = False
        self._open: Future[Choice] | None = None
        self._board = Board(bus, self.board_name, state_layout(fingerprint(between_workers(settings)), {}), kept=2)
        self._posted: PollPost[Choice, Figure] | None = None
        # The boards of an earlier run of the same name may still be there.
        self._incarnations: dict[int, str] = {}

    def begin(self, step: int, choice: Choice) -> None:
        """Make the other workers wait for this worker's metrics, from the poll after `step` on. Raises BusError."""
        self._post(PollPost(step, choice, heard=frozenset([self._bus.worker])))
        self._read_all()

    def newest(self, choice: Choice) -> Choice:
        """Merge a choice with those that the peers have posted. It waits only for the members' nodes to answer."""
        answered: set[int] = set()
        for waited_s in Wait(MAX_SILENT_LEASES * self._settings.bus.lease_s):
            activity.current().note_waiting(waited_s)
            for peer, reply in self._read_all().items():
                answered.add(peer)
                if reply.post is not None:
                    choice = self._merge_choices(choice, reply.post.choice)
            if answered.issuperset(self._membership().live) or self._is_stopped():
                break
        return choice

    def decide(
        self,
        step: int,
        choice: Choice,
        figure: Figure | None,
        choose: Callable[[Choice, list[Figure]], Choice],
        timeout_s: float | None = None,
    ) -> Choice:
        """The choice after `step`; an earlier one if the user stops this worker meanwhile. Raises BusError.

        Args:
            choose: a pure function of the newest choice and of all metrics, in any order.
            timeout_s: how long to wait for a live peer; by default it follows the calling thread's pace.
        """
        mine = PollPost(step, choice, [figure] if figure else [], frozenset([self._bus.worker]))
        replied_s = {peer: 0.0 for peers in self._bus.servers for peer in peers}
        for waited_s in Wait(timeout_s or self._backstop_s()):
            activity.current().note_waiting(waited_s)
            replies = self._read_all()
            replied_s |= dict.fromkeys(replies, waited_s)
            silent_s = {peer: waited_s - at_s for peer, at_s in replied_s.items() if peer not in replies}
            mine = self._merge_posts(self._note_silent(mine, silent_s), replies)
            missing = mine.awaited - mine.heard
            if self._settles(mine.choice, step) or not missing or self._is_stopped():
                break
            self._post(mine)
        else:
            names = ", ".join(map(str, sorted(missing)))
            when = f"{self._settings.unit} {step}"
            self._log(f"no {self.subject} of {when} arrived from worker {names}; choosing without it")

        if not self._settles(mine.choice, step) and not (missing and self._is_stopped()):
            mine = msgspec.structs.replace(mine, choice=choose(mine.choice, mine.figures))
        mine = msgspec.structs.replace(mine, choice=self._succeed(choice, mine.choice))
        self._post(mine)
        return mine.choice

    def submit(
        self, step: int, choice: Choice, figure: Figure | None, choose: Callable[[Choice, list[Figure]], Choice]
    ) -> None:
        """Begin `decide` on a thread; `result` returns its choice."""
        future = self._open = Future[Choice]()
        timeout_s = self._backstop_s()

        def run() -> None:
            try:
                future.set_result(self.decide(step, choice, figure, choose, timeout_s))
            except Exception as error:  # `result` raises it.
                future.set_exception(error)

        threading.Thread(target=run, name="degan-poll", daemon=True).start()

    @property
    def is_open(self) -> bool:
        """Whether `result` is still to follow a `submit`."""
        return self._open is not None

    def result(self) -> Choice:
        """Wait for the poll of `submit`, which has its own deadline. Raises BusError."""
        future = self._open
        assert future is not None, "a poll was submitted"
        began_s = time.monotonic()
        while not future.done():
            activity.current().note_waiting(time.monotonic() - began_s)
            activity.safe_point()
            wait([future], MAX_POLL_S)
        self._open = None
        return future.result()

    def close(self) -> None:
        """Give up the poll of `submit`, if it is still open."""
        self._is_closed = True
        if self._open is not None:
            wait([self._open], CLOSE_TIMEOUT_S)

    def _is_stopped(self) -> bool:
        return self._is_closed or self._is_leaving()

    def _backstop_s(self) -> float:
        return activity.current().backstop_s(self._settings.bus.stall_timeout_s)

    def end(self) -> None:
        """Let slower workers read the last post after this worker's end."""
        self.close()
        if self._posted is not None:
            with contextlib.suppress(BusError):
                self._board.keep(POST_TTL_S)

    def _note_silent(self, mine: PollPost[Choice, Figure], silent_s: dict[int, float]) -> PollPost[Choice, Figure]:
        """This worker's post with what the membership knows of the peers that have been silent for so many seconds."""
        view = self._membership()
        members = silent_s.keys() & {*view.live, *view.returning}
        lost = (silent_s.keys() & view.lost) - members
        limit_s = MAX_SILENT_LEASES * self._settings.bus.lease_s
        overdue = {peer for peer, seconds in silent_s.items() if seconds > limit_s}
        return msgspec.structs.replace(mine, heard=mine.heard | lost | overdue, awaited=mine.awaited | members)

    def _merge_posts(
        self, mine: PollPost[Choice, Figure], replies: dict[int, Reply[Choice, Figure]]
    ) -> PollPost[Choice, Figure]:
        """This worker's post merged with those of its peers."""
        figures = {one.worker: one for one in mine.figures}
        heard = set(mine.heard)
        awaited = set(mine.awaited)
        choice = mine.choice
        for peer, reply in replies.items():
            post = reply.post
            if post is not None:
                choice = self._merge_choices(choice, post.choice)
                if self._settles(post.choice, mine.step) and not self._settles(choice, mine.step):
                    choice = post.choice
            if post is not None and post.step == mine.step:
                figures = {one.worker: one for one in post.figures} | figures
                heard, awaited = heard | post.heard, awaited | post.awaited
            elif reply.is_live and (self.all_have_boards if post is None else post.step < mine.step):
                awaited.add(peer)
            else:
                heard.add(peer)
            if self._settles(choice, mine.step):
                break
        seats = frozenset(range(self._settings.max_workers))
        return PollPost(mine.step, choice, list(figures.values()), seats & heard, seats & awaited)

    def _settles(self, choice: Choice, step: int) -> bool:
        """Whether a worker with this choice needs no poll after `step`."""
        return choice.step >= step

    def _succeed(self, before: Choice, chosen: Choice) -> Choice:
        """What this worker posts and uses, if a poll that it began with `before` has ended with `chosen`."""
        return chosen

    def _merge_choices(self, own: Choice, other: Choice) -> Choice:
        return other if other.step > own.step else own

    def _read_all(self) -> dict[int, Reply[Choice, Figure]]:
        """The reply of each peer whose node answers."""
        # Read the leases first: a worker posts before it ends.
        leases = poll_leases(self._bus)
        members = self._membership().live
        replies = ask_all(lambda peer: self._read(peer, _is_live(leases[peer], peer in members)), leases)
        return {peer: reply for peer, reply in zip(leases, replies, strict=True) if reply is not None}

    def _read(self, peer: int, is_live: bool) -> Reply[Choice, Figure] | None:
        """None if the node does not answer. Of a peer that is gone, reads only an incarnation that this worker met."""
        try:
            incarnation = self._bus.latest_incarnation(peer) if is_live else self._incarnations.get(peer, "")
            self._incarnations[peer] = incarnation
            post = incarnation and self._board.fetch(peer, incarnation)
            return Reply(is_live, msgspec.msgpack.decode(post.fields["post"], type=self.post_type) if post else None)
        except MessageError, msgspec.MsgspecError, KeyError, TypeError:
            return Reply(is_live, None)
        except BusError:
            return None

    def _post(self, post: PollPost[Choice, Figure]) -> None:
        if post != self._posted:
            self._board.post({"post": msgspec.msgpack.encode(post)})
            self._posted = post


def _is_live(lease: Lease | None, is_member: bool) -> bool:
    """A member that starts together with this worker may not have left the rendezvous yet."""
    return lease is not None and (lease.is_training or lease.is_leaving or (is_member and lease.is_meeting))
