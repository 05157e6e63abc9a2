"""The data of a site that only tests: all of it is test data, except what the model has seen.

A sample is left out if the model was trained or validated on it, on a copy of it, or on another sample of its patient.
The records of earlier runs decide (`degan.data.lineage`). A site that has no record of the model refuses to test it,
unless `run.test_sites` declares that the model has never seen this site's data.
"""

import dataclasses
from pathlib import Path

import msgspec
import numpy as np

from degan.data import history, lineage
from degan.data.data_set import DataSet, Reader
from degan.data.dataset_summary import LeftOut
from degan.data.history import History
from degan.data.pool import SamplePool
from degan.errors import DataError
from degan.settings.schema.data import Data, RunData

# The reason in `LeftOut`.
SEEN = "samples of patients that the model was trained or validated on"

# A custom dataset must still contain this fraction of a run's training samples. Otherwise its preprocessing has
# probably changed, and the digests no longer identify the remaining samples.
_MIN_RECOGNISED_FRACTION = 0.9
_DECLARE = "if the model has never seen this site's data, list the site in run.test_sites"


def as_test_part(read: Reader, data: Data) -> DataSet:
    """Return the dataset as a test set only. Raises UsageError if it is unreadable, or no sample is provably new."""
    assert isinstance(data, RunData)
    pool = SamplePool.from_all_parts(read, data)
    runs = lineage.load_for_initial_weights(data)
    if not data.is_outside and not any(_is_recognised(pool, one, data) for one in runs):
        runs += lineage.load_for_listed_runs(data)
        _check_recognised(pool, runs, data)

    before = history.load_for_run(data)
    seen = lineage.used_by(runs).union(before.inherited if before else (), *_used_by_other_workers(Path(data.history)))
    is_seen = pool.is_among(seen)
    if pool.is_random and data.is_outside and is_seen.any():
        raise DataError(
            "run.test_sites: the model was trained on some of this site's samples, and degan cannot recognise all of "
            "them, because your dataset changes them at random; give this site only samples that are new to the model"
        )
    patients = pool.patients()
    is_test = ~np.isin(patients, patients[is_seen])
    if not is_test.any():
        raise DataError(
            f"data.root: expected samples that are new to the model, but it has seen the patients of all "
            f"{len(is_test):,}; name other data"
        )

    is_train = np.zeros_like(is_test)
    parts = "this site does not train; all samples that the model has not seen are test samples"
    data_set = pool.with_parts(data, pool.source.subset(np.flatnonzero(is_train)), is_train, is_test, seen, parts)
    if is_test.all():
        return data_set
    left_out = LeftOut(data_set.left_out)
    left_out.add(SEEN, *(f"sample {index}" for index in np.flatnonzero(~is_test).tolist()))
    return dataclasses.replace(data_set, left_out=left_out)


def _used_by_other_workers(worker_dir: Path) -> list[set[str]]:
    """Return the digests of the samples that this run's other workers train on, since this worker may share some."""
    others = [one for one in history.run_of(worker_dir).glob("w[0-9]*") if one != worker_dir] if worker_dir.name else []
    return [msgspec.structs.replace(one, inherited=[]).used for one in map(history.load_for_worker, others) if one]


def _is_recognised(pool: SamplePool, earlier: History, data: Data) -> bool:
    """Whether a worker of an earlier run has read this site's data."""
    if pool.record is None:
        return False
    entries = [entry for entry in earlier.entries if not entry.is_test] or earlier.entries
    present = {*pool.contents, *pool.record.pixels.values()}
    matched = sum(one.content in present or earlier.pixels.get(one.content) in present for one in entries)
    if data.name != "own" or matched == len(entries):
        return matched > 0
    return matched >= _MIN_RECOGNISED_FRACTION * len(entries) and not pool.has_rare_randomness()


def _check_recognised(pool: SamplePool, runs: list[History], data: Data) -> None:
    if pool.record is None:
        raise DataError(
            "init_from: degan cannot tell which samples this model was trained on, because the items of your dataset "
            f"are too large or of a type that it cannot hash; {_DECLARE}"
        )
    if not runs:
        raise DataError(
            "init_from: this site has no record of the samples that this model was trained on; name its run folder "
            f"at this site by --set data.earlier_runs=[DIR], or, {_DECLARE}"
        )
    if not any(_is_recognised(pool, one, data) for one in runs):
        raise DataError(
            "init_from: this site's data does not contain the samples that the model's run has recorded, so degan "
            f"cannot tell which are new; use that run's data and preprocessing, without augmentation, or, {_DECLARE}"
        )
