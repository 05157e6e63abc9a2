"""The 1,797 greyscale 8 x 8 images of digits that ship with scikit-learn."""

import importlib.util
import math
import string
from pathlib import Path

import numpy as np

from degan.data.base import ImageSource
from degan.data.data_set import DataSet, Part
from degan.errors import DataError
from degan.settings.schema.data import Data
from degan.utils.installing import install_command

_TEST_FRACTION = 0.2
_SEED = 20231


def digits(data: Data) -> DataSet:
    """Load the digits, with the same test set for every seed and worker. Raises DataError without scikit-learn."""
    table = np.loadtxt(_find_data_file(), delimiter=",", dtype=np.uint8)
    values = table[:, :-1].reshape(-1, 1, 8, 8)
    labels = table[:, -1]
    pixels = np.rint(values * (255 / 16))

    order = np.random.default_rng(_SEED).permutation(len(labels))
    test_count = math.ceil(_TEST_FRACTION * len(labels))

    def read(part: Part) -> ImageSource:
        chosen = np.sort(order[:test_count] if part == "test" else order[test_count:])
        return ImageSource(pixels[chosen], labels[chosen], string.digits)

    return DataSet(
        read,
        parts="a seeded fifth is held out for testing",
        values="0 to 16 becomes -1 to 1",
        content=lambda: [values, labels],
    )


def _find_data_file() -> Path:
    """Locate the data file without importing scikit-learn, which takes seconds."""
    package = importlib.util.find_spec("sklearn")
    if package is not None and package.origin is not None:
        file = Path(package.origin).parent / "datasets" / "data" / "digits.csv.gz"
        if file.is_file():
            return file
    raise DataError(f"data.name=digits needs scikit-learn; {install_command('scikit-learn')}")
