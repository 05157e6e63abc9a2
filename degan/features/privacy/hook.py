"""A worker's part in a run with `privacy.epsilon`: it holds the run's budget from before the rendezvous to its end."""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from degan.core.job.hooks import Site, WorkerHook
from degan.core.job.setup import Setup
from degan.core.job.workload import Workload
from degan.core.runtime.connect import open_briefly
from degan.features.privacy import privacy_record
from degan.features.privacy.private_rounds import recipe_of
from degan.features.privacy.recipe import PrivateRecipe
from degan.features.privacy.site import PrivateSite
from degan.utils import service_terms
from peers.errors import PeersError

FEATURES = "model (sha256 of the features)"


def agree_on_recipe(workload: Workload) -> PrivateRecipe:
    """Build the run's recipe, and add its digest to the values on which all workers must agree."""
    recipe = recipe_of(workload.settings, workload.learner)
    workload.facts[FEATURES] = recipe.digest
    return recipe


class BudgetHook(WorkerHook):
    """Refuses a site with too few patients or too little budget, and as `PrivateSite` does.

    Attributes:
        private_site: this incarnation's, for its rounds; set by `running`.
    """

    private_site: PrivateSite

    def dry_run(self, site: Site) -> None:
        private = _open(site)
        # For the approver's page of `degan join --check`.
        if folder := os.environ.get(service_terms.UNITS_FOLDER):
            privacy_record.write(Path(folder), privacy_record.PrivacyRecord("0", units=(private.counts,)))
        private.check_budget()

    @contextlib.contextmanager
    def running(self, site: Site, is_resumed: bool) -> Iterator[None]:
        self.private_site = _open(site)
        with self.private_site.reserving_budget(site.signals.check_cancelled):
            site.console.log(f"computed the features of {len(self.private_site.inputs):,} images")
            yield

    def joined(self, site: Site, step: int | None, is_own_step: bool) -> None:
        self.private_site.write_record()


def _open(site: Site) -> PrivateSite:
    setup = site.workload
    assert isinstance(setup, Setup), "the settings refuse data that degan does not read"
    recipe = agree_on_recipe(setup)
    settings = setup.settings
    may_resume = site.resume is not None or settings.security.study is not None
    private = PrivateSite(
        settings, setup.worker, recipe, setup.shard, setup.found, setup.history, site.home, may_resume
    )
    service_terms.check_patients(private.patients, site.run)
    private.warn = site.console.warn_launcher
    if settings.security.study is not None and private.ledger.is_available(private.needed()):
        # A site that is refused anyway does not connect. If the relay is down, the rounds read it later.
        with (
            contextlib.suppress(PeersError),
            contextlib.closing(open_briefly(settings, setup.worker, outgoing=setup.outgoing)) as bus,
        ):
            private.read_marks(bus)
    for line in private.lines():
        site.console.log(line)
    return private
