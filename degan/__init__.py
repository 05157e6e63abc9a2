"""GANs on several machines: models, losses, data, metrics, training modes and the worker.

`degan.train`, `degan.load` and the rest of `degan.api` are imported lazily, so that commands start quickly.
"""

import importlib
import os
import sys
from typing import Any

from degan.utils.import_names import HOME as HOME
from degan.utils.import_names import avoid_name_clashes

__all__ = [
    "ProjectedDiscriminator",
    "Run",
    "RunError",
    "Standardise",
    "SyncPoint",
    "UsageError",
    "data_root",
    "huggingface_callback",
    "join",
    "lightning_callback",
    "load",
    "out",
    "progress",
    "read_table",
    "rounds",
    "save_joint",
    "save_own",
    "score",
    "train",
]
# The defining module of each public name that is not in `degan.api`.
_MODULE_OF_NAME = {
    "ProjectedDiscriminator": "degan.models.projected",
    "Standardise": "degan.models.standardise",
    "read_table": "degan.data.tables.read",
    "rounds": "degan.features.script.rounds",
    "progress": "degan.features.script.rounds",
    "data_root": "degan.features.script.environment",
    "out": "degan.features.script.environment",
    "save_joint": "degan.features.script.files.joint",
    "save_own": "degan.features.script.files.model_saves",
    "score": "degan.features.script.score",
    "lightning_callback": "degan.features.script.callbacks",
    "huggingface_callback": "degan.features.script.callbacks",
}


def __getattr__(name: str) -> Any:
    if name == "__version__":
        from importlib.metadata import version

        return version("degan")
    if name not in __all__:
        raise AttributeError(f"module 'degan' has no attribute {name!r}")
    if sys.platform == "win32":
        from degan import errors

        if name not in ("RunError", "UsageError"):
            raise errors.UsageError(errors.NEEDS_POSIX)
        return getattr(errors, name)
    if name == "progress" and _MODULE_OF_NAME[name] in sys.modules:
        # A schedule reads it in every step, and it imports nothing.
        return sys.modules[_MODULE_OF_NAME[name]].progress
    # The user may have changed the working directory or `sys.path` since the import.
    avoid_name_clashes()
    return getattr(importlib.import_module(_MODULE_OF_NAME.get(name, "degan.api")), name)


def __dir__() -> list[str]:
    """Include the lazily imported names, for `help` and tab completion."""
    return sorted({*globals(), *__all__})


avoid_name_clashes()
if "DEGAN_GUARD" in os.environ:
    importlib.import_module("degan.features.script.files.rerun").inherit_guard()
