"""Lazy imports of the libraries in the `medical` extra."""

from __future__ import annotations

import importlib
from typing import Any

from degan.errors import DataError

INSTALL_COMMAND = "pip install 'degan[medical]'"
# The end of a message about data that degan cannot read.
BY_CODE = "read your data with a function dataset(root) in a --code file"


def import_extra(name: str, files: str) -> Any:
    """Import the module `name`, which is needed to read `files`. Raises DataError if it is not installed."""
    try:
        return importlib.import_module(name)
    except ImportError:
        raise DataError(f"data.root has {files}, which need {name}; install it with {INSTALL_COMMAND}") from None
