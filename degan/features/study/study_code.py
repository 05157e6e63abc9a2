"""The custom code of a study: the organiser attaches it, and a site reads it before it runs.

Nothing here imports or executes the code. `degan join` runs it only once the site has passed a copy with `--code` or
`--script`, and a service only once its operator has approved it.
"""

from __future__ import annotations

import hashlib
import shlex
from collections.abc import Sequence
from pathlib import Path

import msgspec

from degan.errors import UsageError
from degan.settings import code_option
from degan.utils.atomic import atomic_folder
from degan.utils.logs import Log

# Longer files are truncated on the screen; the site reads its copy.
MAX_LINES = 400


class StudyCode(msgspec.Struct, frozen=True, omit_defaults=True):
    """A `--code` or `--script` file, and the sibling files that it imports.

    Attributes:
        files: their content by name, the main file first.
        names: the list after the file's name, as in `:generator=G`, or the suffix of a script; usually empty.
        arguments: a script's arguments, which the organiser gave after `--`.
    """

    files: dict[str, bytes]
    names: str = ""
    arguments: tuple[str, ...] = ()

    @staticmethod
    def of(given: str, arguments: Sequence[str] = ()) -> StudyCode:
        """Read a `--code` file and the sibling files that it imports. Raises UsageError."""
        file = code_option.parse_option(given)[0]
        if code_option.is_script(given) and not Path(file).is_file():
            raise UsageError(f"--script {file}: no such file")
        files = {name: Path(file).with_name(name).read_bytes() for name in code_option.files_of(file)}
        return StudyCode(files, given[len(file) :], tuple(arguments))

    @property
    def is_script(self) -> bool:
        return code_option.is_script(self.names)

    @property
    def option(self) -> str:
        """The option with which a site passes its copy."""
        return "--script" if self.is_script else "--code"

    @property
    def digests(self) -> dict[str, str]:
        """The SHA-256 of each file, as `sha256sum` prints it."""
        return {name: hashlib.sha256(content).hexdigest() for name, content in self.files.items()}

    def described(self) -> str:
        return ", ".join(f"{name} (sha256 {digest})" for name, digest in self.digests.items())

    def unpack(self, parent: Path, prefix: str) -> str:
        """Write the files into a subfolder of `parent`; returns their `--code` value.

        Raises:
            UsageError: the folder exists with other content.
        """
        folder = parent / f"{prefix}-{hashlib.sha256(msgspec.json.encode(self.files)).hexdigest()[:8]}"
        if not folder.exists():
            with atomic_folder(folder) as temporary:
                for name, content in self.files.items():
                    (temporary / name).write_bytes(content)
        main = folder / next(iter(self.files))
        if StudyCode.of(str(main)).files != self.files:
            raise UsageError(f"{folder} no longer holds the study's code; move it away, and run the command again")
        return f"{main}{self.names}"


def verify_copy(code: StudyCode, given: str, prefix: str) -> str:
    """Check that the site's file is a copy of the study's code, and return the worker's `--code` value.

    Args:
        prefix: the name prefix of the folder into which the original is unpacked if the copy differs only in line
            endings or a BOM. The original is used then, because sites compare digests.

    Raises:
        UsageError: the site's files differ.
    """
    file = code_option.parse_option(given)[0]
    site_copy = StudyCode.of(file)
    if _contents(site_copy) == _contents(code):
        return f"{file}{code.names}"
    if _contents(site_copy, is_loose=True) == _contents(code, is_loose=True):
        return code.unpack(Path(), prefix)
    raise UsageError(
        f"{code.option} {file} is not the study's code, and was not run: it has {site_copy.described()}, and the "
        f"invitation has {code.described()}; without {code.option} this command shows and saves the study's code"
    )


def _contents(code: StudyCode, is_loose: bool = False) -> dict[str, bytes]:
    """The files by name; the main file may have any name."""
    contents = dict(zip(["", *list(code.files)[1:]], code.files.values(), strict=True))
    if not is_loose:
        return contents
    return {name: content.removeprefix(b"\xef\xbb\xbf").replace(b"\r\n", b"\n") for name, content in contents.items()}


def show(code: StudyCode, log: Log) -> None:
    """Print the files. Control characters could hide lines on a terminal, so they are shown as escapes."""
    for name, digest in code.digests.items():
        lines = code.files[name].decode(errors="replace").replace("\r\n", "\n").rstrip("\n").split("\n")
        shown = [f"{number:4}  {_escape_control(line)}" for number, line in enumerate(lines[:MAX_LINES], 1)]
        rest = [f"      and {len(lines) - MAX_LINES:,} more lines"] if len(lines) > MAX_LINES else []
        log.show("\n".join([f"--- {name} (sha256 {digest})", *shown, *rest]))


def command_of(code: StudyCode, arguments: Sequence[str]) -> str:
    """A script with its arguments, for the site to read."""
    return _escape_control(shlex.join([next(iter(code.files)), *arguments]))


def _escape_control(line: str) -> str:
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line.expandtabs())
