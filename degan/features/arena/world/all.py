"""Simulated `OnAll`: the exchange rules of a real run (`peers.exchange`), with a simulated staleness bound."""

import dataclasses
from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from degan.algorithms import AllExchange
from degan.core.runtime import final_average
from degan.core.runtime.partial_exchange.exchange_options import layout_of, options_of
from degan.core.runtime.partial_exchange.runner import check_exchange
from degan.errors import UsageError
from degan.features.arena.world.equals import LeaderlessWorker, run
from degan.features.arena.world.wire import decode_entries
from degan.features.arena.world.workers import SimulatedWorker, World
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.optim import names
from peers.exchange.exchange import make_rule
from peers.types import PeerMessage
from peers.vectors.buffers import BufferPool


def play(world: World) -> None:
    check_exchange(world.settings, world.learner, world.rehearsed)
    replicas: list[Replica] = []
    for worker in world.workers:
        replicas.append(Replica(world, worker, replicas))
    run(world, replicas)
    settings = world.settings
    is_gan = isinstance(settings.mode, PartialExchange) and settings.model is not None
    if is_gan and final_average.has_shared_generator(settings, world.learner):
        _agree_on_average(world)


def _agree_on_average(world: World) -> None:
    """Give the finishing workers the most central EMA, as after a real run. It is not counted as training traffic."""
    states, generators = {}, set()
    for worker in (one for one in world.workers if one.is_here):
        world.enter(worker)
        vectors, counters = world.learner.state(names.ema_vectors(world.learner.sizes))
        states[worker.number] = {name: one.copy() for name, one in vectors.items()}, dict(counters)
        if world.settings.mode.is_own:
            generators.add(world.learner.state([names.GENERATOR])[0][names.GENERATOR].tobytes())
    # A custom algorithm may keep a personal generator.
    if len(states) < 2 or len(generators) > 1:
        return

    sketches = {number: final_average.sketch_of(world.settings, vectors) for number, (vectors, _) in states.items()}
    chosen = final_average.most_central(sketches)
    vectors, counters = states[chosen]
    for number in states.keys() - {chosen}:
        world.enter(world.workers[number])
        world.learner.load(vectors, counters)


class ArrivingPart(NamedTuple):
    """A peer's part of a round, and when it arrives."""

    arrival_s: float
    message: PeerMessage


