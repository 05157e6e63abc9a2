"""Attacks on what the neighbours of a run were sent: one module per attack, named after its kind.

To add an attack: a module of its name here with a function `attack(evidence)` that yields findings, a line in `KINDS`,
and a function `refusal(settings)` where the attack does not fit every run.
"""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from types import ModuleType

from degan.settings.schema.experiment import Experiment

# The kinds, and whether a command without `--kind` tries them: not where an attack trains networks for minutes.
KINDS = {
    "threshold": True,
    "precision": True,
    "linkability": True,
    "series": True,
    "averaging": True,
    "collusion": True,
    "copying": True,
    "lira": False,
}


def module_of(kind: str) -> ModuleType:
    """The module of an attack; it has `attack(evidence: Evidence) -> Iterator[Finding]`."""
    return importlib.import_module(f"{__name__}.{kind}")


def refusal(kind: str, settings: Experiment) -> str:
    """The reason why an attack does not fit a run; "" where it does."""
    return getattr(module_of(kind), "refusal", lambda settings: "")(settings)


def usual(settings: Experiment) -> Iterator[str]:
    """The attacks that a command without `--kind` tries on a run."""
    return (kind for kind, is_usual in KINDS.items() if is_usual and not refusal(kind, settings))
