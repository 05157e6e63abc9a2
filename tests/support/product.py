"""The product's modules, imported in advance."""

import contextlib
import importlib
import pkgutil
from collections.abc import Iterable

PACKAGES = ("degan", "launch", "peers")


def import_all(packages: Iterable[str] = PACKAGES) -> None:
    """Import every module whose dependencies are installed, except the examples."""
    for package in map(importlib.import_module, packages):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not module.name.startswith("degan.example_files"):
                with contextlib.suppress(ImportError):
                    importlib.import_module(module.name)
