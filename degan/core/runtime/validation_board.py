"""Shares the workers' validation metrics, so that all choose the same best round.

After an evaluation a worker posts its metric on a board, merges the boards that it can read into its own, and posts
again; on a graph the metrics spread that way. The round is decided once every worker that any peer has seen alive has
an entry. A worker that finds a peer's choice for this round adopts it, so late and returning workers agree too.

A worker without a board takes no part and is not awaited. It joins as soon as it sees one.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import msgspec

from degan.core.runtime.connect import fingerprint
from degan.settings import between_workers
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.choice import BestRoundChoice, ValidationScore
from degan.storage.runs.provenance import VALIDATION
from degan.storage.runs.values import Count
from peers.board import Board, Wait
from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.errors import BusError, MessageError
from peers.session import activity
from peers.session.lease import live_leases
from peers.session.states import state_layout

# How long the last post stays readable after a worker has exited.
POST_TTL_S = 600.0


class ValidationPost(msgspec.Struct, frozen=True):
    """What a worker knows of the round after `step`.

    Attributes:
        figures: the metrics that it has received.
        heard: the workers with an entry: they have posted a metric, have none, or are gone.
        awaited: the workers that any peer has seen alive.
    """

    step: Count
    choice: BestRoundChoice
    figures: list[ValidationScore] = []
    heard: frozenset[Count] = frozenset()
    awaited: frozenset[Count] = frozenset()


class ValidationBoard:
    """One worker's side of the exchange. Not thread-safe."""

    def __init__(self, bus: Bus, settings: Experiment, log: Callable[[str], None], is_stopped: Callable[[], bool]):
        self._bus = bus
        self._settings = settings
        self._log = log
        self._is_stopped = is_stopped
        self._board = Board(bus, VALIDATION, state_layout(fingerprint(between_workers(settings)), {}), kept=2)
        self._posted: ValidationPost | None = None
        # The boards of an earlier run of the same name may still be there.
        self._incarnations: dict[int, str] = {}
        # With these settings every worker has a board, or is about to.
        self._all_have_boards = bool(settings.data.validation or settings.run.patience)

    def begin(self, step: int, choice: BestRoundChoice, has_figures: bool) -> None:
        """Make the other workers wait for this worker's metrics, from the round after `step` on. Raises BusError."""
        if has_figures or self._all_have_boards:
            self._post(ValidationPost(step, choice, heard=frozenset([self._bus.worker])))
            self._read_all(self._peers())

    def judge(self, step: int, choice: BestRoundChoice, score: ValidationScore | None) -> BestRoundChoice:
        """Update the choice with the metrics of `step`; unchanged if nobody has validation data. Raises BusError."""
        if self._posted is None and (self._settings.splits_one_dataset or not any(self._read_all(self._peers()))):
            return choice

        mine = ValidationPost(step, choice, [score] if score else [], frozenset([self._bus.worker]))
        for waited_s in Wait(activity.current().backstop_s(self._settings.bus.stall_timeout_s)):
            activity.current().note_waiting(waited_s)
            mine = self._merge_posts(mine)
            missing = mine.awaited - mine.heard
            if mine.choice.step >= step or not missing or self._is_stopped():
                break
            self._post(mine)
        else:
            names = ", ".join(map(str, sorted(missing)))
            when = f"{self._settings.unit} {step}"
            self._log(f"no validation metric of {when} arrived from worker {names}; choosing without it")

        if mine.choice.step < step and not (missing and self._is_stopped()):
            mine = msgspec.structs.replace(
                mine, choice=mine.choice.after(step, mine.figures, self._settings.run.patience)
            )
        self._post(mine)
        return mine.choice

    def present(self) -> frozenset[int]:
        """The workers that have posted a metric in the newest round."""
        return frozenset(one.worker for one in self._posted.figures) if self._posted else frozenset()

    def end(self) -> None:
        """Let slower workers read the last post after this worker's end."""
        if self._posted is not None:
            with contextlib.suppress(BusError):
                self._board.keep(POST_TTL_S)

    def _merge_posts(self, mine: ValidationPost) -> ValidationPost:
        """This worker's post merged with those of its peers."""
        scores = {one.worker: one for one in mine.figures}
        heard = set(mine.heard)
        awaited = set(mine.awaited)
        choice = mine.choice
        # Read the leases first: a worker posts before it ends.
        peers = self._peers()
        for (peer, is_live), post in zip(peers.items(), self._read_all(peers), strict=True):
            if post is not None and (post.choice.step > choice.step or post.choice.metric and not choice.metric):
                choice = post.choice if post.choice.step >= choice.step else _with_metric_of(choice, post.choice)
            if post is not None and post.step == mine.step:
                scores = {one.worker: one for one in post.figures} | scores
                heard, awaited = heard | post.heard, awaited | post.awaited
            elif is_live and (self._all_have_boards if post is None else post.step < mine.step):
                awaited.add(peer)
            else:
                heard.add(peer)
            if choice.step >= mine.step:
                break
        seats = frozenset(range(self._settings.max_workers))
        return ValidationPost(mine.step, choice, list(scores.values()), seats & heard, seats & awaited)

    def _peers(self) -> dict[int, bool]:
        """The workers that this one can read, and whether each is training."""
        training = {peer for peer, lease in live_leases(self._bus).items() if lease.phase in ("training", "leaving")}
        return {peer: peer in training for peers in self._bus.servers for peer in peers}

    def _read_all(self, peers: dict[int, bool]) -> list[ValidationPost | None]:
        return ask_all(lambda peer: self._read(peer, peers[peer]), peers)

    def _read(self, peer: int, is_live: bool) -> ValidationPost | None:
        """A peer's newest post. For a peer that is gone, reads only an incarnation that this worker has met."""
        try:
            incarnation = self._bus.last(peer) if is_live else self._incarnations.get(peer, "")
            self._incarnations[peer] = incarnation
            post = incarnation and self._board.fetch(peer, incarnation)
            return msgspec.msgpack.decode(post.fields["post"], type=ValidationPost) if post else None
        except (BusError, MessageError, msgspec.MsgspecError, KeyError, TypeError):
            return None

    def _post(self, post: ValidationPost) -> None:
        if post != self._posted:
            self._board.post({"post": msgspec.msgpack.encode(post)})
            self._posted = post


def _with_metric_of(choice: BestRoundChoice, other: BestRoundChoice) -> BestRoundChoice:
    """`choice` with the metric's name and direction, which a worker without validation data does not know."""
    return msgspec.structs.replace(choice, metric=other.metric, better=other.better)
