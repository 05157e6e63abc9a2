"""Attacks on the vectors that workers sent to their neighbours: one module per attack, named after its kind.

To add an attack: add a module of that name here with a function `attack(evidence)` that yields findings, an entry in
`KINDS`, and a function `refusal(settings)` if the attack does not apply to every run.
"""

import importlib
from collections.abc import Iterator
from types import ModuleType

from degan.settings.schema.experiment import Experiment

# Each attack, and whether it runs without `--kind`; an attack that trains networks for minutes does not.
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
    """The reason why an attack does not apply to a run; "" if it does."""
    return getattr(module_of(kind), "refusal", lambda settings: "")(settings)


def default_kinds(settings: Experiment) -> Iterator[str]:
    """The attacks that a command without `--kind` tries on a run."""
    return (kind for kind, is_default in KINDS.items() if is_default and not refusal(kind, settings))
