"""The digests of a worker's data by content, which show whether two runs had the same data: `wN/contents.json`.

They depend on neither the order nor the names of the samples. The digest in checkpoints and in `data.json` has another
job: it decides whether a run may resume, never changes for released data, and covers only a custom dataset's labels.
So workers that split a custom dataset also compare `degan.data.contents.comparable`.
"""

import hashlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Literal

import msgspec

from degan.utils.advancing import advance
from degan.utils.atomic import write_atomically
from degan.utils.structs import read_json_or_none

FILE = "contents.json"
DIGITS = 16
# Hashing a larger file takes longer than a tick of the file system's clock, so a later change shows in its times.
REMEMBERED_BYTES = 2**23

Digest = Annotated[str, msgspec.Meta(max_length=64)]
# `all` covers the other parts together, so it is the same in every fold of a cross-validation.
PartName = Literal["train", "valid", "test", "all"]


class PartDigests(msgspec.Struct, frozen=True):
    """The digest of a part's samples, and that of its samples with their labels; "" if the samples contain them."""

    samples: Digest
    labels: Digest = ""


class ContentDigests(msgspec.Struct, frozen=True, omit_defaults=True):
    """The digests of one worker's data.

    Attributes:
        method: how they were computed; digests of different methods are not comparable.
        parts: a script has only `all`, which covers the files in its data folder.
        is_partial: whether they omit samples, so that equal digests do not prove equal data.
        has_changed: whether the run has also trained on other data, before it resumed.
    """

    method: Digest
    classes: Digest
    parts: dict[PartName, PartDigests]
    is_partial: bool = False
    has_changed: bool = False

    @property
    def digest(self) -> str:
        """One digest of the data and of the choice of its test set."""
        return short_digest(msgspec.json.encode([self.classes, self.parts.get("all"), self.parts.get("test")]))

    def __str__(self) -> str:
        return self.digest + (", of a part of the content" if self.is_partial else "")

    def as_changed(self) -> ContentDigests:
        return msgspec.structs.replace(self, has_changed=True)

    def mapped(self, function: Callable[[str, str], str]) -> ContentDigests:
        """Replace the method and each digest by `function(name of the field, value)`."""
        parts = {
            name: PartDigests(
                function(f"{name} samples", one.samples), one.labels and function(f"{name} labels", one.labels)
            )
            for name, one in self.parts.items()
        }
        return msgspec.structs.replace(
            self, method=function("method", self.method), classes=function("classes", self.classes), parts=parts
        )


def short_digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:DIGITS]


def read(home: Path) -> ContentDigests | None:
    """The digests in a worker's folder; None if the file is missing, as in older runs, or damaged."""
    return read_json_or_none(home / FILE, ContentDigests)


def write(home: Path, now: ContentDigests | None, is_resumed: bool) -> bool:
    """Record the data that a worker uses from now on; returns whether it has just changed. Raises OSError.

    Args:
        now: None if the content is unknown.
        is_resumed: whether the worker continues a training on the data that is recorded so far.
    """
    if now is None:
        (home / FILE).unlink(missing_ok=True)
        return False
    before = read(home) if is_resumed else None
    is_new = before is not None and before.method == now.method and before.digest != now.digest
    has_changed = is_new or (before is not None and before.has_changed)
    write_atomically(home / FILE, msgspec.json.encode(now.as_changed() if has_changed else now))
    return is_new


_digests: dict[tuple[int, ...], str] = {}


def _stamp(status: os.stat_result) -> tuple[int, ...]:
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns


def is_quick_to_hash(path: Path) -> bool:
    """Whether `sha256_of_file` would read little or nothing. Raises OSError."""
    status = path.stat()
    return status.st_size < REMEMBERED_BYTES or _stamp(status) in _digests


def sha256_of_file(path: Path) -> str:
    """The SHA-256 of a file's bytes, in hexadecimal. A process reads a large file only once, until it changes."""
    status = path.stat()
    if known := _digests.get(_stamp(status)):
        return known

    digest = hashlib.sha256()
    # Beside a busy thread, each block waits for the GIL.
    block_bytes = 1 << 22 if status.st_size > 1 << 26 else 1 << 20
    with path.open("rb") as file:
        while block := file.read(block_bytes):
            digest.update(block)
            advance()
    if status.st_size >= REMEMBERED_BYTES:
        _digests[_stamp(status)] = digest.hexdigest()
    return digest.hexdigest()
