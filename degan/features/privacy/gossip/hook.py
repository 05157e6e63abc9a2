"""Logs and records what the noise of a run on a graph guarantees."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from typing import Any

from degan.core.job.hooks import Site, WorkerHook
from degan.core.runtime.program import Program
from degan.features.privacy.gossip.guarantee import count_releases
from degan.features.privacy.gossip.resumes import record_resume, with_resumes
from degan.features.privacy.gossip.start import log_guarantee
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.folder import PRIVACY
from degan.storage.runs.lines import read_object
from degan.utils.atomic import write_atomically


class GuaranteeHook(WorkerHook):
    """The guarantee covers all workers, so only worker 0 records it."""

    def __init__(self, program_of: Callable[[Experiment], Program]):
        self._program_of = program_of
        self._record: dict[str, Any] | None = None

    def dry_run(self, site: Site) -> None:
        self._log_guarantee(site)

    def running(self, site: Site, is_resumed: bool) -> contextlib.AbstractContextManager[None]:
        self._record = self._log_guarantee(site) if site.workload.worker == 0 else None
        return contextlib.nullcontext()

    def joined(self, site: Site, step: int | None, is_own_step: bool) -> None:
        if self._record is None or step is None:
            return
        earlier = read_object(site.run / PRIVACY)
        if is_own_step:
            record = record_resume(self._record, earlier, step, site.console.log)
        else:
            # A worker that joins a run repeats no step.
            record = with_resumes(self._record, earlier)
        write_atomically(site.run / PRIVACY, json.dumps(record))

    def _log_guarantee(self, site: Site) -> dict[str, Any] | None:
        settings = site.workload.settings
        releases = count_releases(self._program_of(settings), site.workload.learner)
        return log_guarantee(settings, site.console.log, releases=releases)
