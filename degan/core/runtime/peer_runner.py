"""What the runners whose workers exchange in every step have in common: connect, meet, stop and close."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Generic

import numpy as np

from degan.core.runtime.carry import Carry
from degan.core.runtime.connect import injected_attack, open_bus
from degan.core.runtime.context import Context
from degan.core.runtime.meeting import Meeting, Pattern
from degan.core.runtime.mode import Runner
from degan.training.names import BATCHES
from degan.training.protocol import Counters, Learner, Vectors
from peers.bus.interface import Bus
from peers.types import MembershipView
from peers.vectors.divergence import Growth, rms

BLOCK_VALUES = 2**22


def weight_blocks(learner: Learner) -> Iterator[np.ndarray]:
    """The exchanged weights, without a copy of all at once."""
    for start in range(0, learner.size, BLOCK_VALUES):
        yield learner.parameters((start, min(start + BLOCK_VALUES, learner.size)))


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


class PeerRunner(Runner, Generic[Pattern]):
    """The base of a runner on one pattern of `peers`.

    Args:
        context, bus: this worker's context and bus; `close` closes the bus. Both are attributes.

    Attributes:
        meeting: the lease, the rendezvous and the pattern; a subclass creates it.
        carry: what a joiner takes because the user has named it.
        attack: the function with which a byzantine worker corrupts its vectors; None for an honest worker.
        rounds_per_step: the number of rounds of the pattern in one step of the algorithm.
    """

    ends_alike = True
    rounds_per_step = 1
    meeting: Meeting[Pattern]

    def __init__(self, context: Context, bus: Bus):
        self.context, self._bus = context, bus
        self._settings, self._learner, self._log = context.settings, context.learner, context.log
        self.carry = Carry(context.settings, context.learner)
        self.attack = context.attack or injected_attack(bus, context.log)

    @property
    def bus(self) -> Bus:
        return self._bus

    def watch_divergence(self, reduce: str = "mean") -> Growth:
        """Leave out a worker that diverges, unless the aggregation is robust. An attacker does not measure itself."""
        growth = Growth() if self.context.history is None else self.context.history.growth
        growth.limit = self._settings.bus.divergence_limit if reduce in ("mean", "sum") and not self.attack else 0.0
        growth.scale = growth.scale or rms(weight_blocks(self._learner))
        return growth.begin()

    def take_over(self, vectors: Vectors, counters: Counters) -> None:
        """Load the state that a peer has sent to this joiner. Raises KeyError, ValueError."""
        own = [name for name in vectors if name not in self.carry.sizes]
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
