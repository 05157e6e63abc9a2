"""The rounds that a worker has sent recently: where they are in its outbox, and the entries of those in flight.

A checkpoint does not wait for the peers' parts, so it may lack their last `slack` rounds. Instead each worker saves the
entries of its own last `slack` rounds, and publishes them again when it resumes. A peer that has a round already
ignores the repetition.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from msgspec.structs import replace

from peers.types import Buffer
from peers.vectors.buffers import BufferPool
from peers.wire.header import decode_header, encode_header

Entries = list[tuple[bytes, Buffer]]


class SentRounds:
    """The sender thread writes it. The main thread reads it only after `newest` has reached the current round.

    Args:
        slack: how many rounds may be in flight.
        remembered: how many rounds' ends are kept.
        buffers: receives the arrays that `hold` was given, when their rounds are no longer in flight.

    Attributes:
        ends: by round, the sequence number of its last entry in the outbox.
        in_flight: the entries by round, oldest first.
        newest: the latest round given to `hold`.
    """

    def __init__(self, slack: int, remembered: int, buffers: BufferPool):
        self._slack = slack
        self._remembered = remembered
        self._buffers = buffers
        self._arrays: dict[int, np.ndarray] = {}
        self.ends: dict[int, int] = {}
        self.in_flight: dict[int, Entries] = {}
        self.newest = 0

    def hold(self, round: int, entries: Entries, array: np.ndarray | None = None) -> None:
        """Keep a round's entries; `array` is the pool's array of which the payloads are views."""
        self.in_flight[round] = entries
        if array is not None:
            self._arrays[round] = array
        self.in_flight.pop(round - self._slack, None)
        if (unused := self._arrays.pop(round - self._slack, None)) is not None:
            self._buffers.give(unused)
        self.newest = round

    def note(self, round: int, end: int) -> None:
        """Record where a round was published."""
        self.ends[round] = end
        self.ends.pop(round - self._remembered, None)

    def state(self) -> tuple[dict[str, np.ndarray], list[tuple[int, list[str]]]]:
        """Return the payloads as uint8 arrays by name, without copies if they are writeable, and the headers."""
        arrays = {
            f"sent.{round}.{index}": np.require(np.frombuffer(payload, np.uint8), requirements="W")
            for round, entries in self.in_flight.items()
            for index, (_, payload) in enumerate(entries)
        }
        return arrays, [(round, [header.hex() for header, _ in entries]) for round, entries in self.in_flight.items()]

    def load_state(self, arrays: Mapping[str, np.ndarray], headers: list[Any], fingerprint: bytes) -> None:
        """The inverse of `state`. The fingerprint may have changed since, for example with the number of steps."""
        for round, texts in headers:
            entries: Entries = []
            for index, text in enumerate(texts):
                payload = arrays[f"sent.{round}.{index}"].copy().data
                header = replace(decode_header(bytes.fromhex(text)), f=fingerprint)
                entries.append((encode_header(header, payload), payload))
            self.hold(round, entries)
