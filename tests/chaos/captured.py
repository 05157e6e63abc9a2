"""All that the workers have written to a durable Redis, from its append-only file: the view of a relay with the key."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgpack

from peers.wire.header import Header, decode_header
from tests.chaos.nodes import Node


class Written(NamedTuple):
    """An entry of a stream or a board."""

    key: str
    header: Header
    payload: bytes

    @property
    def fields(self) -> dict[str, Any]:
        """The map of a message, or the extras of a vector."""
        return msgpack.unpackb(self.payload) if self.header.c == "map" else self.header.x


def raw(node: Node) -> bytes:
    return b"".join(path.read_bytes() for path in sorted(node.folder.rglob("*.aof")) if ".base." not in path.name)


def entries(node: Node) -> list[Written]:
    """In the order of their writing, also those that were trimmed since. The run has no key."""
    added = (words for words in _commands(raw(node)) if words[0].upper() == b"XADD" and b":doctor:" not in words[1])
    # An empty entry ends a round of a board.
    return [Written(words[1].decode(), decode_header(words[-3]), words[-1]) for words in added if words[-3]]


def _commands(data: bytes) -> Iterator[list[bytes]]:
    at = 0

    def number() -> int:
        nonlocal at
        begin, at = at + 1, data.index(b"\r\n", at) + 2
        return int(data[begin : at - 2])

    try:
        while at < len(data):
            words = []
            for _ in range(number()):
                size = number()
                words.append(data[at : at + size])
                at += size + 2
            if at <= len(data):
                yield words
    except ValueError:
        return  # Redis is writing the last command.
