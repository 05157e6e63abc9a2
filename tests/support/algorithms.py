"""The settings of algorithms that a test file defines, as those of a person's own class."""

from typing import Any

import degan.settings
from degan import user_code
from degan.settings import algorithms
from degan.settings.schema.experiment import Experiment


def experiment_of(algorithm: type, workers: int = 2, more: dict[str, Any] | None = None, **mode: Any) -> Experiment:
    """An experiment on digits that trains with a class; `more` has other blocks than `mode`.

    A process knows one own class at a time, as with `degan.train`.
    """
    known = algorithms.class_settings(algorithm)
    user_code.give({}, classes={algorithm.__name__: algorithm})
    values = {
        "name": "own",
        "seed": 3,
        "peers": workers,
        "data": {"name": "digits", "batch_size": 8},
        "classifier": {"name": "mlp", "hidden": 8, "image_size": 8},
        "optimiser": {"lr": 0.01},
        "mode": {"name": next(iter(known)), **mode},
        "bus": {"lease_s": 20, "finish_timeout_s": 20},
    }
    return degan.settings.build(values | (more or {}), own=known)
