"""Finds out by trial whether an optimiser overwrites the weights from a copy, which would undo each mean.

Two new optimisers take the same steps on constant gradients. The weights are shifted, as by a mean: for one before its
first step, and for the other after it. Only an optimiser that remembers the weights ends far from its twin.
"""

from collections.abc import Callable, Sequence

from degan.training.device.layout import DenseView

# Enough for two synchronisations of a Lookahead, and for MADGRAD's momentum to undo most of the shift.
STEPS = 13
SHIFT = 1.0
# The share of the shift that such an optimiser undoes.
UNDONE = 0.4


def undoes_means(weights: Sequence[DenseView], begin: Callable[[], None], step: Callable[[], None]) -> bool:
    """Run the trial, and restore the weights.

    Args:
        weights: the shared ones, and then the local ones.
        begin, step: replace the optimiser by a new one; let it take a step.
    """
    saved = [one.read().clone() for one in weights]
    ends = []
    for shifted_at in (0, 1):
        begin()
        for number in range(STEPS):
            if number == shifted_at:
                weights[0].write(weights[0].read() + SHIFT)
            step()
        ends.append(float((weights[0].read() - saved[0]).mean()))
        for one, before in zip(weights, saved, strict=True):
            one.write(before)
    return ends[0] - ends[1] > UNDONE * SHIFT
