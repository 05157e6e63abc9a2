"""A stream of parts: how much each worker's contribution counts, and whether the contributions of a round fit together.

A contribution's weight is the work of its worker since it last sent that part, which is that of its last `parts`
passes. Its label also has a checksum of the shared weights and the velocity. These differ if a dying worker's last
contributions have reached only some peers, or if the workers have begun apart. Such a round is void, and each worker
keeps its steps. The part's next round is an alignment: a plain mean of the weights, which resets the velocity.

Invariant: workers that get the same labels decide alike.

Source: Douillard et al., "Decoupled DiLoCo", 2026 (weights by the work done). Departure: there is no synchroniser.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

import numpy as np

from peers.rules.weights import Sent, WeightRule
from peers.types import Slice

# In the final mean a worker without work has this weight, so that there is a mean if nobody has any.
IDLE_WEIGHT = 1e-30


class Label(NamedTuple):
    """What is sent with a contribution. `check` is 0 while the sender's shared weights are about to be replaced."""

    sent: Sent
    weight: float
    check: int = 0


class Contributions:
    """One worker's record of its parts. Round t has part (t - 1) mod parts.

    Args:
        is_relative: whether ordinary rounds send differences.

    Attributes:
        state: all that a checkpoint needs, float64 (3 * parts,); load it in place.
        void_rounds: how many rounds have not moved the shared weights, since this object was made.
    """

    def __init__(self, rule: WeightRule, parts: Sequence[Slice], is_relative: bool):
        self._rule, self._parts = rule, parts
        self._ordinary = Sent.DIFFERENCES if is_relative else Sent.WEIGHTS
        self.void_rounds = 0
        self.state = np.zeros(3 * len(parts))
        # By part: the work of its latest pass, whether it has diverged, and the round of an alignment in flight.
        self._work, self._has_diverged, self._aligned_in = self.state.reshape(3, -1)

    def diverged_parts(self) -> list[int]:
        """The parts whose next round is an alignment. A joiner's ordinary contribution would make it void."""
        return [part for part, has_diverged in enumerate(self._has_diverged) if has_diverged]

    def note_diverged(self, parts: Collection[int]) -> None:
        self._has_diverged[:] = [part in parts for part in range(len(self._parts))]

    def label(self, round: int, work: float) -> Label:
        """The label of this worker's contribution, after a pass with so much work."""
        part = (round - 1) % len(self._parts)
        self._work[part] = work
        weight = float(self._work.sum())
        if self._has_diverged[part]:
            self._has_diverged[part] = False
            self._aligned_in[part] = round
            return Label(Sent.ALIGNMENT, weight)
        return Label(self._ordinary, weight, 0 if self._aligned_in[part] else self._rule.checksum(self._parts[part]))

    @property
    def final_label(self) -> Label:
        return Label(Sent.FINAL, float(self._work.sum()) or IDLE_WEIGHT)

    def judge(self, round: int, labels: Sequence[Label]) -> Sent | None:
        """What a round's contributions are, given their labels in worker order; None if void. Call it in each round."""
        part = (round - 1) % len(self._parts)
        if round < self._aligned_in[part]:
            # The alignment in flight includes this round's steps.
            self.void_rounds += 1
            return None
        self._aligned_in[part] = 0

        kinds = {label.sent for label in labels}
        checks = {label.check for label in labels} - {0}
        if len(kinds) > 1 or len(checks) > 1 or kinds - {self._ordinary, Sent.ALIGNMENT}:
            # All wait for the first worker's alignment in flight. Otherwise theirs could miss each other for ever.
            if labels[0].check or labels[0].sent is not self._ordinary:
                self._has_diverged[part] = True
            self.void_rounds += 1
            return None
        if kinds == {Sent.ALIGNMENT}:
            self._has_diverged[part] = False
        return next(iter(kinds), None)
