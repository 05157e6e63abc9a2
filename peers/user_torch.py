"""The one place where `peers` reaches torch: for a user who passes tensors, and so has imported it."""

import sys
from typing import Any


def is_imported() -> bool:
    return "torch" in sys.modules


def module() -> Any:
    """Raises KeyError: the user has not imported torch."""
    return sys.modules["torch"]
