"""Keeps a site's exact sums and counts from leaving until its record allows them; see `differences`."""

import contextlib
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import msgspec

from degan.core.job.hooks import Site, WorkerHook
from degan.core.job.setup import Setup
from degan.core.job.workload import Workload
from degan.data.base import Source
from degan.data.custom.raw_contents import item_digests
from degan.features.secure_sum import differences
from degan.features.secure_sum.differences import ANY_CLASS, UNKNOWN, Contribution, labelled_contents, samples_of
from degan.features.secure_sum.masks import BeforeMask
from degan.features.secure_sum.sum_record import HeldError, SumRecord
from degan.storage.runs.provenance import seats_of
from degan.training.learner.total import digest_of
from degan.utils import service_terms
from degan.utils.atomic import write_atomically


class SumGuard:
    """The record's check of one contribution.

    Args:
        run: the run folder, in which a site's service finds what its operator must approve.

    Raises:
        HeldError: in each method, if the operator must approve the contribution first.
        UsageError: the record cannot be used.
    """

    def __init__(self, contribution: Contribution, run: Path):
        self._contribution = contribution
        self._run = run
        self._released: set[tuple[str, ...]] = set()

    def check(self) -> None:
        """Check early, so that no other site waits for a sum that this one will refuse."""
        self._ask(SumRecord.check, self._contribution)

    def release_masked(self, weights: Mapping[str, int]) -> None:
        """Check and record the contribution to a sum with these weights by seat, just before it leaves."""
        if (seats := tuple(sorted(weights))) not in self._released:
            new = msgspec.structs.replace(self._contribution, cohort=seats, weights=dict(weights))
            self._ask(SumRecord.release, new)
            self._released.add(seats)

    def release_count(self) -> None:
        """Check and record the number of samples. It leaves in the hello, even if no sum follows."""
        self._ask(SumRecord.release, msgspec.structs.replace(self._contribution, cohort=()))

    def release_unmasked(self, seats: list[str]) -> None:
        """Check and record a contribution that the others can read. Its cohort lacks the seats known to be absent.

        Args:
            seats: all seats, in the order of the workers.
        """
        absent = {seats[worker] for worker in service_terms.absent_workers()} - {self._contribution.seat}
        cohort = tuple(seat for seat in self._contribution.seats if seat not in absent)
        self._ask(SumRecord.release, msgspec.structs.replace(self._contribution, cohort=cohort))

    def _ask(self, method: Callable[[SumRecord, Contribution, Collection[str]], None], new: Contribution) -> None:
        try:
            method(SumRecord(), new, service_terms.approved())
        except HeldError as error:
            if service_terms.is_served():
                write_atomically(self._run / service_terms.HELD, msgspec.json.encode(error.difference))
            raise


def guard_training(setup: Workload, run: Path, has_trained: bool) -> BeforeMask:
    """Check what a run will send; returns the function to call before each masked message leaves.

    Raises:
        UsageError: as `SumGuard`.
    """
    if (contribution := contribution_of(setup, has_trained)) is None:
        return lambda cohort: None

    guard = SumGuard(contribution, run)
    if not contribution.cohort:
        guard.release_count()
        return lambda cohort: None

    if contribution.is_masked:
        guard.check()
        if contribution.shows_count:
            guard.release_count()
    else:
        guard.release_unmasked(seats_of(setup.settings))
    # Rounds over some of the seats promise nothing about their cohorts.
    return lambda weights: guard.release_masked(weights) if len(weights) == len(contribution.seats) else None


class SumGuardHook(WorkerHook):
    """Guards a worker's training. Raises UsageError: as `SumGuard`.

    Attributes:
        before_mask: the result of `guard_training`, for this incarnation's rounds; set by `running`.
    """

    before_mask: BeforeMask

    def dry_run(self, site: Site) -> None:
        contribution = contribution_of(site.workload)
        if contribution is not None and (difference := SumRecord().compare(contribution, service_terms.approved())):
            reasons = "; ".join(difference.reasons)
            site.console.warn(f"warning: this experiment will need the operator's approval: {reasons}")

    def running(self, site: Site, is_resumed: bool) -> contextlib.AbstractContextManager[None]:
        self.before_mask = guard_training(site.workload, site.run, is_resumed)
        return contextlib.nullcontext()


def contribution_of(setup: Workload, has_trained: bool = False) -> Contribution | None:
    """What a worker's training contributes to exact sums and counts; None if nothing.

    Args:
        has_trained: whether the run resumes. It then keeps its total, and its model is one that no other run has.
    """
    settings = setup.settings
    if not differences.is_guarded(settings):
        return None
    summed = setup.learner.summed
    term = None if summed is None or has_trained else summed.term
    is_masked = setup.outgoing.sends("masked_sums")
    shows_count = setup.outgoing.sends("samples")

    if term is not None and (is_masked or setup.outgoing.sends("sums")):
        contribution = Contribution.of(settings, setup.worker, "sums", is_masked)
        is_exact = True
    elif differences.masks_over_all_seats(settings):
        contribution = Contribution.of(settings, setup.worker, "updates", is_masked=True)
        # The secret order of the batches hides nothing if each step takes all samples.
        step_size = settings.data.batch_size * settings.optimiser.accumulate
        is_exact = not (settings.is_script or has_trained) and step_size >= setup.samples
    elif shows_count:
        contribution = Contribution.of(settings, setup.worker, "updates", is_masked=False)
        contribution, is_exact = msgspec.structs.replace(contribution, cohort=()), False
    else:
        return None

    data = None if setup.history is None else samples_of(labelled_contents(setup.history))
    if not (is_exact or shows_count):
        return msgspec.structs.replace(contribution, data=data)
    if setup.history is not None:
        trained = labelled_contents(setup.history, is_trained=True)
    elif not is_exact:
        trained = [(ANY_CLASS, UNKNOWN)] * setup.samples
    else:
        assert isinstance(setup, Setup), "degan has read the samples of an exact contribution"
        trained = read_contents(setup.shard.source, setup.found.digest if term is None else digest_of(term))
    folds = differences.digest_of_folds(settings, data)
    classes = differences.declared_classes(settings)
    return msgspec.structs.replace(
        contribution, samples=samples_of(trained), data=data, classes=classes, folds=folds, shows_count=shows_count
    )


def read_contents(source: Source, digest: str = "") -> list[tuple[str, str]]:
    """The class name and the content digest of each sample of a dataset that has no history.

    Args:
        digest: of the whole source; it stands for all samples if they cannot be hashed.
    """
    contents = item_digests((source.items([index])[0] for index in range(len(source))), len(source))
    names = [source.classes[label] for label in source.labels.tolist()]
    return list(zip(names, contents or [UNKNOWN + digest] * len(source), strict=True))
