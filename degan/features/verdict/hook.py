"""Computes a worker's verdict after its last step; with `run.cross_test` the sites also test their lone models."""

from __future__ import annotations

import contextlib

from degan.core.worker.hooks import Outcome, Site, WorkerHook
from degan.core.worker.setup import Setup
from degan.features.verdict import conclusion, model_testing


class VerdictHook(WorkerHook):
    def finished(self, site: Site, outcome: Outcome) -> None:
        if outcome.is_outdated:
            return
        setup = site.workload
        assert isinstance(setup, Setup), "degan has read the data"
        has_lone_models = setup.settings.run.cross_test and not outcome.has_left
        exchange = model_testing.cross_testing(setup, site.home, outcome.step, site.console, site.is_stopped)
        with exchange if has_lone_models else contextlib.nullcontext():
            conclusion.conclude(setup, site.run, outcome.step, site.console, site.signals)
