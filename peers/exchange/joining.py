"""Joining a running exchange: a worker requests one helper's state, and continues from the helper's round.

The joiner sends `want` to the helper. Between two steps the helper copies its state, publishes `admit` (all workers
wait for the joiner from the next round on), and posts the state. The state has cursors into every peer's stream,
including the helper's own. The joiner reads and applies the messages that the helper had not applied yet, so no message
is lost or applied twice.
"""

from dataclasses import dataclass
from typing import Any

from peers.bus.states import Vectors
from peers.types import Cursor

# Distinguishes the rule's vectors from the caller's in a transferred state.
RULE_PREFIX = "rule."


@dataclass(frozen=True)
class HelperProgress:
    """A helper's progress at the moment when it copies its state.

    Attributes:
        round: its latest round.
        applied: the last round whose contributions it has applied.
        values: the caller's metadata.
        rule: the exchange rule's metadata.
        stop_at: the step after which the run stops; None to run to the end.
        cursors: how far each peer's stream has been applied.
        parts: the current schedule, if the number of parts is automatic.
    """

    round: int
    applied: int
    values: dict[str, Any]
    rule: dict[str, Any]
    stop_at: int | None
    cursors: dict[int, Cursor]
    parts: dict[str, Any]

    def to_plain(self) -> dict[str, Any]:
        return {
            "round": self.round,
            "applied": self.applied,
            "values": self.values,
            "rule": self.rule,
            "stop_at": self.stop_at,
            "cursors": {str(peer): cursor.to_plain() for peer, cursor in self.cursors.items()},
            "parts": self.parts,
        }

    @classmethod
    def from_plain(cls, plain: dict[str, Any], helper: int, incarnation: str, me: int) -> HelperProgress:
        """Deserialise the progress of a helper's incarnation, as seen by the joining worker `me`.

        Raises:
            KeyError, TypeError, ValueError, AttributeError, OverflowError: `plain` is invalid.
        """
        round, applied = int(plain["round"]), int(plain["applied"])
        cursors = {int(peer): Cursor.from_plain(cursor) for peer, cursor in plain["cursors"].items()}
        # The joiner applies all messages that the helper had not applied, including the helper's own.
        cursors.pop(me, None)
        cursors[helper] = Cursor(incarnation, applied, int(plain["sequence"]))
        stop_at = None if plain["stop_at"] is None else int(plain["stop_at"])
        return cls(round, applied, plain["values"], plain["rule"], stop_at, cursors, plain["parts"])


def merge_rule_vectors(own: dict[str, Any], rule: dict[str, Any]) -> dict[str, Any]:
    """Merge the caller's vectors (or their sizes) and the rule's into one dict."""
    return own | {RULE_PREFIX + name: vector for name, vector in rule.items()}


def split_rule_vectors(merged: Vectors) -> tuple[Vectors, Vectors]:
    """The inverse of `merge_rule_vectors`."""
    rule = {name[len(RULE_PREFIX) :]: vector for name, vector in merged.items() if name.startswith(RULE_PREFIX)}
    return {name: vector for name, vector in merged.items() if not name.startswith(RULE_PREFIX)}, rule
