"""The patients of a custom dataset: `data.group_by` names one of its attributes, or a key of its items."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch.utils.data import ConcatDataset, Subset

from degan import user_code
from degan.data.base import Source
from degan.data.dataset_summary import Unsettled
from degan.data.train_test import ONE_PART
from degan.errors import DataError
from degan.settings.schema.data import NONE


def patients_of(datasets: Sequence[Any], group_by: str | None) -> list[np.ndarray] | None:
    """Return each dataset's int64 patient IDs, numbered across all datasets; None without `data.group_by`.

    Raises:
        UsageError: an item has no patient.
    """
    if group_by is None or group_by == NONE:
        return None
    ids: dict[str, int] = {}
    return [
        np.array([ids.setdefault(name, len(ids)) for name in _patient_names(dataset, group_by)], dtype=np.int64)
        for dataset in datasets
    ]


def set_groups(parts: Sequence[tuple[Source, np.ndarray]], ids: list[np.ndarray] | None, is_single: bool) -> list[str]:
    """Set each source's groups, given its items' indices and `patients_of`. Warn of those shared with the first."""
    patients = []
    for (source, numbers), of_dataset in zip(parts, (ids or []) * (2 if is_single else 1), strict=False):
        source.groups = of_dataset[numbers]
        patients.append(source.groups)
    counts = [(int(np.isin(part, patients[0]).sum()), len(part)) for part in patients[1:]]
    return [
        Unsettled(
            f"{count:,} of {total:,} {name} samples are from patients who also have training samples, so the {name} "
            f"results are too good; {ONE_PART}"
        )
        for (count, total), name in zip(counts, ("test", "validation"), strict=False)
        if count
    ]


def _patient_names(dataset: Any, key: str) -> list[str]:
    if isinstance(dataset, Subset) and not hasattr(dataset, key):
        names = _patient_names(dataset.dataset, key)
        return [names[index] for index in dataset.indices]
    if isinstance(dataset, ConcatDataset) and not hasattr(dataset, key):
        return [name for one in dataset.datasets for name in _patient_names(one, key)]

    column = getattr(dataset, "fields", {}).get(key) if isinstance(getattr(dataset, "fields", None), Mapping) else None
    column = getattr(dataset, key, None) if column is None else column
    if column is None or not hasattr(column, "__len__") or isinstance(column, str):
        column = [_patient_of_item(dataset, index, key) for index in range(len(dataset))]
    if isinstance(column, Mapping):
        if column.keys() != set(range(len(dataset))):
            raise DataError(
                f"data.group_by: your dataset's {key} is a dict whose keys are not the indices of its items; make it a "
                "list with the patient of each item"
            )
        column = [column[index] for index in range(len(dataset))]
    if len(column) != len(dataset):
        raise DataError(
            f"data.group_by: your dataset has {len(dataset):,} items but {len(column):,} values of {key}; give each "
            "item one"
        )

    values = [one.tolist() if isinstance(one, torch.Tensor | np.ndarray | np.generic) else one for one in column]
    if any(value is None or str(value) in ("", "<NA>") or value != value for value in values):
        raise DataError(f"data.group_by: some items of your dataset have no {key}; give each item its patient")
    return [str(value) for value in values]


def _patient_of_item(dataset: Any, index: int, key: str) -> Any:
    item = user_code.call("dataset", dataset.__getitem__, index)
    if isinstance(item, Mapping) and key in item:
        return item[key]
    if key in getattr(item, "_fields", ()):
        return getattr(item, key)
    raise DataError(
        f"data.group_by: your dataset has no attribute {key!r}, and its item {index} has no such key; add one of them"
    )
