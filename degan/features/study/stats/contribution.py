"""A site's answer to `degan stats` as an entry of its record of exact sums."""

from collections.abc import Sequence

import msgspec
import numpy as np

from degan.data.data_set import PARTS, DataSet
from degan.features.secure_sum.differences import Contribution, declared_classes, labelled_contents, samples_of
from degan.features.secure_sum.sum_guard import read_contents
from degan.features.study.stats.summarise import shown_samples
from degan.settings.schema.experiment import Experiment


def contribution_of(
    dataset: DataSet, settings: Experiment, worker: int, min_count: int, is_masked: bool
) -> Contribution:
    """The contribution of the site's summary, which must not be empty."""
    shown, suppressed = shown_samples(dataset, settings, worker, min_count)
    # A history does not list the validation set that the data provides.
    recorded = [] if dataset.history is None else labelled_contents(dataset.history)
    unrecorded = shown.sources if dataset.history is None else shown.sources[len(PARTS) :]
    contents = recorded + [sample for source in unrecorded for sample in read_contents(source)]
    small = {shown.sources[0].classes[label] for label in suppressed}
    return msgspec.structs.replace(
        Contribution.of(settings, worker, "statistics", is_masked),
        samples=samples_of(sample for sample in contents if sample[0] not in small),
        data=samples_of(recorded) or None,
        classes=declared_classes(settings),
        min_change=(min_count - 1) * int(np.bincount(shown.patients).max()) + 1,
    )


def accepted_cohort(new: Contribution, released: Sequence[Contribution], approved: Sequence[str]) -> tuple[str, ...]:
    """The only sites over which this site accepts a sum of statistics; empty if it has been in no masked sum.

    That is the newest cohort that the operator has approved and that has no sum yet, or else that of the newest sum.
    """
    cohorts = [one.cohort for one in released if one.is_masked]
    candidates = [tuple(sorted(approval.split("+"))) for approval in approved]
    unused = [one for one in candidates if new.seat in one and set(one) <= set(new.seats) and one not in cohorts]
    possible = [one for one in cohorts if set(one) <= set(new.seats)]
    return (unused or possible or cohorts or [()])[-1]
