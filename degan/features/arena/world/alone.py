"""Simulated `Algorithm` and `OnEnd`: the workers train alone, and may broadcast their vectors after the last step."""

import functools
import math
from collections import Counter

import numpy as np

from degan.algorithms import Received
from degan.core.runtime.final_exchange.bundles import BundleLayout
from degan.core.runtime.final_exchange.rounding import BundleRounding
from degan.core.runtime.rehearsal import copy_vectors
from degan.core.runtime.requirements import float_bytes
from degan.core.runtime.rounds.selection import quorum
from degan.features.arena.world.equals import LeaderlessWorker, run
from degan.features.arena.world.workers import SimulatedWorker, World
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.training.learner.codecs import build_codec
from peers.vectors.reduce import is_finite, weighted_sum
from peers.wire.layout import payload_sizes


def play(world: World) -> None:
    """Train the workers of an `Algorithm`."""
    run(world, [LeaderlessWorker(world, worker) for worker in world.workers])


def play_on_end(world: World) -> None:
    bundles = SimulatedBundles(world)
    run(world, [BundleWorker(world, worker, bundles) for worker in world.workers])


class SimulatedBundles:
    """The vectors that the workers have published, rounded by the codec."""

    def __init__(self, world: World):
        learner = world.learner
        self._world = world
        self._codec = build_codec(world.settings.mode_as(AtTheEnd).codec)
        self._layout = BundleLayout(world.rehearsed.given, learner.sizes, (learner.size, learner.statistics().size))
        self._rounding = BundleRounding(self._codec, learner, self._layout.weights)
        self.size_bytes = float_bytes(self._layout.rest)
        self.size_bytes += sum(sum(payload_sizes(size, self._codec)) for size in self._layout.weights.values())
        # By sender; None for vectors that are not finite.
        self.vectors: dict[int, dict[str, np.ndarray] | None] = {}
        # Most workers ask for the same mean.
        self._means: dict[tuple[str, tuple[int, ...]], np.ndarray] = {}

    def add(self, giver: int, vectors: dict[str, np.ndarray]) -> None:
        """Store the vectors of a worker, as the others read them."""
        parts = self._layout.split(vectors)
        parts = self._rounding.rounded(parts) or parts
        rounded = {name: self._layout.joined(parts, name) for name in vectors}
        self.vectors[giver] = rounded if all(map(is_finite, rounded.values())) else None
        self._world.left_out.append(Counter(not_finite=int(self.vectors[giver] is None)))

    def received(self, senders: list[int]) -> Received:
        """The usable vectors of some workers."""
        usable = {sender: vectors for sender in senders if (vectors := self.vectors[sender]) is not None}
        is_weighted = self._world.settings.mode_as(AtTheEnd).share_histograms
        samples = {sender: len(self._world.workers[sender].shard) if is_weighted else 1 for sender in usable}
        total = sum(samples.values())
        weights = {sender: count / total for sender, count in samples.items()}

        def mean(name: str) -> np.ndarray:
            key = name, tuple(usable)
            if key not in self._means:
                self._means[key] = np.empty(self._world.rehearsed.given[name], np.float32)
                terms = [(weights[sender], vectors[name]) for sender, vectors in usable.items()]
                weighted_sum(terms, self._means[key])
            return self._means[key].copy()

        return Received(weights, dict.fromkeys(weights, 0), lambda sender: copy_vectors(usable[sender]), mean)


class BundleWorker(LeaderlessWorker):
    def __init__(self, world: World, worker: SimulatedWorker, bundles: SimulatedBundles):
        super().__init__(world, worker)
        self._bundles = bundles

    def finish(self) -> None:
        world, worker, bundles = self.world, self.worker, self._bundles
        vectors = copy_vectors(self.driver.give())
        world.clock.sleep_until(worker.time_s)
        bundles.add(worker.number, vectors)
        world.clock.wake(worker.listeners)

        deadline_s = world.settings.mode_as(AtTheEnd).deadline_s
        until_s = math.inf if deadline_s is None else world.clock.now_s + deadline_s
        senders = []
        for peer in world.workers:
            if peer.number not in bundles.vectors and until_s < math.inf:
                world.clock.at(until_s, functools.partial(world.clock.wake, peer.listeners))
            while peer.number not in bundles.vectors and world.clock.now_s < until_s and world.await_peer(peer):
                pass
            if peer.number in bundles.vectors:
                senders.append(peer.number)
                if peer is not worker:
                    worker.time_s = max(worker.time_s, world.send(peer, worker, bundles.size_bytes, world.clock.now_s))
            elif peer.is_here:
                world.left_out.append(Counter(late=1))

        world.enter(worker)
        received = bundles.received(senders)
        if len(received) >= quorum(world.settings.mode_as(AtTheEnd).quorum, len(world.workers)):
            self.driver.begin(world.settings.run.steps + 1, worker.next_batch)
            self.driver.finish(received)
            self.training.end()
        else:
            world.left_out.append(Counter(void=len(received)))
