"""Streams the arrays of an .npz or .npy file row by row, so that the file may be larger than memory."""

import contextlib
import math
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, NamedTuple

import numpy as np
from numpy.lib import format as npy

SUFFIXES = (".npz", ".npy")


class StoredArray(NamedTuple):
    """An array in a file; the `key` of an .npy file is ""."""

    file: Path
    key: str
    shape: tuple[int, ...]
    dtype: np.dtype[np.generic]

    def rows(self) -> Iterator[np.ndarray]:
        """Yield the rows. Raises as `list_arrays` does, and ValueError for an object array, which would need pickle."""
        if self.dtype.hasobject:
            raise ValueError("it holds Python objects")
        with _open_array(self.file, self.key) as stream:
            _, is_fortran, _ = _read_header(stream)
            if is_fortran:
                # Its rows are not contiguous.
                yield from self._read(stream, self.shape[::-1]).T
            else:
                yield from (self._read(stream, self.shape[1:]) for _ in range(self.shape[0]))

    def _read(self, stream: IO[bytes], shape: tuple[int, ...]) -> np.ndarray:
        size = math.prod(shape) * self.dtype.itemsize
        content = stream.read(size)
        if len(content) < size:
            raise ValueError("it is truncated")
        return np.frombuffer(content, self.dtype).astype(self.dtype.newbyteorder("=")).reshape(shape)


def list_arrays(file: Path) -> dict[str, StoredArray]:
    """Return a file's arrays by key. For a damaged file, NumPy and zipfile may raise any exception."""
    keys = [""]
    if file.suffix.lower() == ".npz":
        with zipfile.ZipFile(file) as archive:
            keys = [name.removesuffix(".npy") for name in archive.namelist() if name.endswith(".npy")]
    arrays = {}
    for key in keys:
        with _open_array(file, key) as stream:
            shape, _, dtype = _read_header(stream)
        arrays[key] = StoredArray(file, key, shape, dtype)
    return arrays


@contextlib.contextmanager
def _open_array(file: Path, key: str) -> Iterator[IO[bytes]]:
    if file.suffix.lower() == ".npz":
        with zipfile.ZipFile(file) as archive, archive.open(f"{key}.npy") as member:
            yield member
    else:
        with open(file, "rb") as stream:
            yield stream


def _read_header(stream: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype[np.generic]]:
    return npy.read_array_header_1_0(stream) if npy.read_magic(stream) == (1, 0) else npy.read_array_header_2_0(stream)
