"""Cross-validation: `data.fold` makes one of `data.folds` folds the test set.

Invariants:

* The folds are disjoint and cover the pool. A patient, a volume, and the copies of a sample are in one fold.
* The assignment depends on contents and labels only: not on file names, their order, or the seed.
* The pool is all data, unless the data has its own test set. That set stays unused, so it remains a final test set.
* A sample on which the initial weights were trained is in no fold; it is always trained on.
* A sample keeps the split that the run's history records, so resuming with more data never tests on a trained sample.

Patients are assigned greedily, largest first, each to the fold where its classes are rarest, as in scikit-learn's
`StratifiedGroupKFold`. With differential privacy, a patient's fold depends only on that patient's digest, so that no
patient affects another's fold.
"""

import dataclasses
import hashlib
from collections import Counter
from collections.abc import Sequence

import numpy as np

from degan.data import history, lineage
from degan.data.data_set import DataSet, Reader
from degan.data.pool import SamplePool
from degan.errors import DataError
from degan.settings.schema.data import Data


def assign(labels: Sequence[int], patients: Sequence[int], folds: int) -> np.ndarray:
    """Return each sample's fold, int64 `(n,)`, stratified by class. Ties go to the patient with the lower number."""
    counts: dict[int, Counter[int]] = {}
    for patient, label in zip(patients, labels, strict=True):
        counts.setdefault(patient, Counter())[label] += 1

    totals = Counter(labels)
    fold_counts: list[Counter[int]] = [Counter() for _ in range(folds)]
    sizes = [0] * folds
    fold_of = {}
    for patient in sorted(counts, key=lambda patient: (-counts[patient].total(), patient)):
        class_counts = sorted(counts[patient].items())
        crowding = [
            sum(count * fold[label] / totals[label] ** 2 for label, count in class_counts) for fold in fold_counts
        ]
        _, _, chosen = min(zip(crowding, sizes, range(folds), strict=True))
        fold_of[patient] = chosen
        fold_counts[chosen].update(counts[patient])
        sizes[chosen] += counts[patient].total()
    return np.array([fold_of[patient] for patient in patients], dtype=np.int64)


def with_fold(read: Reader, data: Data) -> DataSet:
    """Return the dataset with `data.fold` as its test set. Raises UsageError if it is unreadable or too small."""
    assert data.folds is not None and data.fold is not None
    original = read(data)
    pool = (
        SamplePool.from_training_part(original, data)
        if original.is_test_given
        else SamplePool.from_all_parts(read, data)
    )
    patients, digests = _numbered_by_content(pool, joins_copies=not data.is_private)

    before = history.load_for_run(data)
    seen = set(before.inherited) if before else lineage.used_by(lineage.load_for_initial_weights(data))
    is_eligible = ~np.isin(patients, patients[pool.is_among(seen)])
    if (count := len(np.unique(patients[is_eligible]))) < data.folds:
        which = " that init_from was not trained on" if not is_eligible.all() else ""
        raise DataError(
            f"data.folds: {data.folds} folds need at least {data.folds} patients, but the data has {count}{which}; "
            "lower data.folds, or add data"
        )

    fold = np.full(len(patients), -1)
    if data.is_private:
        fold_of_patient = np.array([int.from_bytes(digest[:8], "big") % data.folds for digest in digests])
        eligible = patients[is_eligible]
        fold[is_eligible] = fold_of_patient[eligible]
    else:
        fold[is_eligible] = assign(pool.source.labels[is_eligible].tolist(), patients[is_eligible].tolist(), data.folds)
    is_test = fold == data.fold
    if before is not None and not pool.is_random:
        tested = {entry.content for entry in (*before.entries, *before.removed) if entry.is_test}
        trained = before.used
        # Identical rows of a table may be in both splits, so ignore digests that occur in both.
        is_test |= np.isin(patients, patients[pool.is_among(tested - trained)])
        is_test &= ~np.isin(patients, patients[pool.is_among(trained - tested)])
    if is_test.all():
        raise DataError(f"data.fold: fold {data.fold} holds all samples, and none is left for training; add data")

    train = pool.source.subset(np.flatnonzero(~is_test))
    if train.people is None:
        # The validation set is chosen by these numbers, so it does not depend on the order of the files either.
        train.groups = patients[~is_test]
    unused = len(original.read("test")) if original.is_test_given else 0
    parts = f"fold {data.fold} of folds 0 to {data.folds - 1} is the test part; no patient is in two folds"
    parts += f"; the data's own test part ({unused:,} samples) is not used" if unused else ""
    data_set = pool.with_parts(data, train, ~is_test, is_test, seen, parts)
    warning = f"init_from: {(~is_eligible).sum():,} samples are in no fold, because the earlier run used their patients"
    warnings = [*data_set.warnings, *([] if is_eligible.all() else [warning])]
    return dataclasses.replace(data_set, warnings=warnings, in_folds=int(is_eligible.sum()))


def _numbered_by_content(pool: SamplePool, joins_copies: bool) -> tuple[np.ndarray, list[bytes]]:
    """Return each sample's patient number, assigned in the order of the patients' digests, and the sorted digests."""
    patients = pool.patients(joins_copies and not pool.is_random)
    contents = list(map(str, range(len(patients)))) if pool.is_random else pool.contents
    pixels = pool.record.pixels if pool.record else {}

    samples: list[list[str]] = [[] for _ in range(patients.max() + 1)]
    for patient, content, label in zip(patients.tolist(), contents, pool.source.labels.tolist(), strict=True):
        samples[patient].append(f"{pixels.get(content, content)} {label}")
    digests = [hashlib.sha256("\n".join(sorted(patient_samples)).encode()).digest() for patient_samples in samples]
    order = sorted(range(len(digests)), key=digests.__getitem__)
    return np.argsort(order)[patients], sorted(digests)
