"""Gives all workers of a partial exchange the same EMA of the generator, after the last step.

The flush aligns the trained weights, but each worker has averaged its own path to them. So each posts a sketch of its
EMA, all choose the most central sketch, and its owner posts the whole EMA with its buffers. Unlike a mean, this
is a generator that has been trained, also if the replicas have drifted; an outlier is never chosen; and a
worker reads one EMA, however many workers there are.

Invariants: only the EMA changes. Workers that read the same sketches end with the same EMA. If the chosen worker does
not deliver, the others choose again without it.
"""

import contextlib
from collections.abc import Callable, Mapping

import numpy as np

from degan.core.runtime import final_model
from degan.core.runtime.connect import fingerprint
from degan.settings import between_workers
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.learner import keep_local
from degan.training.learner.protocol import Learner
from degan.training.optim import names
from peers import activity
from peers.board import Board, Post, Wait, transfers
from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.bus.states import Vectors, state_layout
from peers.membership.lease import live_leases
from peers.types import Lease

SKETCH_BOARD, BOARD = "ema_sketch", "ema"
SKETCH_SIZE = 2**14
# How long a post stays readable after its worker has exited.
POST_TTL_S = 600.0


def has_shared_generator(settings: Experiment, learner: Learner) -> bool:
    """Whether `keep_local` leaves the whole generator to the exchange."""
    trained = {name: module for name, module in learner.modules.items() if name != names.AVERAGE}
    return not keep_local.local_tensors(settings.keep_local, trained)[names.GENERATOR]


class FinalAverage:
    """One worker's side of the agreement, after its last step `step`."""

    def __init__(self, bus: Bus, settings: Experiment, learner: Learner, step: int, log: Callable[[str], None]):
        self._bus, self._settings, self._learner, self._log = bus, settings, learner, log
        self._step = step
        self._vectors, self._counters = learner.state(names.ema_vectors(learner.sizes))
        self._own = sketch_of(settings, self._vectors)

        digest = fingerprint(between_workers(settings) | {"step": step})
        self._sketches = Board(bus, SKETCH_BOARD, state_layout(digest, {SKETCH_BOARD: self._own.size}))
        self._averages = Board(
            bus, BOARD, state_layout(digest, {name: one.size for name, one in self._vectors.items()})
        )

    def agree(self) -> None:
        """Load the EMA that the finishing workers choose. Raises BusError."""
        me = self._bus.worker
        # Before the post, since no peer ends without it.
        peers = {peer: lease.incarnation for peer, lease in live_leases(self._bus).items() if self._is_ending(lease)}
        if not peers:
            return

        # A custom algorithm may keep a personal generator.
        trained = (
            final_model.digest_of_vectors(self._learner.state([names.GENERATOR])[0])
            if self._settings.mode.is_own
            else ""
        )
        fields = {"digest": final_model.digest_of_vectors(self._vectors), "trained": trained}
        self._sketches.post(fields, {SKETCH_BOARD: self._own}, POST_TTL_S)
        posts = self._gather(self._sketches, peers)
        posts = {peer: post for peer, post in posts.items() if post.fields.get("trained") == trained}
        if all(post.fields.get("digest") == fields["digest"] for post in posts.values()):
            return

        sketches = {me: self._own} | {peer: post.vectors[SKETCH_BOARD] for peer, post in posts.items()}
        while (chosen := most_central(sketches)) != me:
            post = self._gather(self._averages, {chosen: peers[chosen]}).get(chosen)
            if post is not None and self._load(post, sketches[chosen]):
                return
            del sketches[chosen]
        self._averages.post({"counters": self._counters}, self._vectors, POST_TTL_S)

    def _is_ending(self, lease: Lease) -> bool:
        """Whether a peer is at the last step too. Without a bound, one that still trains has been given up."""
        if lease.is_leaving:
            return lease.step >= self._step
        return lease.is_training and self._settings.mode_as(PartialExchange).slack is not None

    def _gather(self, board: Board, peers: Mapping[int, str]) -> dict[int, Post]:
        posts, late = gather(self._bus, board, peers, self._settings.bus.finish_timeout_s)
        if late:
            who = ", ".join(map(str, late))
            self._log(f"warning: no EMA arrived from worker {who}, whose generator may differ from this worker's")
        return posts

    def _load(self, post: Post, sketch: np.ndarray) -> bool:
        """Load a posted EMA, unless it is malformed or not the one of its sketch."""
        with contextlib.suppress(*final_model.DECODE_ERRORS):
            if np.array_equal(sketch_of(self._settings, post.vectors), sketch):
                self._learner.load(post.vectors, {name: int(post.fields["counters"][name]) for name in self._counters})
                return True
        return False


def gather(
    bus: Bus,
    board: Board,
    peers: Mapping[int, str],
    timeout_s: float,
    may_post: Callable[[int], bool] = lambda peer: True,
) -> tuple[dict[int, Post], list[int]]:
    """The posts of these incarnations, without those that end first; and the peers that have timed out."""
    posts: dict[int, Post] = {}
    awaited = dict(peers)
    for waited_s in Wait(timeout_s, progress=lambda: transfers(bus)):
        activity.current().note_waiting(waited_s)
        live = {lease.incarnation for peer, lease in live_leases(bus, awaited).items() if may_post(peer)}
        found = ask_all(lambda holder: board.read(*holder), awaited.items())
        posts |= {peer: post for peer, post in zip(awaited, found, strict=True) if post is not None}
        awaited = {peer: one for peer, one in awaited.items() if one in live and peer not in posts}
        if not awaited:
            break
    return posts, sorted(awaited)


def sketch_of(settings: Experiment, vectors: Vectors) -> np.ndarray:
    """Evenly spaced values of an EMA; with robust aggregation all, since a peer is not trusted with the others."""
    is_trusted = settings.mode_as(PartialExchange).reduce in ("mean", "sum")
    stride = 1 + sum(vector.size for vector in vectors.values()) // SKETCH_SIZE if is_trusted else 1
    return np.concatenate([vector[::stride] for _, vector in sorted(vectors.items())])


def most_central(sketches: Mapping[int, np.ndarray]) -> int:
    """The worker whose sketch is finite, and nearest to the closer half of the others; the lowest of several."""
    finite = {worker: one.astype(np.float64) for worker, one in sorted(sketches.items()) if np.isfinite(one).all()}

    def spread(worker: int) -> float:
        # Without BLAS, whose rounding differs between hosts.
        distances = sorted(float(np.sqrt(np.square(finite[worker] - other).sum())) for other in finite.values())
        return sum(distances[: len(finite) // 2 + 1])

    return min(finite, key=spread, default=min(sketches))
