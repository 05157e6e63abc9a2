"""Downsamples a long log, so that memory use and pages stay small however long a run is.

The steps are divided into at most `STRETCHES` intervals, and the last line of each is kept. Their length is a power of
two and they begin at step 0, so all workers keep the same steps, and thinning twice is the same as thinning once.
"""

import itertools
from collections.abc import Collection, Sequence

from degan.storage.runs.lines import Line

# A log with more lines is thinned.
MAX_LINES = 1536
# The first and the newest lines are all kept. Symptoms are detected in the newest 500 batches.
KEEP_FIRST, KEEP_NEWEST = 3, 512
STRETCHES = 512
# The lines before and after a change of one of these values are kept.
CHANGE_KEYS = ("live_peers", "leader")


def split(lines: Sequence[Line], wanted: Collection[int]) -> tuple[list[Line], list[Line]]:
    """Split the lines into those to keep and those to drop, each by ascending step.

    Args:
        lines: the log records, by ascending step.
        wanted: steps whose lines are kept.
    """
    if not lines:
        return [], []
    length = 1 << ((lines[-1]["step"] - lines[0]["step"]) // STRETCHES).bit_length()
    steps = {*wanted, *(line["step"] for line in lines[:KEEP_FIRST])}
    for _, interval in itertools.groupby(lines, key=lambda line: (line["step"] - 1) // length):
        steps.update(_steps_to_keep(list(interval)))
    for key in CHANGE_KEYS:
        for before, line in itertools.pairwise(lines):
            if before.get(key) != line.get(key):
                steps.update((before["step"], line["step"]))
    return [line for line in lines if line["step"] in steps], [line for line in lines if line["step"] not in steps]


def _steps_to_keep(interval: list[Line]) -> list[int]:
    """The last step of an interval, and the steps of earlier lines with a value that no later line has."""
    if len(interval) == 1:
        return [interval[0]["step"]]
    steps: list[int] = []
    seen: set[str] = set()
    for line in reversed(interval):
        # NaN is not equal to itself.
        new = {key for key in line.keys() - seen if line[key] is not None and line[key] == line[key]}
        if new:
            steps.append(line["step"])
            seen |= new
    return steps
