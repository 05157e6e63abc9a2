"""Recognises what degan has written among a folder's images, so that a run never trains on it.

A run folder is known by its records, wherever it lies. Only the entries that a run writes are skipped, because it may
be `data.root` itself, or a class folder. The files of `degan generate` are skipped only by the run that drew them:
another run may be meant to train on them.
"""

from __future__ import annotations

import contextlib
import fnmatch
import json
import os
import re
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from degan.data.history import Rules, run_of
from degan.data.names import normal
from degan.settings.schema.data import Data, RunData
from degan.utils.atomic import write_atomically
from degan.utils.paths import expand

# The reason in `LeftOut`.
OUTPUT = "output of a run"
# In a run folder: the paths, relative to `data.root`, that `degan generate` has written there.
GENERATED = "generated.json"
_WORKER = re.compile("w[0-9]+")
_LAUNCHER_RECORDS = {"experiment.yaml", "environment.json"}
# A worker's folder has at least two of these at any time.
_WORKER_RECORDS = ("pid", "log.txt", "events.jsonl", "environment.json", "data.json", "checkpoints")
_RUN_ENTRIES = ("reals.png", "fakes*.png", "samples*", "redis[0-9]*")


class Outputs(NamedTuple):
    """What one run leaves out.

    Attributes:
        run: its own folder, if it has one.
        skips_other_runs: False for a run that began before this rule, and may have trained on their grids.
        generated: the normalised paths of `GENERATED`.
    """

    run: Path | None
    skips_other_runs: bool
    generated: Collection[bytes]

    @classmethod
    def of(cls, data: Data, rules: Rules) -> Outputs:
        run = None
        if isinstance(data, RunData) and data.history:
            run = run_of(Path(data.history)).resolve()
        generated = _read_generated(run) if run and not data.is_external else []
        return cls(run, rules >= Rules.CURRENT, set(map(normal, generated)))

    def is_run(self, folder: Path, names: Collection[str]) -> bool:
        """Whether a folder with these entries is that of a run whose outputs are skipped."""
        has_worker = any(_is_worker(folder / name) for name in names if _WORKER.fullmatch(name))
        if not (has_worker or _LAUNCHER_RECORDS.issubset(names)):
            return False
        return self.skips_other_runs or (self.run is not None and folder.resolve().is_relative_to(self.run))

    def has(self, path: str, is_in_run: bool) -> bool:
        """Whether the entry at a path relative to the root is an output."""
        if self.generated and normal(path) in self.generated:
            return True
        if not is_in_run:
            return False
        name = os.path.basename(path)
        return bool(_WORKER.fullmatch(name)) or any(fnmatch.fnmatchcase(name, one) for one in _RUN_ENTRIES)


def note_generated(run: Path, data: Data, paths: Iterable[Path]) -> None:
    """Record those of these paths that lie in the run's data. Raises OSError."""
    if data.name != "folder" or not run.is_dir():
        return
    roots = [expand(root, "data.root").resolve() for root in data.site_roots or [data.folder] if root]
    resolved = [path.parent.resolve() / path.name for path in paths]
    inside = {str(path.relative_to(root)) for root in roots for path in resolved if root in path.parents}
    if inside:
        write_atomically(run / GENERATED, json.dumps(sorted(inside.union(_read_generated(run)))))


def _is_worker(folder: Path) -> bool:
    return sum(os.path.exists(folder / name) for name in _WORKER_RECORDS) >= 2


def _read_generated(run: Path) -> list[str]:
    with contextlib.suppress(OSError, ValueError, TypeError):
        return [str(path) for path in json.loads((run / GENERATED).read_bytes())]
    return []
