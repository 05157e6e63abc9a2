"""The header of a stream entry: a small MessagePack map that ends with a checksum of itself and of the payload.

Source: `peers.codecs.checksum`; MessagePack's specification for the encoding.
"""

import msgspec

from peers.codecs.checksum import checksum
from peers.types import Buffer, StreamEntry

VERSION = 5
MAX_HEADER_BYTES = 4 * 1024
MAX_ROUND = 2**48
CHECKSUM_BYTES = 4


class Header(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True, kw_only=True):
    """A stream entry's header.

    Attributes:
        v: version of the protocol.
        k, r: kind of the message, and its round.
        i, n: the index of this chunk, and the number of chunks in the message.
        a, b: the half-open range of elements that the message covers.
        f: the layout's fingerprint, 8 bytes.
        c: name of the codec.
        x: scalars, in the first chunk only. For a part: `b` is the checksum of its reference, `p` the current number of
            parts, and `w` the number that the sender proposes.
        z: the checksum of the header's bytes before it, and then of the payload; it comes last.
    """

    v: int
    k: str
    r: int
    i: int
    n: int
    a: int
    b: int
    f: bytes
    c: str = ""
    x: dict[str, float] = {}
    z: bytes


_pack_header = msgspec.msgpack.Encoder().encode
decode_header = msgspec.msgpack.Decoder(Header).decode


def encode_header(header: Header, payload: Buffer) -> bytes:
    """Serialise a header, with `z` set to the checksum of the header and the payload."""
    body = _pack_header(header)[:-CHECKSUM_BYTES]
    return body + checksum(payload, checksum(body)).to_bytes(CHECKSUM_BYTES, "big")


def is_chunk(entry: StreamEntry) -> bool:
    """Whether an entry claims to belong to a message with several chunks, and so is large. Nothing is verified."""
    try:
        return len(entry.header) <= MAX_HEADER_BYTES and decode_header(entry.header).n > 1
    except msgspec.MsgspecError, ValueError, RecursionError:
        return False


def is_intact(entry: StreamEntry) -> bool:
    """Whether an entry matches its checksum, and so arrived intact, even if it is not a valid message."""
    packed = bytes(entry.header)
    return (
        checksum(entry.payload, checksum(packed[:-CHECKSUM_BYTES])).to_bytes(CHECKSUM_BYTES, "big")
        == packed[-CHECKSUM_BYTES:]
    )


def has_valid_checksum(header: Header, packed: Buffer, payload: Buffer) -> bool:
    """Whether a decoded header's checksum matches its bytes and the payload."""
    expected = checksum(payload, checksum(packed[:-CHECKSUM_BYTES])).to_bytes(CHECKSUM_BYTES, "big")
    return header.z == expected == packed[-CHECKSUM_BYTES:]
