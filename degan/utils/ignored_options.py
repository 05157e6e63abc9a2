"""The warning for an option that has no effect. It is no error, so that command lines of earlier releases still run."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from typing import Any

from degan.utils.logs import Log, ignoring_write_errors


class DefaultInt(int):
    """An option's default. A value that the user typed is a plain `int`."""


def warn_ignored(option: str, why: str, fix: str = "leave it out", log: Log | None = None) -> None:
    """Write one line to stderr. A command that has a log passes it, for `--log-json`."""
    line = f"warning: {option} has no effect, because {why}; {fix}"
    if log is not None:
        log.warn(line)
        return
    with ignoring_write_errors(sys.stderr):
        print(line, file=sys.stderr, flush=True)


def values_of(overrides: Sequence[str], key: str) -> list[str]:
    """The values that these `a.b=c` give to a setting, in order."""
    pairs = (override.partition("=") for override in overrides)
    return [value.strip() for name, _, value in pairs if name.strip() == key]


def warn_overridden(overrides: Sequence[str], key: str, option: str, value: object, log: Log | None = None) -> None:
    """Warn if `option` replaces a `--set` of `key` by another value; `value` is None if the option is not given."""
    values = values_of(overrides, key)
    if value is not None and values and values[-1] != str(value):
        warn_ignored(f"--set {key}", f"{option} overrides it", log=log)


def warn_swept(overrides: Sequence[str], grids: Sequence[str], log: Log) -> None:
    """Warn about each `--set` of a setting that a `--grid` has too."""
    for grid in grids:
        key, _, values = grid.partition("=")
        warn_overridden(overrides, key.strip(), "--grid", values, log)


class StoreLast(argparse.Action):
    """Like argparse's `store`, but it remembers the values that a repeated option replaces."""

    given: tuple[object, ...] = ()

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        self.given = (*self.given, values)
        setattr(namespace, self.dest, values)

    @property
    def has_lost_value(self) -> bool:
        # None cannot be compared: it comes from a `type` that consumes the value, as that of `--code` does.
        return any(value is None or value != self.given[-1] for value in self.given[:-1])
