"""Refuses a command-line option that would have no effect."""

from collections.abc import Sequence

from degan.errors import UsageError


class DefaultInt(int):
    """An option's default. A value that the user typed is a plain `int`."""


def no_effect(option: str, why: str, fix: str = "leave it out") -> UsageError:
    return UsageError(f"{option} has no effect, because {why}; {fix}")


def values_of(overrides: Sequence[str], key: str) -> list[str]:
    """The values that these `a.b=c` give to a setting, in order."""
    pairs = (override.partition("=") for override in overrides)
    return [value.strip() for name, _, value in pairs if name.strip() == key]


def check_not_overridden(overrides: Sequence[str], key: str, option: str, value: object) -> None:
    """Raise UsageError if `option` replaces a `--set` of `key` by another value; `value` is None if it is not given."""
    values = values_of(overrides, key)
    if value is not None and values and values[-1] != str(value):
        raise no_effect(f"--set {key}", f"{option} overrides it")


def check_not_swept(overrides: Sequence[str], grids: Sequence[str]) -> None:
    """Raise UsageError for a `--set` of a setting that a `--grid` has too."""
    for grid in grids:
        key, _, values = grid.partition("=")
        check_not_overridden(overrides, key.strip(), "--grid", values)
