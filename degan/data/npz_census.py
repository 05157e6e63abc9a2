"""Builds the census of an .npz file (`degan.data.census`)."""

import contextlib
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from degan.data import npz_arrays
from degan.data.census import Census
from degan.data.fingerprints import Aliases, Fingerprint
from degan.data.history import short_hash
from degan.errors import DataError


def census(file: Path, group_bys: Sequence[str | None]) -> Census:
    """List the images of all arrays, with their patients under each value of `data.group_by`."""
    origins: list[str] = []
    volumes: list[np.ndarray] = []
    namings: list[list[str]] = [[] for _ in group_bys]
    with open(file, "rb") as stream, np.load(stream, allow_pickle=False) as archive:
        for key in (key for key in archive if npz_arrays.kind_of_key(key) == "images"):
            # The experiment has left out any array that cannot be read.
            with contextlib.suppress(ValueError, DataError):
                images = npz_arrays.as_volumes(archive[key], key)
                origins += npz_arrays.origins_of(key, len(images))
                volumes += list(images)
                for naming, group_by in zip(namings, group_bys, strict=True):
                    naming += npz_arrays.patients_of(archive, key, len(images), group_by)

    def fingerprints(indices: Sequence[int], aliases: Aliases | None) -> list[Fingerprint]:
        found = [Fingerprint() for _ in indices]
        for fingerprint, index in zip(found, indices, strict=True):
            fingerprint.add(volumes[index], aliases)
            fingerprint.add_names([short_hash(volumes[index].tobytes())])
        return found

    return Census(origins, list(zip(group_bys, namings, strict=True)), fingerprints)
