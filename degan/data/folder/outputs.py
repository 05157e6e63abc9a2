"""Recognises what degan has written among a folder's images, so that a run never trains on it.

A run folder is known by its records, wherever it lies. Only the entries that a run writes are skipped, because it may
be `data.root` itself, or a class folder. The files of `degan generate` are known by `degan.data.generated`.
"""

import fnmatch
import os
import re
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from degan.data import generated
from degan.data.names import normal

# The reason in `LeftOut`.
OUTPUT = "output of a run"
_WORKER = re.compile("w[0-9]+")
_LAUNCHER_RECORDS = {"experiment.yaml", "environment.json"}
# A worker's folder has at least two of these at any time.
_WORKER_RECORDS = ("pid", "log.txt", "events.jsonl", "environment.json", "data.json", "checkpoints")
_RUN_ENTRIES = ("reals.png", "fakes*.png", "samples*", "redis[0-9]*")


class Outputs(NamedTuple):
    """What degan has written below a root.

    Attributes:
        samples: the normalised paths, relative to the root, of the files that `degan generate` has written.
    """

    samples: frozenset[bytes] = frozenset()

    def with_record(self, root: Path, path: str) -> Outputs:
        """These outputs, and the generated files that the folder at a path relative to the root has a record of."""
        recorded = (normal(os.path.join(path, file)) for file in generated.read(root / path))
        return self._replace(samples=self.samples.union(recorded))

    def reason(self, path: str, is_in_run: bool) -> str:
        """Why the entry at a path relative to the root is skipped; "" if it is no output."""
        name = os.path.basename(path)
        if is_in_run and (_WORKER.fullmatch(name) or any(fnmatch.fnmatchcase(name, one) for one in _RUN_ENTRIES)):
            return OUTPUT
        if self.samples and normal(path) in self.samples:
            return generated.GENERATED
        return ""


def is_run(folder: Path, names: Collection[str]) -> bool:
    """Whether a folder with these entries is that of a run."""
    has_worker = any(_is_worker(folder / name) for name in names if _WORKER.fullmatch(name))
    return has_worker or _LAUNCHER_RECORDS.issubset(names)


def _is_worker(folder: Path) -> bool:
    return sum(os.path.exists(folder / name) for name in _WORKER_RECORDS) >= 2
