"""Small maps on the wire: MessagePack with text keys, at most 64 KiB."""

from typing import Any

import msgpack

from peers.errors import MessageError
from peers.types import Buffer

MAX_FIELDS_BYTES = 64 * 1024


def pack_fields(what: str, fields: dict[str, Any]) -> bytes:
    """Serialise a small map.

    Args:
        what: the kind of the message, for the error.

    Raises:
        ValueError: the map is larger than 64 KiB.
    """
    payload: bytes = msgpack.packb(fields)
    if len(payload) > MAX_FIELDS_BYTES:
        raise ValueError(f"a {what} message has {len(payload)} bytes; the limit is {MAX_FIELDS_BYTES}")
    return payload


def decode_fields(payload: Buffer) -> dict[str, Any]:
    """Deserialise and validate a map from `pack_fields`.

    Raises:
        MessageError: the payload is too large, or is not a MessagePack map with text keys.
    """
    if len(payload) > MAX_FIELDS_BYTES:
        raise MessageError("oversized", f"the map has {len(payload)} bytes; the limit is {MAX_FIELDS_BYTES}")
    try:
        fields = msgpack.unpackb(payload, max_ext_len=0, strict_map_key=True)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException, RecursionError) as error:
        raise MessageError("malformed", f"not MessagePack: {type(error).__name__}") from None
    if not isinstance(fields, dict) or not all(isinstance(key, str) for key in fields):
        raise MessageError("malformed", "not a map with text keys")
    return fields
