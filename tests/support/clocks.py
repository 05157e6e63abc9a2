"""Clocks for one module, with which a short timeout does not depend on the load of the machine."""

import itertools
from types import SimpleNamespace


def count_pauses_only(monkeypatch, module: str) -> None:
    """Time advances only by the module's own sleeps, which return at once."""
    pauses: list[float] = []
    monkeypatch.setattr(f"{module}.time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append))


def count_readings_only(monkeypatch, module: str, step_s: float) -> None:
    """Time advances by `step_s` each time that the module reads it."""
    monkeypatch.setattr(f"{module}.time", SimpleNamespace(monotonic=itertools.count(step=step_s).__next__))
