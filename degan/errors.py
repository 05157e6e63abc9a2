"""Errors that the user can fix: shown as a line or a few, with exit code 2, never as a traceback."""

import re

from degan.utils.command_names import as_called

# The password of a Redis URL, up to the last "@" before the next URL: a password may contain any character. The URL of
# a hint (`redis://:PASSWORD@host:6379`) has none.
_SCHEME = r"(?:rediss?|unix)://"
_BEGINNING = rf"{_SCHEME}(?!(?-i:(?:USER)?:PASSWORD@host:))"
# A password with spaces, in one line. HOST:PORT before the first space is no login, and an address in the words behind
# that URL stays as it is.
_LOGIN = r"""(?::|[\w.-]+:(?!\s|(?:[0-9]{1,5}|port)(?:[:/?,;.)\]}'"`\s]|\Z)))"""
_PASSWORD = re.compile(
    rf"({_BEGINNING}(?:[\w.-]*:)?)(?:(?!{_SCHEME})\S)*@"
    rf"|({_BEGINNING}{_LOGIN})(?:(?!{_SCHEME})[^\n])*@(?=[\w\[/])",
    re.IGNORECASE,
)

NEEDS_POSIX = "degan needs Linux or another POSIX system; on Windows, run it in WSL 2 or in a container"


def without_passwords(text: str) -> str:
    """The text with `***` in the place of the password of every Redis URL."""
    return _PASSWORD.sub(r"\1\2***@", text)


class UsageError(Exception):
    """An error in the user's command line, file or settings. The message names the fix.

    The text is printable and has no password of a URL, whatever a file or a command line put into the message.
    """

    def __str__(self) -> str:
        text = as_called(without_passwords(super().__str__()))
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
    """The gradients of a worker are not finite any more."""


class DeviceMemoryError(UsageError):
    """An accelerator has run out of memory."""


class CacheError(UsageError):
    """The cache folder (`$DEGAN_CACHE` or `~/.cache/degan`) cannot be used."""


class WeightsError(UsageError):
    """A weights file that the user named is missing or holds another network."""


class RunError(RuntimeError):
    """A run of `degan.train` has started and failed; the message ends with the last lines of the worker that failed."""
