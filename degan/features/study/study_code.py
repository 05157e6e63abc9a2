"""The custom code of a study: the organiser attaches it, and a site reads it before it runs.

Nothing here imports or executes the code. `degan join` runs it only once the site has passed a copy with `--code` or
`--script`, and a service only once its operator has approved it.
"""

import hashlib
import re
import shlex
from collections.abc import Sequence
from pathlib import Path

import msgspec

from degan.errors import UsageError
from degan.parsing import siblings
from degan.project import remote_copy
from degan.settings import code_option
from degan.utils.atomic import atomic_folder
from degan.utils.logs import Log

# Longer files are truncated on the screen; the site reads its copy.
MAX_LINES = 400
NAMES = re.compile(r"(:[\w=,]+)?")


class StudyCode(msgspec.Struct, frozen=True, omit_defaults=True):
    """A `--code` or `--script` file, and the files of its project that are uploaded with it.

    Attributes:
        files: their content by relative path, the main file first.
        names: the list after the file's name, as in `:generator=G`, or the suffix of a script; usually empty.
        arguments: a script's arguments, which the organiser gave after `--`.
    """

    files: dict[str, bytes]
    names: str = ""
    arguments: tuple[str, ...] = ()

    @property
    def is_valid(self) -> bool:
        """Whether it can be unpacked safely; check this for all code from an organiser."""
        return bool(self.files) and not remote_copy.invalid_names(self.files) and bool(NAMES.fullmatch(self.names))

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
                remote_copy.write(temporary, self.files)
        main = folder / next(iter(self.files))
        if _read_copy(main, self) != self.files:
            raise UsageError(f"{folder} no longer holds the study's code; move it away, and run the command again")
        return f"{main}{self.names}"


def verify_copy(code: StudyCode, given: str, prefix: str) -> str:
    """Check that the site's file is a copy of the study's code, and return the worker's `--code` value.

    Args:
        prefix: the name prefix of the folder into which the original is unpacked if the copy differs only in line
            endings or a BOM, or lacks the layout. The original is used then, because sites compare digests.

    Raises:
        UsageError: the site's files differ.
    """
    file = code_option.parse_option(given)[0]
    if not Path(file).is_file():
        raise UsageError(f"{code.option} {file}: no such file")
    found = _read_copy(Path(file), code)
    if found == code.files:
        return f"{file}{code.names}"
    differing = [
        name
        for name in {**code.files, **found}
        if _normalised(found.get(name)) != _normalised(code.files.get(name)) and name != remote_copy.LAYOUT
    ]
    if differing:
        raise UsageError(
            f"{code.option} {file} is not the study's code, and was not run: missing or different are "
            f"{', '.join(differing)}; without {code.option} this command shows and saves the study's code"
        )
    # The site's own checkout has no layout, and runs as it is only from its top folder.
    is_at_top = Path(file).absolute() == Path(next(iter(code.files))).absolute()
    if is_at_top and all(found.get(name) == one for name, one in code.files.items() if name != remote_copy.LAYOUT):
        return f"{file}{code.names}"
    return code.unpack(Path(), prefix)


def _read_copy(main: Path, code: StudyCode) -> dict[str, bytes]:
    """A copy's version of each file of the code, and other neighbours that it imports. `main` may have any name."""
    first, *others = code.files
    top = main.absolute().parent.joinpath(*[".."] * first.count("/"))
    paths = {first: main} | {name: top / name for name in others}
    for name in list(siblings.files_of(str(main)) if main.is_file() else ())[1:]:
        paths[Path(first).with_name(name).as_posix()] = main.with_name(name)
    try:
        return {name: path.read_bytes() for name, path in paths.items() if path.is_file()}
    except OSError as error:
        raise UsageError(f"cannot read {error.filename}: {error.strerror}") from None


def _normalised(content: bytes | None) -> bytes | None:
    return content and content.removeprefix(b"\xef\xbb\xbf").replace(b"\r\n", b"\n")


def show(code: StudyCode, log: Log) -> None:
    """Print the files. Control characters could hide lines on a terminal, so they are shown as escapes."""
    for name, digest in code.digests.items():
        lines = code.files[name].decode(errors="replace").replace("\r\n", "\n").rstrip("\n").split("\n")
        if b"\0" in code.files[name]:
            lines = [f"a binary file of {len(code.files[name]):,} bytes, which cannot be shown"]
        shown = [f"{number:4}  {_escape_control(line)}" for number, line in enumerate(lines[:MAX_LINES], 1)]
        rest = [f"      and {len(lines) - MAX_LINES:,} more lines"] if len(lines) > MAX_LINES else []
        log.show("\n".join([f"--- {name} (sha256 {digest})", *shown, *rest]))


def command_of(code: StudyCode, arguments: Sequence[str]) -> str:
    """A script with its arguments, for the site to read."""
    return _escape_control(shlex.join([next(iter(code.files)), *arguments]))


def _escape_control(line: str) -> str:
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in line.expandtabs())
