"""The message layout of an exchange: which slice of the vector is sent in which round, and with which codec.

| kind  | carries | meaning |
| ----- | ------- | ------- |
| part  | vector  | this round's slice of the accumulated gradients, or of the parameters |
| state | vector  | the sender's model buffers (BatchNorm statistics) after this round, for averaging |
| want  | map     | (to one peer) a request for its state, without the vectors in `unwanted` |
| admit | map     | the worker that got the sender's state participates after this round |
| stop  | map     | a proposal that all workers stop after this step |

The message kinds of `peers.session.mailbox` are allowed as well.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from peers.codecs.base import Codec
from peers.codecs.registry import CODECS
from peers.exchange.options import Options
from peers.session.mailbox import SESSION_MAPS
from peers.types import Slice
from peers.vectors.partition import Schedule, balanced
from peers.wire.kinds import Kinds
from peers.wire.layout import MIN_PAYLOAD_BYTES, payload_sizes

EXCHANGE_MAPS = SESSION_MAPS | {"want", "admit", "stop", "clock"}


class OutboxSize(NamedTuple):
    """How many entries an outbox retains.

    Attributes:
        entries: enough for `keep_rounds` rounds of parts, the states of their sync points, and some small messages.
        state_entries: how many of these belong to `state` messages.
        least_entries: how many entries are retained when Redis is full.
    """

    entries: int
    state_entries: int
    least_entries: int


@dataclass(frozen=True)
class ExchangeLayout:
    """See `peers.wire.layout.Layout`.

    Attributes:
        schedule: the initial schedule.
        codec: the codec of the parts; states are always raw.
        state_size: number of values in a `state` message (averaged buffers).
        fingerprint: an 8-byte hash of the vector layout and the settings that must agree.
        parts: the numbers of parts that a run may switch between; empty if the schedule is fixed.
        may_be_whole: whether a part may also be sent as raw weights, instead of a difference from the reference.
    """

    schedule: Schedule
    codec: Codec
    state_size: int
    fingerprint: bytes
    parts: tuple[int, ...] = ()
    may_be_whole: bool = False

    @cached_property
    def message_kinds(self) -> Kinds:
        raw = CODECS["raw"]
        part = (self.codec, raw) if self.may_be_whole and self.codec.name != "raw" else (self.codec,)
        return Kinds({"part": part, "state": (raw,)}, EXCHANGE_MAPS, frozenset({"part"}))

    def allows(self, kind: str, round: int, whole: Slice) -> bool:
        """Whether a message of this kind and round may cover that slice; parts begin with round 1."""
        if kind == "state":
            return whole == Slice(0, self.state_size)
        if kind != "part" or round < 1:
            return False
        if not self.parts:
            return whole == self.schedule.slice(round)
        return whole in self._slices

    @cached_property
    def _slices(self) -> frozenset[Slice]:
        return frozenset(piece for parts in self.parts for piece in balanced(self.schedule.whole, parts))

    @property
    def largest(self) -> Slice:
        """The largest slice that a part may cover."""
        return self.schedule.changed(min(self.parts), 0).largest if self.parts else self.schedule.largest

    def entries_per_round(self) -> int:
        """The maximum number of entries that one `part` message takes."""
        return max(len(payload_sizes(self.largest.size, codec)) for codec in self.message_kinds.vectors["part"])

    def entries_per_state(self) -> int:
        """The number of entries in one `state` message; 0 if there are no buffers."""
        return len(payload_sizes(self.state_size, CODECS["raw"])) if self.state_size else 0

    def largest_payload_bytes(self) -> int:
        """The largest payload of any entry, for sizing reads."""
        parts = payload_sizes(self.largest.size, self.codec)
        return max(MIN_PAYLOAD_BYTES, *parts, *payload_sizes(self.state_size, CODECS["raw"]))

    def outbox(self, options: Options) -> OutboxSize:
        min_rounds = options.keep_rounds if options.least_rounds is None else options.least_rounds

        def states(rounds: int) -> int:
            return sum(rounds // period + 2 for period in options.sync_periods) * self.entries_per_state()

        def entries(rounds: int) -> int:
            # With `parts: auto`, the final flush may add one small entry for each part.
            return rounds * self.entries_per_round() + max(self.parts, default=0) + states(rounds) + 16

        return OutboxSize(entries(options.keep_rounds), states(options.keep_rounds), entries(min_rounds))
