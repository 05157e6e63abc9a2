"""The extra checks of `degan join --check`: flags that replace guessed settings, and whether enough data is left."""

import os
import shlex
from collections.abc import Callable

from degan.core.job.hooks import Site, WorkerHook
from degan.data.dataset_summary import DatasetSummary
from degan.data.guesses import as_yaml
from degan.errors import DataError
from degan.utils import service_terms
from degan.utils.command_names import INVITED


def conclude(found: DatasetSummary, log: Callable[[str], None]) -> None:
    """Propose the site's settings; does nothing for a worker without an invitation.

    Raises:
        DataError: most images are left out, although no setting asks for that.
    """
    if INVITED not in os.environ:
        return
    if found.proposed:
        flags = (f"--set {shlex.quote(f'data.{key}={as_yaml(value)}')}" for key, value in found.proposed.items())
        log(f"if the guesses above are right, add to the command: {' '.join(flags)}")
    if found.most_lost:
        raise DataError(found.most_lost)


class SiteCheck(WorkerHook):
    """Refuses a site with fewer patients than its policy needs, and concludes its dry run."""

    def prepare(self, site: Site) -> None:
        service_terms.check_patients(site.workload.patients, site.run)
        if service_terms.is_served():
            # The worker's output goes to a file; the service shows what is recorded.
            for warning in site.workload.found.warnings:
                site.console.record_warning(f"data: {warning}")

    def dry_run(self, site: Site) -> None:
        conclude(site.workload.found, site.console.log)
