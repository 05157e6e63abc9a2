"""Reads all of the user's text files: any line endings, UTF-8 or UTF-16.

Legacy code pages (Windows-1252, GBK, ...) cannot be told apart, and each decodes a file differently. So invalid UTF-8
is refused, with its line and the fix.
"""

from __future__ import annotations

import codecs
import csv
import re
from collections.abc import Iterator
from pathlib import Path

from degan.errors import UsageError

# The BOM of UTF-32 begins with that of UTF-16. The BOM of UTF-8 decodes to U+FEFF, which is removed afterwards.
_BOMS = (
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)

# A spreadsheet's error value is not a comment.
COMMENT = re.compile("#(?!(?:REF|DIV/0|VALUE|NAME|NUM|NULL|N/A))")
_NUMBER = re.compile(r"\s*(-?\d+(,\d+)?)?\s*")


def read(path: Path, where: str, max_bytes: int = -1) -> str:
    """Read a text file, and normalise its line endings to `\\n`.

    Args:
        where: the prefix of error messages: the setting or option, and the file.
        max_bytes: a larger file is refused; -1 for no limit.

    Raises:
        UsageError: the file cannot be read, is too large, or is not UTF-8 or UTF-16 text.
    """
    return decode_text(read_bytes(path, where, max_bytes), where)


def read_bytes(path: Path, where: str, max_bytes: int = -1) -> bytes:
    """Read a file as `read` does, without decoding it."""
    try:
        # A pipe or a device may never end.
        if path.exists() and not path.is_file():
            raise UsageError(f"{where}: this is not a file")
        with open(path, "rb") as file:
            content = file.read(max_bytes + 1 if max_bytes >= 0 else -1)
    except FileNotFoundError:
        raise UsageError(f"{where}: there is no such file") from None
    except (OSError, ValueError) as error:
        raise UsageError(f"{where}: cannot be read ({getattr(error, 'strerror', None) or error})") from None
    if 0 <= max_bytes < len(content):
        raise UsageError(f"{where}: larger than {max_bytes} bytes; is it the right file?")
    return content


def decode_text(content: bytes, where: str) -> str:
    """Decode a file's content as `read` does."""
    bom, encoding = next(((bom, name) for bom, name in _BOMS if content.startswith(bom)), (b"", ""))
    encoding = encoding or _guess_encoding(content)
    if encoding == "utf-8" and b"\0" in content:
        raise UsageError(f"{where}: this is not text; if it is UTF-16, save the file as UTF-8")
    try:
        text = content[len(bom) :].decode(encoding)
    except UnicodeDecodeError as error:
        if encoding != "utf-8":
            raise UsageError(f"{where}: damaged {encoding.upper()}; save the file again, as UTF-8") from None
        start = error.start + len(bom)
        line = content[:start].replace(b"\r\n", b"\n").replace(b"\r", b"\n").count(b"\n") + 1
        raise UsageError(
            f"{where}: cannot read line {line}: the byte {content[start]:#x} is not UTF-8; the file is in a legacy "
            "code page, such as Windows-1252; save the file as UTF-8"
        ) from None
    # Concatenated files have BOMs in the middle.
    return text.replace("\ufeff", "").replace("\r\n", "\n").replace("\r", "\n")


def _guess_encoding(content: bytes) -> str:
    """Guess the encoding of a text without a BOM. In UTF-16, every second byte of ASCII text is 0."""
    first = content[:4]
    if len(content) % 2 == 0 and first:
        if not any(first[1::2]) and all(first[::2]):
            return "utf-16-le"
        if not any(first[::2]) and all(first[1::2]):
            return "utf-16-be"
    return "utf-8"


def guess_separator(lines: list[str], candidates: str) -> str:
    """The candidate that splits the first lines into the most cells. A decimal comma is no separator."""
    first = [line for line in lines[:1000] if line.strip() and not line.startswith("#")][:100]
    for separator in candidates.replace(",", "").replace(" ", ""):
        if all(separator in line and all(map(_NUMBER.fullmatch, line.split(separator))) for line in first):
            return separator
    return max(candidates, key=lambda one: sum(len(line.split(None if one == " " else one)) for line in first))


def rows(
    text: str, where: str, separators: str = "\t;,", keep_comments: bool = False
) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and the stripped cells of each table row, without trailing empty cells.

    Empty lines and comments, which begin with `#`, are skipped; the latter unless `keep_comments`.

    Args:
        text: the table, as returned by `read`.
        where: the prefix of error messages.
        separators: the candidates, of which the first lines decide on one. A space stands for any whitespace.

    Raises:
        UsageError: a quote is not closed.
    """
    lines = text.split("\n")
    # A spreadsheet may name the separator in a line of its own.
    if separator := next((one for one in separators if lines[0].lower() == f"sep={one}"), ""):
        lines[0] = ""
    else:
        separator = guess_separator(lines, separators)
    if separator == " ":
        lines = [" ".join(line.split()) for line in lines]
    while lines and not lines[-1].strip():
        lines.pop()
    # The empty line at the end is a row of its own, unless a quoted cell is still open.
    reader = csv.reader((f"{line}\n" for line in [*lines, ""]), delimiter=separator, skipinitialspace=True)
    number = 1
    try:
        for row in reader:
            if reader.line_num > len(lines) > number:
                raise csv.Error("a quoted cell reaches to the end of the file")
            values = [cell.strip() for cell in row]
            while values and not values[-1]:
                values.pop()
            if values and (keep_comments or not COMMENT.match(values[0])):
                yield number, values
            number = reader.line_num + 1
    except csv.Error as error:
        raise UsageError(
            f"{where}, line {number}: not a valid table row ({error}); is a quotation mark missing?"
        ) from None
