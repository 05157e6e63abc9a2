"""File and folder names: a normalised form for sorting and hashing, and a printable form for messages.

The same name has different bytes on different file systems: macOS stores an accent as a separate character (NFD), Linux
stores what was typed (mostly NFC), and an old archive may have Latin-1 bytes, which are not valid UTF-8.
"""

import unicodedata
from collections.abc import Sequence
from pathlib import Path

from degan.utils.spelling import short_list

_UNPRINTABLE = ("Cc", "Cs", "Zl", "Zp")


def normal(name: str) -> bytes:
    """Return a name or path in NFC as UTF-8, which is equal for two copies of a file. Invalid bytes are kept."""
    return unicodedata.normalize("NFC", name).encode("utf-8", "surrogateescape")


def shown(name: str | Path) -> str:
    """Make a name safe for logs, pages and JSON, by escaping invalid UTF-8 and control characters."""
    text = normal(str(name)).decode("utf-8", "backslashreplace")
    if text.isprintable():
        return text
    return "".join(
        character.encode("unicode_escape").decode() if unicodedata.category(character) in _UNPRINTABLE else character
        for character in text
    )


def few(names: Sequence[str]) -> str:
    """Format the first few names, and the number of the others."""
    return short_list([shown(name) for name in names])


def error_line(error: Exception) -> str:
    return shown(" ".join(str(error).split())) or type(error).__name__
