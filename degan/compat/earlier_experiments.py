"""Keeps the commands working that were written for the earlier version of the built-in experiment `mnist-degan`.

That version averaged the weights. Today's exchanges gradients with `own: lookahead`, which needs a GAN, a staleness
bound and degan's own optimiser. A command gets the earlier version if it may rely on it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from degan.settings.yaml_text import parse
from degan.utils import text_files

log = logging.getLogger(__name__)

CHANGED = Path(__file__).resolve().parents[2] / "config" / "experiments" / "mnist-degan.yaml"
EARLIER = CHANGED.with_stem("mnist-degan-parameters")


def has_changed(file: Path) -> bool:
    return file.name == CHANGED.name and file.resolve() == CHANGED


def version(overrides: list[tuple[str, Any]], has_code: bool, resumed: Callable[[str], Path] | None) -> Path:
    """The file of the version for a command; logs a warning for the earlier one.

    Args:
        overrides: pairs of dotted key and value.
        resumed: gives the folder of the run to resume from the experiment's name; None for a new run.
    """
    reasons = [f"with {key} set" for key, value in overrides if _relies_on_earlier(key, value)]
    reasons += ["with your code"] * has_code
    if resumed:
        folder = resumed(str(dict(overrides).get("name", CHANGED.stem)))
        reasons += [f"to resume {folder}"] * _is_earlier_run(folder / "experiment.yaml")
    if not reasons:
        return CHANGED
    log.warning("%s: %s, its earlier version %s is used", CHANGED.stem, reasons[0], EARLIER.stem)
    return EARLIER


def _relies_on_earlier(key: str, value: Any) -> bool:
    is_other_exchange = key in ("mode", "mode.name", "mode.exchange") or (key == "mode.own" and value != "lookahead")
    return is_other_exchange or (key in ("mode.slack", "model") and value is None)


def _is_earlier_run(settings: Path) -> bool:
    stored = parse(text_files.read(settings, str(settings)), str(settings)) if settings.is_file() else None
    mode = stored.get("mode") if isinstance(stored, Mapping) else None
    return isinstance(mode, Mapping) and mode.get("own") != "lookahead"
