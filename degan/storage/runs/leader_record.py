"""The leaders' record of who took part in each round: the round's leader, and the seats whose answers it received.

It is sent in every announcement, and is in every checkpoint and finish mark. So it outlives a leader, and a site's
disk. A round whose leader died counts for those that it had asked. The record lacks the rounds that were lost with
all their witnesses, and those led by a release that keeps no record.

A set of rounds is an integer whose bit r stands for round r.
"""

import base64
import zlib
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

# Its key in an announcement, and in a checkpoint.
KEY = "attendance"
# Half of an announcement's limit. A longer record drops its oldest rounds, which the sites have copied by then.
MAX_PACKED_BYTES = 32 * 1024
MAX_UNPACKED_BYTES = 2**24


class LeaderRecord(NamedTuple):
    """The rounds that the record covers, and by seat those in which it took part."""

    covered: int
    by_seat: dict[str, int]

    def with_round(self, round: int, seats: Iterable[str]) -> LeaderRecord:
        """Add a round, in place of this and all later ones, which the run repeats."""
        covered, by_seat = self.within(up_to(round - 1))
        bit = 1 << round
        return LeaderRecord(covered | bit, by_seat | {seat: by_seat.get(seat, 0) | bit for seat in seats})

    def within(self, rounds: int) -> LeaderRecord:
        return LeaderRecord(self.covered & rounds, {seat: one & rounds for seat, one in self.by_seat.items()})

    def pack(self) -> str:
        plain = f"{self.covered:x}", {seat: f"{one:x}" for seat, one in sorted(self.by_seat.items())}
        packed = base64.b64encode(zlib.compress(msgspec.json.encode(plain))).decode()
        if len(packed) <= MAX_PACKED_BYTES:
            return packed
        oldest = (self.covered & -self.covered).bit_length()
        kept = self.within(~up_to((oldest + self.covered.bit_length()) // 2))
        return kept.pack() if kept.covered else ""


def unpack(packed: str) -> LeaderRecord:
    """The inverse of `LeaderRecord.pack`; an empty record for "" and for a malformed one."""
    try:
        text = zlib.decompressobj().decompress(base64.b64decode(packed), MAX_UNPACKED_BYTES)
        covered, by_seat = msgspec.json.decode(text, type=tuple[str, dict[str, str]])
        record = LeaderRecord(abs(int(covered, 16)), {seat: int(one, 16) for seat, one in by_seat.items()})
    except ValueError, zlib.error, msgspec.DecodeError:
        return LeaderRecord(0, {})
    return record.within(record.covered)


def fullest(records: Iterable[str]) -> str:
    """The packed record that covers most rounds; "" if there is none."""
    return max(records, key=lambda packed: unpack(packed).covered.bit_count(), default="")


def up_to(last: int) -> int:
    """The rounds from 1 to `last`."""
    return (2 << last) - 2
