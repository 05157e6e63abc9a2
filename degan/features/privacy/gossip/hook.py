"""Logs and records what the noise of a run on a graph guarantees."""

import contextlib
import json
from collections.abc import Callable
from typing import Any

from degan.core.job.hooks import Site, WorkerHook
from degan.core.runtime.program import Program
from degan.features.privacy.gossip.guarantee import count_releases
from degan.features.privacy.gossip.resumes import is_outdated
from degan.features.privacy.gossip.start import log_guarantee
from degan.migrations.privacy_reports import keeping_resumes
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.folder import PRIVACY
from degan.storage.runs.lines import read_object
from degan.storage.runs.noised_steps import repeated_steps
from degan.utils.atomic import write_atomically


class GuaranteeHook(WorkerHook):
    """The guarantee covers all workers, so worker 0 records it, and another only if it repeats more steps."""

    def __init__(self, program_of: Callable[[Experiment], Program]):
        self._program_of = program_of
        self._record: dict[str, Any] | None = None

    def dry_run(self, site: Site) -> None:
        self._log_guarantee(site)

    def running(self, site: Site, is_resumed: bool) -> contextlib.AbstractContextManager[None]:
        self._record = self._log_guarantee(site) if site.workload.worker == 0 else None
        return contextlib.nullcontext()

    def joined(self, site: Site, step: int | None, is_own_step: bool) -> None:
        if step is None:
            return
        record = self._record
        # Only the rendezvous shows which steps this start repeats.
        if is_outdated(record or read_object(site.run / PRIVACY), site.run):
            record = self._log_guarantee(site)
        if record is not None:
            write_atomically(site.run / PRIVACY, json.dumps(keeping_resumes(record, read_object(site.run / PRIVACY))))

    def _log_guarantee(self, site: Site) -> dict[str, Any] | None:
        settings = site.workload.settings
        releases = count_releases(self._program_of(settings), site.workload.learner)
        return log_guarantee(settings, site.console.log, releases=releases, repeated=repeated_steps(site.run))