class Replica(LeaderlessWorker, AllExchange):
    """A worker that exchanges with all others.

    Args:
        replicas: all workers, this one included.
    """

    def __init__(self, world: World, worker: SimulatedWorker, replicas: Sequence[Replica]):
        super().__init__(world, worker, self)
        self._replicas, self._me = replicas, worker.number
        self._layout = layout_of(world.settings, world.learner)
        self._options = options_of(world.settings, self._layout)
        # The latest published round, and the round after which this incarnation started.
        self._round = self._start_round = 0
        # The parts that are not applied yet, by sender; this worker's own parts are kept for a worker that rejoins.
        self._inbox: dict[int, list[ArrivingPart]] = defaultdict(list)
        # Our running statistics of the newest two sync points, by round.
        self._statistics: dict[int, np.ndarray] = {}
        # The statistics with which this worker continues training, while the learner holds the mean over all workers.
        self._own: np.ndarray | None = None
        self._is_flushing = False

    @property
    def _peers(self) -> list[Replica]:
        return [replica for replica in self._replicas if replica is not self]

    def begin(self, step: int, helper: Replica | None) -> None:
        learner = self.world.learner
        if helper is not None:
            self.world.hand_over(helper.worker, self.worker, list(learner.sizes))
        weights = learner.parameters((0, learner.size)).copy()
        self._rule = make_rule(self._options, self._me, self._layout, weights, BufferPool(1))
        self.world.left_out.append(self._rule.screen.counts)
        self.training.pending = self._rule.pending
        self._rule.begin(0)
        self._round = self._start_round = step
        self._own = None
        if helper is not None:
            arrays, values = helper._rule.shared()
            self._rule.load_shared(arrays, values, helper._me, step, helper._rule.applied(step))
            with self.training.weights_in_place() as own:
                self._rule.adopt_shared(own)
            self._inbox = defaultdict(list, {sender: list(parts) for sender, parts in helper._inbox.items()})
        self.driver.start({})

    def step(self, step: int) -> None:
        if self._own is not None:
            self.world.learner.load_statistics(self._own)
            self._own = None
        super().step(step)
        if self._round != step:
            raise UsageError(f"step {step} exchanges nothing; call combine or agree in every step")
        if not self.world.is_sync_point(step):
            return
        if self._options.slack is not None:
            self._wait_for_round(step)
            self.world.enter(self.worker)
        if self._layout.state_size:
            self._average_statistics()

    def finish(self) -> None:
        self._is_flushing = True
        self.driver.step(self._round + 1, None)
        self.training.end()

    def combine(self, gradient: np.ndarray) -> np.ndarray:
        return self._exchange("gradients", gradient)

    def agree(self, model: np.ndarray) -> np.ndarray:
        return self._exchange("parameters", model)

    # The others train while this worker waits, perhaps within its own `torch.no_grad()`.
    @torch.enable_grad()  # type: ignore[untyped-decorator, unused-ignore]
    def _exchange(self, kind: str, vector: np.ndarray) -> np.ndarray:
        if kind != self._options.exchange or self._round >= self.driver.algorithm.t:
            raise ValueError("a step must call combine or agree once, and the same one in every step")
        # A gradient is in the learner's memory, which the next worker uses.
        vector = vector.copy()
        values = vector[: self.world.learner.size]
        if self._is_flushing:
            self._flush(values)
        else:
            self.training.has_usable_gradient &= kind != "gradients" or self._options.own == "immediate"
            self._publish(values)
            slack = self._options.slack
            is_synchronous = slack is not None and self._round == self.world.settings.run.steps
            if slack is not None:
                self._wait_for_round(self._round if is_synchronous else self._round - slack)
            self._collect(values, is_synchronous)
        self.world.enter(self.worker)
        return vector

    def _flush(self, values: np.ndarray) -> None:
        """After the last step: publish and apply what is outstanding."""
        for _ in range(self._rule.begin_flush()):
            self._publish(values)
        self._wait_for_round(self._round)
        has_pending = any(self._inbox[peer._me] for peer in self._peers)
        self._collect(values, is_synchronous=True)
        if self._options.exchange == "gradients" and not (has_pending or self._rule.has_flush_result()):
            values[:] = 0

    def _publish(self, values: np.ndarray) -> None:
        world, clock = self.world, self.world.clock
        clock.sleep_until(self.worker.time_s)
        self._round += 1
        outgoing = self._rule.offer(self._round, self._layout.schedule.slice(self._round), values)
        (message,), size_bytes = decode_entries(
            self._layout, self._rule.encode(outgoing, {}), self._me, str(self._start_round)
        )
        self._inbox[self._me].append(ArrivingPart(clock.now_s, message))
        for peer in self._peers:
            if peer.worker.is_here:
                arrival_s = world.send(self.worker, peer.worker, size_bytes, clock.now_s)
                peer._inbox[self._me].append(ArrivingPart(arrival_s, message))
        clock.wake(self.worker.listeners)
        # Workers that are done at the same moment publish before any of them collects.
        clock.sleep_until(clock.now_s)

    def _wait_for_round(self, round: int) -> None:
        """Wait until this round of each live peer has arrived."""
        arrivals_s = [self.world.clock.now_s]
        for peer in self._peers:
            while peer._round < round and self.world.await_peer(peer.worker):
                pass
            arrivals_s += [part.arrival_s for part in self._inbox[peer._me] if part.message.round <= round]
        self.world.clock.sleep_until(max(arrivals_s))

    def _collect(self, values: np.ndarray, is_synchronous: bool) -> None:
        """Apply the parts that are due to the values."""
        through = self._rule.through(self._round, is_synchronous)
        now_s = self.world.clock.now_s
        messages = []
        for sender, parts in sorted(self._inbox.items()):
            while parts and parts[0].message.round <= through and parts[0].arrival_s <= now_s:
                message = parts.pop(0).message
                if sender != self._me:
                    # Copied, because a rule may modify the values in place.
                    messages.append(dataclasses.replace(message, values=message.values.copy()))
        contributors = sum(
            peer._start_round < self._round and (peer.worker.is_here or peer._round >= self._round)
            for peer in self._peers
        )
        values[:] = self._rule.collect(through, values, messages, contributors)

    def _average_statistics(self) -> None:
        """Load the mean of all workers' running statistics; without a staleness bound, use each worker's latest."""
        world, round = self.world, self._round
        self._statistics = dict([*self._statistics.items(), (round, world.learner.statistics())][-2:])
        world.clock.wake(self.worker.listeners)
        contributions = []
        for peer in self._replicas:
            if self._options.slack is None:
                contributions += list(peer._statistics.values())[-1:] if peer.worker.is_here else []
                continue
            while max([peer._start_round, *peer._statistics]) < round and world.await_peer(peer.worker):
                pass
            if round in peer._statistics:
                contributions.append(peer._statistics[round])
        world.enter(self.worker)
        self._own = self._statistics[round] if round < world.settings.run.steps else None
        world.learner.load_statistics(np.asarray(sum(contributions) / np.float32(len(contributions)), np.float32))
