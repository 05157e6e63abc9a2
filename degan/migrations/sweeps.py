"""Resumes the runs of a sweep of degan 0.4 or earlier, which began from the sweep's resolved settings."""

import contextlib
from collections.abc import Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.settings.loading import FILE, agreed, load


def origin_of_run(
    run: Path, source: Path, shared: Sequence[str], point: Sequence[str], code: str | None
) -> tuple[Path, Sequence[str]]:
    """The file and the shared overrides from which a run of a sweep starts or resumes.

    They are `source` and `shared`, unless the stored run has inherited a default from the resolved settings.

    Args:
        source: the sweep's copy of the user's file, which lies beside the resolved settings.
        point: the overrides of the run's point of the grid.
    """
    resolved = source.with_name(FILE)
    with contextlib.suppress(UsageError):
        stored = agreed(load(run / FILE, is_start=False))
        old, new = agreed(load(resolved, point, code=code)), agreed(load(source, [*shared, *point], code=code))
        if any(stored.get(key) == old.get(key) != new.get(key) for key in old | new):
            return resolved, ()
    return source, shared
