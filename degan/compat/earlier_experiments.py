"""Keeps the commands working that were written when the built-in `mnist-degan` exchanged parameters.

It now exchanges gradients with `own: lookahead`. It still exchanges parameters for a command that resumes such a run,
sets `mode.exchange`, has no staleness bound, or has user code, which may be a script or an optimiser.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import PartialExchange

log = logging.getLogger(__name__)

CHANGED = Path(__file__).resolve().parents[2] / "config" / "experiments" / "mnist-degan.yaml"
EARLIER_MODE = {"exchange": "parameters", "own": "immediate"}


def has_changed(file: Path) -> bool:
    return file.name == CHANGED.name and file.resolve() == CHANGED


def needs_earlier(overrides: Iterable[tuple[list[str], Any]]) -> bool:
    """Whether overrides, as pairs of key path and value, apply to the earlier experiment."""
    return any(keys == ["mode", "exchange"] or (keys, value) == (["mode", "slack"], None) for keys, value in overrides)


def with_earlier_mode(experiment: Experiment, reason: str) -> Experiment:
    """The experiment with the earlier exchange, unless it has another mode than the file's."""
    if not isinstance(experiment.mode, PartialExchange) or not experiment.mode.looks_ahead:
        return experiment
    warn(reason)
    return msgspec.structs.replace(experiment, mode=msgspec.structs.replace(experiment.mode, **EARLIER_MODE))


def warn(reason: str) -> None:
    log.warning("%s exchanges parameters %s; to choose, set mode.exchange and mode.own", CHANGED.stem, reason)
