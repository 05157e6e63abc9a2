"""The message layout of a mode on a graph: a state is one or more named, complete vectors.

| kind    | carries | meaning |
| ------- | ------- | ------- |
| goodbye | map     | posted instead of a state: the previous round was the sender's last |

All other message kinds are vectors that the mode defines.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import ClassVar

from peers.codecs.base import Codec
from peers.wire.layout import WholeVectors, payload_sizes


@dataclass(frozen=True)
class StateLayout(WholeVectors):
    """The layout of the states; see `peers.wire.layout.WholeVectors`.

    Attributes:
        alternatives: groups of kinds. A state has one kind from each group, plus all ungrouped kinds.
    """

    alternatives: tuple[frozenset[str], ...] = ()
    common_maps: ClassVar[frozenset[str]] = frozenset({"goodbye"})

    def state_entries(self) -> int:
        """The maximum number of entries that one state takes on a board."""
        return sum(len(payload_sizes(*vector)) for vector in self.largest_state())

    def state_bytes(self) -> int:
        """The largest payload of one state."""
        return self._largest(self.payload_bytes)

    def largest_state(self) -> list[tuple[int, Codec]]:
        """The size and codec of each vector in a state with the most entries."""
        others = [kind for kind in self.kinds if not any(kind in group for group in self.alternatives)]
        return [self.kinds[kind] for kind in (*others, *(max(group, key=self.entries) for group in self.alternatives))]

    def _largest(self, measure: Callable[[str], int]) -> int:
        sizes = {kind: measure(kind) for kind in self.kinds}
        others = sum(size for kind, size in sizes.items() if not any(kind in group for group in self.alternatives))
        return others + sum(max(sizes[kind] for kind in group) for group in self.alternatives)
