"""The grid of a sweep: `--grid mode.parts=1,4 --grid seed=1..3` as the settings of six runs."""

import itertools
import math
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from degan.errors import UsageError

MAX_RUNS = 10_000
# Characters to replace in a folder's name, which is also used as a label and as a shell argument.
_UNSAFE_CHARS = re.compile(r"[^A-Za-z0-9.=,+-]+")
_MAX_NAME_LENGTH = 100
_OPENING, _CLOSING = "[{", "]}"


class GridPoint(NamedTuple):
    """One run of a grid: the name of its folder, and its settings as given to `--set`."""

    name: str
    settings: tuple[str, ...]


def cells(grid: Sequence[str]) -> list[GridPoint]:
    """Expand a grid into its runs, with the last key changing fastest.

    Args:
        grid: `--grid` values such as `mode.parts=1,4` or `seed=1..3`.

    Raises:
        UsageError: an entry is not a list of values, or a key is repeated.
    """
    axes = [_parse_axis(text) for text in grid]
    keys = [key for key, _ in axes]
    if duplicates := [key for key, count in Counter(keys).items() if count > 1]:
        raise UsageError(f"--grid {duplicates[0]}: given twice; put all its values in one list")
    count = math.prod(len(values) for _, values in axes)
    if count > MAX_RUNS:
        raise UsageError(f"--grid: expected at most {MAX_RUNS:,} runs, but the grid has {count:,}; list fewer values")
    # A short name is enough where it is unique: `parts` for `mode.parts`.
    last = Counter(key.rpartition(".")[2] for key in keys)
    short = [name if last[name := key.rpartition(".")[2]] == 1 else key for key in keys]
    runs: list[GridPoint] = []
    name_counts: Counter[str] = Counter()
    for point_values in itertools.product(*(values for _, values in axes)):
        name = _UNSAFE_CHARS.sub(
            "-", ",".join(f"{key}={value}" for key, value in zip(short, point_values, strict=True))
        )
        name = name[:_MAX_NAME_LENGTH].strip("-,")
        name_counts[name] += 1
        name += f"+{name_counts[name]}" if name_counts[name] > 1 else ""
        runs.append(GridPoint(name, tuple(f"{key}={value}" for key, value in zip(keys, point_values, strict=True))))
    return runs


def _parse_axis(text: str) -> tuple[str, list[str]]:
    key, equals, values_text = text.partition("=")
    values = [value for part in _split_values(values_text) for value in _expand_range(part.strip())]
    if not equals or not key.strip() or not values or "" in values:
        raise UsageError(f"--grid {text}: expected KEY=VALUE,VALUE or KEY=FIRST..LAST, such as mode.parts=1,4")
    if repeated := [value for value, count in Counter(values).items() if count > 1]:
        raise UsageError(f"--grid {text}: {repeated[0]} is listed twice; list each value once")
    return key.strip(), values


def _split_values(text: str) -> Iterator[str]:
    """Split at the commas outside of brackets."""
    depth = start = 0
    for index, character in enumerate(text):
        depth += (character in _OPENING) - (character in _CLOSING)
        if character == "," and depth == 0:
            yield text[start:index]
            start = index + 1
    yield text[start:]


def _expand_range(part: str) -> Iterator[str]:
    """Expand `1..3` to 1, 2 and 3; any other value is kept."""
    bounds = re.fullmatch(r"(-?\d{1,18})\.\.(-?\d{1,18})", part)
    if bounds is None:
        yield part
        return
    first, last = int(bounds[1]), int(bounds[2])
    if not first <= last < first + MAX_RUNS:
        raise UsageError(f"--grid: expected an ascending range of at most {MAX_RUNS:,} numbers, but got {part}")
    yield from map(str, range(first, last + 1))
