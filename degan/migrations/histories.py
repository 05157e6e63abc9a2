"""Converts a `samples.json` of 0.2 to 0.8, which stored the versions of its rules, into today's form.

The rules are gone, so the entries become binding (`degan.data.folder.recorded`).
"""

import hashlib
import unicodedata
from pathlib import Path

import msgspec

from degan.migrations import decodings
from degan.utils.structs import read_json_or_none

# From this version of the folder rules on, other samples or labels mean that the user has edited the data.
_SAME_SELECTION = 5
# From this version of the decoding rules on, every start has passed `degan.data.readiness`.
_CHECKED = 4


class _Versions(msgspec.Struct):
    decoding: object = None
    version: int = 2
    reading: int = 1
    is_first_release: bool = False


class _Summary(msgspec.Struct):
    left_out: dict[str, tuple[int, str]] = {}


def upgrade(file: Path) -> bytes:
    """Return the file's JSON in today's form. Raises OSError, or MsgspecError if it is damaged."""
    content = file.read_bytes()
    stored = msgspec.json.decode(content, type=_Versions)
    if stored.decoding is not None:
        return content

    # The summary names one file for each reason to skip some.
    summary = read_json_or_none(file.with_name("data.json"), _Summary) or _Summary()
    examples = [unicodedata.normalize("NFC", path).encode() for _, path in summary.left_out.values()]
    binding = {
        "binds_samples": stored.version < _SAME_SELECTION or stored.is_first_release,
        "skipped": [hashlib.sha256(path).hexdigest()[:16] for path in examples],
    }
    values = {
        "decoding": decodings.of_version(stored.reading),
        "is_checked": stored.reading >= _CHECKED,
        "binding": binding,
    }
    return msgspec.json.encode(msgspec.json.decode(content, type=dict[str, msgspec.Raw]) | values)
