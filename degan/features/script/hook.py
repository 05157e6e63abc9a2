"""What a script's worker does after the last pass."""

import functools

from degan.core.job.hooks import Outcome, Site, WorkerHook
from degan.features.script import verdict
from degan.features.script.workload import ScriptWorkload
from degan.features.verdict import driver


class ScriptExit(WorkerHook):
    """Lets the code after the script's loop run. It may take hours, or fail."""

    def finished(self, site: Site, outcome: Outcome) -> None:
        assert isinstance(site.workload, ScriptWorkload)
        site.workload.script.await_exit(None if outcome.has_left else outcome.step)


class ScriptVerdict(WorkerHook):
    """Computes the verdict after the script has ended."""

    def finished(self, site: Site, outcome: Outcome) -> None:
        subject = functools.partial(verdict.subject, outcome.step)
        driver.conclude(site, outcome.step, subject, "resume the run to compute it")
