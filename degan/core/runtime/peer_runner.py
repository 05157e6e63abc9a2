"""What the runners whose workers exchange in every step have in common: connect, meet, stop and close."""

import math
from collections.abc import Iterator, Sequence

import numpy as np

from degan.core.runtime.carry import Carry
from degan.core.runtime.connect import injected_attack, open_bus
from degan.core.runtime.context import Context
from degan.core.runtime.meeting import Meeting
from degan.core.runtime.mode import Runner
from degan.settings.schema.experiment import Experiment
from degan.training.learner.protocol import Counters, Learner, Vectors
from degan.training.optim.names import BATCHES, network_of
from peers.bus.interface import Bus
from peers.membership.lifecycle import HasRoster
from peers.types import MembershipView
from peers.vectors.divergence import LIMIT, Growth, require_finite, rms

BLOCK_VALUES = 2**22


def weight_blocks(learner: Learner) -> Iterator[np.ndarray]:
    """The exchanged weights, without a copy of all at once."""
    for start in range(0, learner.size, BLOCK_VALUES):
        yield learner.parameters((start, min(start + BLOCK_VALUES, learner.size)))


def weight_magnitude(learner: Learner) -> float:
    """The root mean square of the exchanged weights. They stay on their device."""
    if (norm := learner.weight_norm()) is not None:
        return norm / math.sqrt(max(1, learner.size))
    return rms(weight_blocks(learner))


def watches_health(settings: Experiment) -> bool:
    """Whether a lease shows ruined weights. That would bypass noise, and a study's sites have not agreed to it."""
    is_private = settings.mode.traits.has_noise or settings.has_epsilon or settings.privacy.has_secure_sum
    return settings.max_workers > 1 and not settings.seats and not is_private


def connect(context: Context, peers: Sequence[int] | None = None, later: Sequence[int] = ()) -> Bus:
    """Open a worker's bus. Arguments and errors as for `degan.core.runtime.connect.open_bus`."""
    return open_bus(
        context.settings,
        context.worker,
        context.log,
        context.may_take_over,
        context.needs,
        peers,
        later,
        context.home,
        outgoing=context.outgoing,
        is_rejoining=context.is_rejoining,
    )


class PeerRunner[Pattern: HasRoster](Runner):
    """The base of a runner on one pattern of `peers`.

    Args:
        context, bus: this worker's context and bus; `close` closes the bus. Both are attributes.

    Attributes:
        meeting: the lease, the rendezvous and the pattern; a subclass creates it.
        carry: what a joiner takes because the user has named it.
        attack: the function with which a byzantine worker corrupts its vectors; None for an honest worker.
        rounds_per_step: the number of rounds of the pattern in one step of the algorithm.
        final_digest: after `finish`, one digest for all replicas that differ only by rounding; empty if none may.
    """

    ends_alike = True
    rounds_per_step = 1
    final_digest = b""
    meeting: Meeting[Pattern]

    def __init__(self, context: Context, bus: Bus):
        self.context, self._bus = context, bus
        self._settings, self._learner, self._log = context.settings, context.learner, context.log
        self.carry = Carry(context.settings, context.learner)
        self.attack = context.attack or injected_attack(bus, context.log)
        self._watches_health = False

    @property
    def bus(self) -> Bus:
        return self._bus

    def watch_divergence(self, reduce: str = "mean", delay: int = 1) -> Growth:
        """Leave out a worker that diverges, unless the aggregation is robust. An attacker does not measure itself.

        Args:
            delay: see `Health`.
        """
        growth, limit = self.meeting.history.growth, self._settings.bus.divergence_limit
        # A run's stored settings list every default, so the default's value cannot mean that the user has chosen it.
        growth.set_limit(limit, is_strict=limit != LIMIT)
        if reduce not in ("mean", "sum") or self.attack:
            growth.limit = 0.0
        growth.scale = growth.scale or weight_magnitude(self._learner)
        growth.health.delay = delay
        growth.health.adopt(growth.scale, is_initial=True)
        self._watches_health = watches_health(self._settings) and not self.attack
        return growth.begin()

    def _magnitude(self) -> float:
        """That of the weights which this worker would give to a peer."""
        return weight_magnitude(self._learner)

    def note_adopted(self) -> None:
        """After a `begin` that has loaded the weights of a checkpoint or of a peer."""
        if self._watches_health:
            self.meeting.history.health.adopt(self._magnitude())

    def note_weights(self, step: int, are_averaged: bool = True) -> None:
        """Judge the weights after a step, before a joiner or a checkpoint gets them."""
        if self._watches_health:
            is_accepted = are_averaged and bool(self.meeting.pattern.roster.members())
            self.meeting.note_weights(step * self.rounds_per_step, self._magnitude(), is_accepted)

    def inspect_weights(self) -> None:
        """Judge the weights after the final exchange."""
        if self._watches_health:
            self.meeting.inspect(self._magnitude())

    def take_over(self, vectors: Vectors, counters: Counters) -> None:
        """Load the state that a peer has sent to this joiner. Raises KeyError, ValueError, MessageError."""
        own = [name for name in vectors if name not in self.carry.sizes]
        for name in own:
            if name == network_of(name):
                require_finite(vectors[name])
        known = self._learner.state(own)[1].keys() | (counters.keys() & {BATCHES})
        self.carry.load(vectors, {name: counters[name] for name in known})

    @property
    def stop_at(self) -> int | None:
        """The step after which the workers have agreed to stop, if any."""
        return self.meeting.pattern.roster.stop_at

    def is_stopping(self, step: int) -> bool:
        stop_at = self.stop_at
        return stop_at is not None and step >= stop_at

    def company(self) -> MembershipView:
        return self.meeting.pattern.roster.company(self.length.last * self.rounds_per_step)

    def close(self) -> None:
        self.meeting.close()
