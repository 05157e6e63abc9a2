"""The dataset registry: `prepare` checks that a dataset is available, and `load` reads one of its splits.

A dataset is a function from the settings to a `DataSet`; `degan.data.digits` is a short example. To add one, write its
function, and add its name here and in `degan.settings.schema.data.Data`.
"""

from __future__ import annotations

from collections.abc import Callable

from degan.data import folds, unseen, validation
from degan.data.base import Source
from degan.data.custom.source import own_data
from degan.data.data_set import PARTS, DataSet, Part
from degan.data.dataset_summary import DatasetSummary
from degan.data.digits import digits
from degan.data.femnist import femnist
from degan.data.folder.source import folder
from degan.data.movielens import movielens
from degan.data.points import gaussian_grid, gaussian_ring
from degan.data.torchvision_sets import torchvision_set
from degan.settings.schema.data import Data

DATA_SETS: dict[str, Callable[[Data], DataSet]] = {
    "digits": digits,
    "mnist": torchvision_set,
    "fashion-mnist": torchvision_set,
    "cifar10": torchvision_set,
    "femnist": femnist,
    "folder": folder,
    "gaussian-ring": gaussian_ring,
    "gaussian-grid": gaussian_grid,
    "movielens": movielens,
    "own": own_data,
}


def prepare(data: Data) -> DatasetSummary:
    """Check that both splits of a dataset are readable, and return its summary.

    Missing data is downloaded if `data.download` is set. Several processes may call this at once: one downloads or
    scans the images while the others wait.

    Raises:
        DataError: the data is missing or not readable, or could not be downloaded; the message says what to do.
    """
    return dataset(data).record(data.name)


def dataset(data: Data) -> DataSet:
    """Read a dataset once, for its summary and all splits. Raises the same errors as `prepare`."""
    read = DATA_SETS[data.name]
    if data.is_external:
        return read(data)
    if data.is_test_only:
        return unseen.as_test_part(read, data)
    return validation.add_part(folds.with_fold(read, data) if data.folds else read(data), data)


def load(data: Data, image_size: int, part: Part) -> Source:
    """Load one split of a dataset, at the model's image size. Raises the same errors as `prepare`.

    Args:
        data: the settings; `split` and `batch_size` are not read.
        image_size: the side of the square images, in pixels; ignored for points, ratings and custom datasets.
        part: "train" or "test"; the two are disjoint.
    """
    if part not in PARTS:
        raise ValueError(f'part must be "train" or "test", not {part!r}')
    return dataset(data).read(part).resized(image_size)
