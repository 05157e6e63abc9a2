"""Validates the fields that peers send in small control messages."""

import math
from collections.abc import Iterable, Sequence
from typing import Any, TypeGuard

from degan.outgoing.fields import UNTRAINED, WORK
from peers.errors import MessageError
from peers.rounds.rounds import term_of
from peers.types import PeerMessage

MAX_COUNT = 2**48  # The upper bound on sample counts, rounds and terms.
MAX_CLASSES = 2**16
# In a round's announcement: the workers that the leader sees, unless these are the planned ones.
MEMBERS = "members"


def read_count(fields: dict[str, Any], name: str) -> int:
    """Read a non-negative integer from a leader's announcement.

    Raises:
        MessageError: the number is missing or impossible.
    """
    value = fields.get(name)
    if not is_count(value):
        raise MessageError("malformed", f"the round's field {name} is missing or invalid")
    return value


def read_counters(extras: dict[str, float], names: Iterable[str], what: str) -> dict[str, int]:
    """Read the counters that are sent with a network's vectors.

    Args:
        what: a description of the network, for the error message.

    Raises:
        MessageError: a counter is missing or impossible.
    """
    counts = {name: extras.get(name, -1.0) for name in names}
    if any(not 0 <= count < MAX_COUNT for count in counts.values()):
        raise MessageError("malformed", f"{what} cannot be used")
    return {name: int(count) for name, count in counts.items()}


def valid_peer_info(peer_info: dict[str, Any]) -> dict[str, Any]:
    """Keep only the valid values of a worker's peer info: `samples`, and `histogram` over the classes."""
    valid: dict[str, Any] = {}
    if is_count(peer_info.get("samples")):
        valid["samples"] = peer_info["samples"]
    histogram = peer_info.get("histogram")
    if isinstance(histogram, list) and len(histogram) <= MAX_CLASSES and all(map(is_count, histogram)):
        valid["histogram"] = histogram
    return valid


def mean_losses(messages: dict[int, PeerMessage], names: Sequence[str]) -> dict[str, float]:
    """The losses of a leader that does not train: the mean of the named losses over the answers that have them all."""
    rows = [message.extras for message in messages.values() if set(names) <= message.extras.keys()]
    return {name: sum(row[name] for row in rows) / len(rows) for name in names if rows}


def answer_extras(announcement: PeerMessage, losses: dict[str, float]) -> dict[str, float]:
    """The extras of an answer to a round: the losses, and the term, which ties the answer to its leader."""
    return {"term": float(term_of(announcement))} | {k: v for k, v in losses.items() if math.isfinite(v)}


def work_of(answer: PeerMessage) -> int:
    """The work that an answer reports; the least possible if it is missing or impossible."""
    work = answer.extras.get(WORK, 1.0)
    return int(work) if 1 <= work < MAX_COUNT else 1


def untrained_of(extras: dict[str, float]) -> int:
    """The mask of the EMAs that an answer reports as untrained; 0 if it is missing or impossible."""
    mask = extras.get(UNTRAINED, 0.0)
    return int(mask) if 0 <= mask < MAX_COUNT else 0


def is_count(value: object) -> TypeGuard[int]:
    """Whether a value can be a number of samples, rounds or terms."""
    return isinstance(value, int) and not isinstance(value, bool) and 0 <= value < MAX_COUNT
