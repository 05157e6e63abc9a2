"""Four small sites whose data has no symmetry behind which a wrong connection could hide.

The sites differ in the size of each part and in their classes. A patient has one to six images, which are not adjacent,
and may be of two classes. Patient IDs are unsorted, and each site uses the same ones for other people.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from tests.support.pictures import save

# Neither in alphabetical order, nor in the order of their frequency.
CLASSES = ["normal", "cyst", "tumour"]
SIDE = 16
# Each site's number of training images divides it, so a batch's mean is that of the site's data, in any order.
WHOLE_BATCH = 24
# By site and part, the number of images of each patient.
IMAGES = (
    {"train": (1, 5, 2, 1, 3), "val": (2, 1, 1, 4, 1, 3, 1), "test": (3, 1, 5, 1, 2, 1, 4, 2)},
    {"train": (6, 1, 3, 2, 1, 4, 2, 5), "val": (1, 2, 1, 1, 2, 1), "test": (1, 4, 1, 2, 6, 1, 1)},
    {"train": (1, 3, 2), "val": (3, 1, 2, 5, 1, 1, 2, 2), "test": (2, 1, 1, 3, 1, 1, 2, 1, 1)},
    {"train": (4, 1, 1, 2), "val": (1, 1, 3, 1, 2, 1), "test": (1, 2, 4, 1, 1, 2)},
)
# By site, the classes that its patients have in turn. The third tests on one more, which it never trains on.
LABELS = ((1, 0, 1, 2), (0, 2, 1, 1, 1), (2, 1), (1, 1, 0))
# With this seed validation and test data prefer different models, and not the last ones.
_SEED = 27


class Part(NamedTuple):
    """Images as uint8 (n, SIDE, SIDE), with each one's class and patient ID."""

    pixels: np.ndarray
    labels: np.ndarray
    patients: np.ndarray

    @property
    def samples(self) -> torch.Tensor:
        """The model's inputs, float32 (n, 1, SIDE, SIDE)."""
        return torch.from_numpy(self.pixels[:, None] / 127.5 - 1).float()

    @property
    def patient_count(self) -> int:
        return len(set(self.patients))


class Clinic(NamedTuple):
    train: Part
    val: Part
    test: Part

    def write(self, root: Path, parts: Sequence[str] = ("train", "val", "test"), has_split: bool = True) -> Path:
        """Write these parts as images with a label list; returns the root."""
        rows = [("file_name", "label", "patient_id", "split")]
        for part in parts:
            for number, (pixels, label, patient) in enumerate(zip(*getattr(self, part), strict=True)):
                rows.append((save(root / f"{number}{part[1]}.png", pixels).name, CLASSES[label], patient, part))
        (root / "labels.csv").write_text("".join(",".join(row[: 3 + has_split]) + "\n" for row in rows))
        return root

    @property
    def whole(self) -> Part:
        return Part(*map(np.concatenate, zip(*self, strict=True)))


def _clinic(site: int) -> Clinic:
    patterns = np.random.default_rng(7).normal(size=(len(CLASSES), SIDE, SIDE))
    random = np.random.default_rng([_SEED, site])
    names = iter(random.permutation(25))
    parts = []
    for part, counts in IMAGES[site].items():
        patients = random.permutation(np.repeat(np.arange(len(counts)), counts))
        labels = np.resize(LABELS[site] + (0,) * ((site, part) == (2, "test")), len(counts))[patients]
        labels[np.flatnonzero(patients == np.argmax(counts))[0]] = LABELS[site][-1]
        own_looks = random.normal(size=(len(counts), SIDE, SIDE))[patients]
        values = 110 + 10 * site + 9 * patterns[labels] + 25 * own_looks + 20 * random.normal(size=own_looks.shape)
        ids = np.array([f"p{next(names)}" for _ in counts])
        parts.append(Part(values.clip(0, 255).astype(np.uint8), labels, ids[patients]))
    return Clinic(*parts)


CLINICS = tuple(map(_clinic, range(len(IMAGES))))


def data_of(
    folder: Path, clinics: Sequence[Clinic] = CLINICS, parts: Sequence[str] = ("train", "val", "test")
) -> dict[str, Any]:
    """Write a folder for each site; returns the `data` block of a run among them."""
    roots = [str(clinic.write(folder / f"site{site}", parts)) for site, clinic in enumerate(clinics)]
    declared = {"classes": CLASSES, "channels": 1, "group_by": "patient_id", "part_column": "split"}
    return {"name": "folder", "root": roots, "split": {"kind": "own"}, "batch_size": WHOLE_BATCH, **declared}
