"""The pool: synthesised images on disk, a byte for each value, with their labels. It grows by one batch at a time.

    pool/images.u8       (batches * batch size, channels, height, width), 0 to 255 for -1 to 1
    pool/labels.i2       (batches * batch size,)
    pool/answers.f2      (batches * batch size, classes): the teachers' logits, for soft labels
    pool/batches.jsonl   a record for each complete batch, with its metrics

Invariants: a batch counts only once it has a record, so a pool that was interrupted within a batch resumes with that
batch. The images are memory-mapped: a large pool takes no more memory than the batches that are in use.
"""

import json
import math
import os
from pathlib import Path
from typing import Any

import numpy as np
import torch

from degan.data.base import to_floats
from degan.errors import UsageError
from degan.features.one_shot.makers import SyntheticBatch
from degan.metrics.copies import CopyCheck, crossed_out
from degan.storage.artifacts.image_grids import grid, to_uint8
from degan.storage.runs.lines import read_lines
from degan.utils.atomic import write_atomically

FOLDER, LINES = "pool", "batches.jsonl"


def pixels_of(images: torch.Tensor) -> np.ndarray:
    """Images from -1 to 1 as uint8, of the same shape; `degan.data.base.to_floats` is the inverse."""
    return to_uint8(images).transpose(0, 3, 1, 2)


class ImagePool:
    """A pool of images.

    Args:
        folder: the worker's folder. The pool is in its subfolder `pool`; an existing pool is resumed.

    Raises:
        UsageError: the existing pool has a different batch size, image shape or number of classes.
    """

    def __init__(self, folder: Path, batch_size: int, shape: tuple[int, ...], classes: int):
        self.folder = folder / FOLDER
        self._size = batch_size
        self._parts = {
            "images.u8": (np.uint8, shape),
            "labels.i2": (np.int16, ()),
            "answers.f2": (np.float16, (classes,)),
        }
        self.folder.mkdir(parents=True, exist_ok=True)
        layout = {"batch_size": batch_size, "shape": list(shape), "classes": classes}
        self.lines: list[dict[str, Any]] = []
        (self.folder / LINES).touch()
        for line in read_lines(self.folder / LINES):
            if line.get("batch") != len(self.lines):
                break
            self.lines.append(line)
        # The next line would be appended to a truncated one.
        write_atomically(self.folder / LINES, "".join(json.dumps(line) + "\n" for line in self.lines))
        if self.lines and any(self.lines[0].get(name) != value for name, value in layout.items()):
            raise UsageError(f"{self.folder} has images of another experiment; choose another run folder, or delete it")
        self._kind, self._classes = layout, classes
        self._maps: dict[str, np.memmap] = {}

    def __len__(self) -> int:
        return len(self.lines) * self._size

    def add(self, batch: SyntheticBatch, answers: torch.Tensor | None) -> None:
        """Add the next batch. Raises OSError: a full disk; the batch does not count then."""
        arrays = {"images.u8": pixels_of(batch.images), "labels.i2": batch.labels.cpu().numpy().astype(np.int16)}
        if answers is not None:
            arrays["answers.f2"] = answers.cpu().numpy().astype(np.float16)
        for name, array in arrays.items():
            handle = os.open(self.folder / name, os.O_WRONLY | os.O_CREAT, 0o666)
            with open(handle, "wb") as file:
                file.seek(len(self.lines) * array.nbytes)
                file.write(array.tobytes())
        line = {**batch.figures, "batch": len(self.lines), **(self._kind if not self.lines else {})}
        line = {
            name: None if isinstance(value, float) and not math.isfinite(value) else value
            for name, value in line.items()
        }
        with open(self.folder / LINES, "a", encoding="utf-8") as file:
            file.write(json.dumps(line) + "\n")
        self.lines.append(line)
        self._maps.clear()

    def take(self, chosen: np.ndarray) -> tuple[torch.Tensor, torch.Tensor]:
        """Images, float32 (k, *shape) in [-1, 1], and labels, int64 (k,)."""
        return to_floats(self._memmap("images.u8")[chosen]), torch.from_numpy(
            self._memmap("labels.i2")[chosen].astype(np.int64)
        )

    def overview(self, columns: int, check: CopyCheck | None = None) -> np.ndarray:
        """The first images of each class as one image, uint8 (height, width, 3); the pool is not empty.

        Each class is a row. If each batch comes from one teacher, the columns are grouped by teacher. A teacher's
        columns are black for a class that it does not know.

        Args:
            columns: the maximum number of images per class; each teacher gets at least one column.
            check: finds the near-copies, which are crossed out.
        """
        makers = np.repeat([int(line.get("teacher") or 0) for line in self.lines], self._size)
        labels = np.array(self._memmap("labels.i2"))
        teachers = np.unique(makers)
        per_teacher = max(1, columns // len(teachers))
        indices = np.full((self._classes, len(teachers), per_teacher), -1)
        for label, row in enumerate(indices):
            for teacher, slots in zip(teachers, row, strict=True):
                matching = np.flatnonzero((labels == label) & (makers == teacher))[:per_teacher]
                slots[: len(matching)] = matching
        images, _ = self.take(indices.clip(min=0).ravel())
        images[torch.from_numpy(indices.ravel() < 0)] = -1
        return grid(crossed_out(images, check), len(teachers) * per_teacher)

    def answers(self, chosen: np.ndarray) -> torch.Tensor:
        """The teachers' logits for some images, float32 (k, classes)."""
        return torch.from_numpy(self._memmap("answers.f2")[chosen].astype(np.float32))

    def _memmap(self, name: str) -> np.memmap:
        if name not in self._maps:
            dtype, shape = self._parts[name]
            self._maps[name] = np.memmap(self.folder / name, dtype, "r", shape=(len(self), *shape))
        return self._maps[name]
