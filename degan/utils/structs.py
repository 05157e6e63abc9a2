"""Reads typed values that may be missing or malformed, as in an older run folder or from another machine."""

from pathlib import Path

import msgspec


def convert_or_none[T](plain: object, kind: type[T], str_keys: bool = False) -> T | None:
    try:
        return msgspec.convert(plain, kind, str_keys=str_keys)
    except msgspec.ValidationError:
        return None


def read_json_or_none[T](path: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=kind)
    except OSError, msgspec.DecodeError:
        return None
