"""The schedule of partial exchange: which slice of the vector is sent in each round.

Parts are slices of the flat vector whose sizes differ by at most one element. Every worker sends the same part in a
round, as one message. After `parts` rounds, every accumulated value has been sent exactly once. One round is one step.

Source: Watcharapichat et al., "Ako: Decentralised Deep Learning with Partial Gradient Exchange",
SoCC 2016, section 3 (there the parts follow the layers and differ five to one in size).
"""

from peers.types import Slice


def balanced(whole: Slice, parts: int) -> list[Slice]:
    """Split `whole` into `parts` slices whose sizes differ by at most one element.

    Raises:
        ValueError: `parts` is less than 1.
    """
    if parts < 1:
        raise ValueError(f"parts must be at least 1, not {parts}")
    edges = [whole.start + whole.size * k // parts for k in range(parts + 1)]
    return [Slice(a, b) for a, b in zip(edges, edges[1:], strict=False)]


class Schedule:
    """The slice of each round, counted from 1. Immutable.

    Args:
        since: the round after which this schedule applies; its first part is sent in the next round.
    """

    def __init__(self, size: int, parts: int, since: int = 0):
        self.size = size
        self.parts = parts
        self.since = since
        self.slices = tuple(balanced(Slice(0, size), parts))

    @property
    def whole(self) -> Slice:
        return Slice(0, self.size)

    @property
    def largest(self) -> Slice:
        return max(self.slices, key=lambda piece: piece.size)

    def slice(self, round: int) -> Slice:
        """Return the part that every worker publishes in a round."""
        return self.slices[(round - self.since - 1) % self.parts]

    def changed(self, parts: int, since: int) -> Schedule:
        """Return a schedule with a different number of parts, which applies after round `since`."""
        return Schedule(self.size, parts, since)
