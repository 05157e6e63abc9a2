"""The message layout of a mode with rounds: each kind of vector is sent complete, with a fixed size and codec.

| kind        | carries | meaning |
| ----------- | ------- | ------- |
| round_start | map     | (from the leader) the task of each worker in this round, and the state with which it begins |
| round_end   | map     | (from the leader) the state that results from this round |

The message kinds of `peers.session.mailbox` are allowed as well. A mode adds its vectors and any further maps.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

from peers.codecs.base import Codec
from peers.session.mailbox import SESSION_MAPS
from peers.wire.layout import WholeVectors

# The kinds of the leader's announcements; each carries the leader's term.
ANNOUNCEMENTS = ("round_start", "round_end")


@dataclass(frozen=True)
class RoundLayout(WholeVectors):
    """The layout of a mode with rounds; see `peers.wire.layout.WholeVectors`.

    Attributes:
        states: the size and codec of each vector in a leader's states.
    """

    states: Mapping[str, tuple[int, Codec]] = field(default_factory=dict)

    common_maps = SESSION_MAPS | set(ANNOUNCEMENTS)

    @cached_property
    def board_layout(self) -> WholeVectors:
        """The layout of the states, which are sent only on boards."""
        return WholeVectors(self.fingerprint, self.states)

    def largest_payload_bytes(self) -> int:
        return max(super().largest_payload_bytes(), self.board_layout.largest_payload_bytes())
