"""Reads the user's text files, with any line endings. All but the tables of data must be UTF-8 or UTF-16."""

import csv
import json
import re
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

from degan.errors import UsageError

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


def decode_text(content: bytes, where: str, encoding: str | None = None) -> str:
    """Decode a file's content as `read` does. Without `encoding`, a BOM or the zeros of UTF-16 name it."""
    try:
        text = content.decode(encoding or json.detect_encoding(content))
    except UnicodeError:
        raise _decoding_error(content, where) from None
    if "\0" in text:
        raise _decoding_error(content, where)
    # Concatenated files have BOMs in the middle.
    return text.replace("\ufeff", "").replace("\r\n", "\n").replace("\r", "\n")


def _decoding_error(content: bytes, where: str) -> UsageError:
    """Say where a file is not UTF-8, without quoting it."""
    valid = re.split("[\udc80-\udcff]", content.decode(errors="surrogateescape"), maxsplit=1)[0].encode()
    if b"\0" in content or valid == content:
        return UsageError(f"{where}: this is not text, or it is damaged; save the file as UTF-8")
    line = len(content[: len(valid) + 1].splitlines())
    return UsageError(
        f"{where}: cannot read line {line}: the byte {content[len(valid)]:#x} is not UTF-8; the file is in a legacy "
        "code page, such as Windows-1252; save the file as UTF-8"
    )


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
    lines, declared = split_lines(text, separators)
    for number, row in records(lines, declared or guess_separator(lines, separators), where):
        values = [cell.strip() for cell in row]
        while values and not values[-1]:
            values.pop()
        if values and (keep_comments or not COMMENT.match(values[0])):
            yield number, values


def split_lines(text: str, separators: str) -> tuple[list[str], str]:
    """Return the lines of a table, and the separator that a spreadsheet has named in the first line, or ""."""
    lines = text.split("\n")
    while lines and not lines[-1].strip(" "):
        lines.pop()
    for separator in separators:
        if lines and lines[0].lower() == f"sep={separator}":
            return ["", *lines[1:]], separator
    return lines, ""


def records(lines: list[str], separator: str, where: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and the cells of every row, also of an empty one. Raises UsageError, as `rows` does."""
    texts = (" ".join(line.split()) for line in lines) if separator == " " else lines
    # Only a quoted cell that is still open reads the added line.
    reader = csv.reader((f"{line}\n" for line in chain(texts, [""])), delimiter=separator, skipinitialspace=True)
    number = 1
    try:
        while number <= len(lines):
            row = next(reader)
            if reader.line_num > len(lines) > number:
                raise csv.Error("a quoted cell reaches to the end of the file")
            yield number, row
            number = reader.line_num + 1
    except csv.Error as error:
        raise UsageError(
            f"{where}, line {number}: not a valid table row ({error}); is a quotation mark missing?"
        ) from None
