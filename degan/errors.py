"""Errors that the user can fix: shown as a short message with exit code 2, never as a traceback."""

import contextlib
import errno
import re
from collections.abc import Iterator

# Matches the password of a Redis URL, up to the last "@" before the next URL, since a password may contain any
# character. The placeholder in a hint (`redis://:PASSWORD@host:6379`) is not matched.
_SCHEME = r"(?:rediss?|unix)://"
_BEGINNING = rf"{_SCHEME}(?!(?-i:(?:USER)?:PASSWORD@host:))"
# The start of a login whose password may contain spaces, but no newline. HOST:PORT before the first space is not a
# login, so an address with "@" in the text after such a URL is left unchanged.
_LOGIN = r"""(?::|[\w.-]+:(?!\s|(?:[0-9]{1,5}|port)(?:[:/?,;.)\]}'"`\s]|\Z)))"""
_PASSWORD = re.compile(
    rf"({_BEGINNING}(?:[\w.-]*:)?)(?:(?!{_SCHEME})\S)*@"
    rf"|({_BEGINNING}{_LOGIN})(?:(?!{_SCHEME})[^\n])*@(?=[\w\[/])",
    re.IGNORECASE,
)

NEEDS_POSIX = "degan needs Linux or another POSIX system; on Windows, run it in WSL 2 or in a container"
# Ends the error for a name that an earlier release had.
SEE_UPGRADING = "see degan --docs upgrading"


def without_passwords(text: str) -> str:
    """Replace the password of every Redis URL in the text with `***`."""
    return _PASSWORD.sub(r"\1\2***@", text)


class UsageError(Exception):
    """An error in the user's command line, file or settings. The message names the fix.

    `str` masks URL passwords and unprintable characters, since the message may quote a file or a command line.
    """

    def __str__(self) -> str:
        text = without_passwords(super().__str__())
        return "".join(char if char.isprintable() or char == "\n" else "\N{REPLACEMENT CHARACTER}" for char in text)


class SettingsError(UsageError):
    """An invalid experiment file or override. The message is one line that begins with the key's path."""

    def __str__(self) -> str:
        return " ".join(super().__str__().split())


class DamagedError(UsageError):
    """A checkpoint is missing, incomplete or of another version. An unreadable file is a plain UsageError."""


class DataError(UsageError):
    """The data is missing, damaged, or too small for the request."""


class DivergedError(UsageError):
    """A worker's gradients have become NaN or infinite."""


class DeviceMemoryError(UsageError):
    """An accelerator has run out of memory."""


class CacheError(UsageError):
    """The cache folder (`$DEGAN_CACHE` or `~/.cache/degan`) cannot be used."""


class WeightsError(UsageError):
    """A weights file that the user specified is missing, or is for a different network."""


class DiskFullError(UsageError):
    """This machine's disk cannot take the files of a run's hosts."""


class RunError(RuntimeError):
    """`degan.train` or `degan.join` failed after its start. The message ends with the worker's last log lines."""


def is_out_of_space(error: BaseException) -> bool:
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


@contextlib.contextmanager
def os_errors(what: str, fix: str = "", kind: type[Exception] = UsageError) -> Iterator[None]:
    """A context that turns an OSError into the line `WHAT: CAUSE; FIX`."""
    try:
        yield
    except OSError as error:
        raise kind(f"{what}: {error.strerror or error}" + (f"; {fix}" if fix else "")) from None
