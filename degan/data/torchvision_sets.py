"""MNIST, Fashion-MNIST and CIFAR-10, downloaded and read through torchvision.

A download goes to a temporary folder under `data.root`, and the files are moved into place once all are complete. A
process that dies halfway therefore leaves no truncated file that looks valid.
"""

import os
import string
import tempfile
import warnings
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from degan.data.base import ImageSource
from degan.data.data_set import DataSet, Part, root_of
from degan.data.names import error_line
from degan.data.pixels import RULE_OF_8_BITS
from degan.errors import DataError, os_errors
from degan.settings.schema.data import Data
from degan.utils.cache import locked

_DOWNLOAD_TIMEOUT_S = 3600.0
_IDX_FILES = tuple(f"{part}-{what}-ubyte" for part in ("train", "t10k") for what in ("images-idx3", "labels-idx1"))
_CIFAR_FILES = (*(f"data_batch_{number}" for number in range(1, 6)), "test_batch", "batches.meta")


class _DatasetSpec(NamedTuple):
    """The name of a dataset's class in torchvision, and the location of its files below `data.root`."""

    reader: str
    folder: str
    files: tuple[str, ...]

    def missing(self, root: Path) -> list[Path]:
        """Return the dataset's files that do not exist."""
        return [path for name in self.files if not (path := root / self.folder / name).is_file()]

    def open(self, root: Path, part: Part, download: bool = False) -> Any:
        """Return torchvision's dataset. A damaged file, the network or the disk may raise any exception."""
        # Imported lazily, so that the other datasets do not pay for importing torchvision.
        from torchvision import datasets

        with warnings.catch_warnings():
            # CIFAR-10's files are pickles of an old numpy, about which a new numpy warns; torchvision
            # checks their MD5 before it opens them.
            warnings.simplefilter("ignore")
            return getattr(datasets, self.reader)(str(root), train=part == "train", download=download)


_SPECS = {
    "mnist": _DatasetSpec("MNIST", "MNIST/raw", _IDX_FILES),
    "fashion-mnist": _DatasetSpec("FashionMNIST", "FashionMNIST/raw", _IDX_FILES),
    "cifar10": _DatasetSpec("CIFAR10", "cifar-10-batches-py", _CIFAR_FILES),
}


def torchvision_set(data: Data) -> DataSet:
    """Load one of the three datasets, downloading it first if `data.download` is set.

    Raises:
        DataError: a file is missing or damaged, or the download failed.
    """
    spec = _SPECS[data.name]
    root = root_of(data, f"the folder that contains {spec.folder}, or will after the download")
    if data.download and spec.missing(root):
        _download(data.name, root)
    if missing := spec.missing(root):
        raise DataError(
            f"{data.name} is not in data.root: looked for {missing[0]}; data.download=true fetches it, "
            f"or set data.root to the folder that has {spec.folder}"
        )

    def read(part: Part) -> ImageSource:
        try:
            dataset = spec.open(root, part)
        except Exception as error:
            raise DataError(
                f"{data.name}: a file in {root / spec.folder} is damaged ({error_line(error)}); remove that folder "
                f"and fetch it again with data.download=true"
            ) from None
        pixels = np.asarray(dataset.data)
        pixels = pixels[:, None] if pixels.ndim == 3 else pixels.transpose(0, 3, 1, 2)  # (n, H, W) or (n, H, W, C)
        return ImageSource(pixels, dataset.targets, string.digits if data.name == "mnist" else dataset.classes)

    return DataSet(read, parts="the dataset's own", values=RULE_OF_8_BITS, root=root)


def _download(name: str, root: Path) -> None:
    """Fetch all files, unless another process has done so while this one waited for the lock. Raises DataError."""
    spec = _SPECS[name]
    with os_errors(f"data.root: cannot create the folder {root}", "choose another", DataError):
        root.mkdir(parents=True, exist_ok=True)

    with locked(root / ".degan-download.lock", _DOWNLOAD_TIMEOUT_S, f"downloading {name}"):
        if not spec.missing(root):
            return
        try:
            with tempfile.TemporaryDirectory(prefix=".degan-download-", dir=root) as temporary:
                spec.open(Path(temporary), "train", download=True)
                (root / spec.folder).mkdir(parents=True, exist_ok=True)
                for file in spec.files:
                    os.replace(Path(temporary, spec.folder, file), root / spec.folder / file)
        except Exception as error:
            raise DataError(
                f"{name}: could not download it to {root} ({error_line(error)}); try again, or put {spec.folder} "
                "there by hand"
            ) from None
