"""Lazy imports of the libraries in the extras `medical` and `heic`."""

import functools
import importlib
from typing import Any

from PIL import Image

from degan.errors import DataError
from degan.utils.installing import install_command

HEIC_SUFFIXES = (".heic", ".heif", ".hif")
# The end of a message about data that degan cannot read.
BY_CODE = "read your data with a function dataset(root) in a --code file"


def import_extra(name: str, files: str) -> Any:
    """Import the module `name`, which is needed to read `files`. Raises DataError if it is not installed."""
    try:
        return importlib.import_module(name)
    except ImportError:
        raise DataError(f"data.root has {files}, which need {name}; run {install_command('medical')}") from None


@functools.cache
def enable_heic() -> bool:
    """Let Pillow open HEIC files, and return whether it can.

    Their suffixes stay unregistered, so that a stored run in the same process finds no new images.
    """
    try:
        plugin = importlib.import_module("pillow_heif")
    except ImportError:
        return False
    # Pillow's own plugins come first, because AVIF has the same signature.
    Image.init()
    Image.register_open("HEIF", plugin.HeifImageFile, lambda start: start[4:8] == b"ftyp")
    return True
