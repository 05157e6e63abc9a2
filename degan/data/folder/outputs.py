"""Recognises what degan has written among a folder's images, so that a run never trains on it.

A run folder is known by its records, wherever it lies. Only the entries that a run writes are skipped, because it may
be `data.root` itself, or a class folder. The files of `degan generate` are known by `degan.data.generated`.
"""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from degan.data import generated
from degan.data.history import Rules, run_of
from degan.data.names import normal
from degan.settings.schema.data import Data, RunData

# The reason in `LeftOut`.
OUTPUT = "output of a run"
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
        samples: the normalised paths, relative to the root, of the files that `degan generate` has written.
    """

    run: Path | None
    skips_other_runs: bool
    samples: frozenset[bytes] = frozenset()

    @classmethod
    def of(cls, data: Data, rules: Rules) -> Outputs:
        run = None
        if isinstance(data, RunData) and data.history:
            run = run_of(Path(data.history)).resolve()
        return cls(run, rules >= Rules.CURRENT)

    def with_record(self, root: Path, path: str) -> Outputs:
        """These outputs, and the generated files that the folder at a path relative to the root has a record of."""
        recorded = (normal(os.path.join(path, file)) for file in generated.read(root / path))
        return self._replace(samples=self.samples.union(recorded))

    def is_run(self, folder: Path, names: Collection[str]) -> bool:
        """Whether a folder with these entries is that of a run whose outputs are skipped."""
        has_worker = any(_is_worker(folder / name) for name in names if _WORKER.fullmatch(name))
        if not (has_worker or _LAUNCHER_RECORDS.issubset(names)):
            return False
        return self.skips_other_runs or (self.run is not None and folder.resolve().is_relative_to(self.run))

    def reason(self, path: str, is_in_run: bool) -> str:
        """Why the entry at a path relative to the root is skipped; "" if it is no output."""
        name = os.path.basename(path)
        if is_in_run and (_WORKER.fullmatch(name) or any(fnmatch.fnmatchcase(name, one) for one in _RUN_ENTRIES)):
            return OUTPUT
        if self.samples and normal(path) in self.samples:
            return generated.GENERATED
        return ""


def _is_worker(folder: Path) -> bool:
    return sum(os.path.exists(folder / name) for name in _WORKER_RECORDS) >= 2
