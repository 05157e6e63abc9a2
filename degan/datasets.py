"""The dataset registry: `prepare` checks that a dataset is available, and `load` reads one of its splits.

A dataset is a function from the settings to a `DataSet`; `degan.data.digits` is a short example. To add one, write its
function, and add its name to `reader` and to `degan.settings.schema.data.Data`.

This module gives the folder reader its medical formats, so the core never imports it; it gets `dataset` as a `Reader`.
"""

import dataclasses
import functools

from degan.data import validation
from degan.data.base import Source
from degan.data.data_set import PARTS, DataSet, Part, Reader, load_part, remembered
from degan.data.dataset_summary import DatasetSummary
from degan.settings.schema.data import Data

TRAINS_ON_ALL = "every image is trained on (data.train_on_all), so the metrics compare with training images"


def reader(data: Data) -> Reader:
    """Import the function that reads the dataset, as it is stored: without folds or a held-out validation set."""
    match data.name:
        case "digits":
            from degan.data.digits import digits

            return digits
        case "mnist" | "fashion-mnist" | "cifar10":
            from degan.data.torchvision_sets import torchvision_set

            return torchvision_set
        case "femnist":
            from degan.data.femnist import femnist

            return femnist
        case "folder":
            from degan.data.folder.source import folder
            from degan.features.medical.formats import FORMATS

            return functools.partial(folder, formats=FORMATS)
        case "gaussian-ring" | "gaussian-grid":
            from degan.data.points import gaussian_grid, gaussian_ring

            return gaussian_ring if data.name == "gaussian-ring" else gaussian_grid
        case "movielens":
            from degan.data.movielens import movielens

            return movielens
        case "own":
            from degan.data.custom.source import own_data

            return own_data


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
    # Only a folder is slow to list. A custom dataset may depend on the state of the random generators.
    return remembered(_read, data) if data.name == "folder" else _read(data)


def _read(data: Data) -> DataSet:
    read = reader(data)
    if data.is_external:
        return read(data)
    if data.is_test_only:
        from degan.data.unseen import as_test_part

        return as_test_part(read, data)
    if data.train_on_all:
        return dataclasses.replace(read(data), parts=TRAINS_ON_ALL, lacks_test_by_choice=True)
    if data.folds:
        from degan.data.folds import with_fold

        return validation.add_part(with_fold(read, data), data)
    return validation.add_part(read(data), data)


def load(data: Data, image_size: int, part: Part) -> Source:
    """Load one split of a dataset, at the model's image size. Raises the same errors as `prepare`.

    Args:
        data: the settings; `split` and `batch_size` are not read.
        image_size: the side of the square images, in pixels; ignored for points, ratings and custom datasets.
        part: "train" or "test"; the two are disjoint.
    """
    if part not in PARTS:
        raise ValueError(f'part must be "train" or "test", not {part!r}')
    return load_part(dataset, data, image_size, part)
