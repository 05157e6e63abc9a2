"""Message kinds. The wire format has no fixed list: each pattern and mode defines its own.

| defined by          | kinds that carry a vector     | kinds that carry a small map |
| ------------------- | ----------------------------- | ---------------------------- |
| `session.session`   |                               | hello, goodbye               |
| `exchange.layout`   | part, state                   | want, admit, stop            |
| `all_reduce.layout` | term, mean, state             | vote, want, stop             |
| `rounds.layout`     |                               | round_start, round_end       |
| a mode with rounds  | result, batch, feedback, swap | stop, want                   |
"""

from collections.abc import Mapping
from dataclasses import dataclass

from peers.codecs.base import Codec


@dataclass(frozen=True)
class Kinds:
    """The kinds of messages of one run; every other kind is refused.

    Attributes:
        vectors: the kinds that carry a vector, and the codecs that each may use, with the default first.
        maps: the kinds that carry a small map.
        measured: the kinds of vectors whose norm is measured by the thread that reads them.
    """

    vectors: Mapping[str, tuple[Codec, ...]]
    maps: frozenset[str]
    measured: frozenset[str] = frozenset()
