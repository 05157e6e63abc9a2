"""The steps in which nobody drew from some shards of a split dataset, as one worker saw them: `wN/undrawn.json`."""

import contextlib
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import msgspec

from degan.storage.runs.values import Count
from degan.utils.atomic import write_atomically

FILE = "undrawn.json"


class Gap(msgspec.Struct, frozen=True):
    """Steps `first` to `last` lacked these shards, of so many. `share` is the training data that only they hold."""

    shards: tuple[Count, ...]
    of: Count
    share: Annotated[float, msgspec.Meta(ge=0, le=1)]
    first: Count
    last: Count

    def continues_in(self, later: Gap) -> bool:
        return (self.shards, self.of) == (later.shards, later.of) and later.first <= self.last + 1

    @property
    def what(self) -> str:
        """`33% of the training data (the shard of worker 0)`."""
        share = f"{self.share:.0%}" if self.share >= 0.01 else "under 1%"
        whose = "the shard of worker" if len(self.shards) == 1 else "the shards of workers"
        return f"{share} of the training data ({whose} {', '.join(map(str, self.shards))} of {self.of})"


def read(home: Path) -> list[Gap]:
    """A worker's gaps, oldest first."""
    with contextlib.suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((home / FILE).read_bytes(), type=list[Gap])
    return []


def write(home: Path, gaps: list[Gap]) -> None:
    """Raises OSError."""
    write_atomically(home / FILE, msgspec.json.encode(gaps))


def merged(gaps: Iterable[Gap]) -> list[Gap]:
    """The gaps of several workers, each once. Workers notice a loss a few steps apart."""
    result: list[Gap] = []
    for gap in sorted(gaps, key=lambda gap: (gap.of, gap.shards, gap.first)):
        if result and result[-1].continues_in(gap):
            result[-1] = msgspec.structs.replace(result[-1], last=max(result[-1].last, gap.last))
        else:
            result.append(gap)
    return sorted(result, key=lambda gap: gap.first)
