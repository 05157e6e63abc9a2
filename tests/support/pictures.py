"""Folders of pictures, and own datasets, for the tests of the data."""

from pathlib import Path

import numpy as np
from PIL import Image

from degan.data.base import Source
from degan.data.dataset_summary import DatasetSummary
from degan.datasets import load, prepare
from degan.settings.schema.data import Data


def folder_of(root: Path, **settings) -> Data:
    """The settings of a folder of pictures."""
    return Data(name="folder", root=str(root), batch_size=1, **settings)


def make(root: Path, *paths: str, size: int = 4) -> Path:
    """Pictures at these paths, each a noise of its own that depends on its place in the list; returns the root."""
    for number, path in enumerate(paths):
        values = np.random.default_rng(number).integers(0, 256, (size, size), dtype=np.uint8)
        save(root / path, values)
    return root


def save(path: Path, values: np.ndarray) -> Path:
    """A picture file of an array; its type gives the mode (uint8, uint16, int32, float32)."""
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(values).save(path)
    return path


def save_dicom(path: Path, values: np.ndarray, **fields) -> Path:
    """A DICOM file of a grey array, (height, width) or (frames, height, width), with these header fields."""
    from pydicom import Dataset, uid

    dataset = Dataset()
    dataset.SOPClassUID, dataset.SOPInstanceUID = uid.SecondaryCaptureImageStorage, "1.2.3"
    dataset.set_pixel_data(values, "MONOCHROME2", 8 * values.itemsize, generate_instance_uid=False)
    for keyword, value in fields.items():
        setattr(dataset, keyword, value)
    path.parent.mkdir(parents=True, exist_ok=True)
    dataset.save_as(path, enforce_file_format=True)
    return path


def found_in(root: Path, **settings) -> DatasetSummary:
    return prepare(folder_of(root, **settings))


def labels_of(data: Data, part: str) -> dict[str, str]:
    """The class of each file of a part, by its path."""
    source = load(data, 4, part)
    return {picture.file.path: source.classes[picture.label] for picture in source.records}


def taken(root: Path, part: str = "train", size: int = 4, **settings) -> np.ndarray:
    """All samples of a part, float32 (n, C, size, size)."""
    return everything(load(folder_of(root, **settings), size, part))


def everything(source: Source) -> np.ndarray:
    return source.take(np.arange(len(source))).numpy()


def own_source(part: str) -> Source:
    """A part of the dataset that `degan.user_code` was given."""
    return load(Data(name="own"), 0, part)


def own_record() -> DatasetSummary:
    return prepare(Data(name="own"))
