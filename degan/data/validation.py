"""The validation set, used for all model selection: provided by the data, or a fraction of the training set.

The fraction is held out by patient, like the test set (`degan.data.holdout`). A run's history records it, so a sample
that has been trained on never becomes a validation sample, even after resuming with more data or after a warm start.
"""

import dataclasses

import msgspec
import numpy as np

from degan.data import history
from degan.data.base import Source
from degan.data.data_set import DataSet
from degan.data.history import History
from degan.data.holdout import can_have_copies, hold_out, merge_groups
from degan.settings.schema.data import Data


def add_part(whole: DataSet, data: Data) -> DataSet:
    """Add the validation set that `data.validation` asks for, unless the dataset already has one."""
    if whole.valid is not None or not data.validation:
        return whole

    train = whole.read("train")
    earlier = history.load_for_run(data) or history.load_for_ancestor(data)
    contents = whole.history.training_contents(len(train)) if whole.history else [""] * len(train)
    groups = _groups(train)
    if whole.history is not None and can_have_copies(contents):
        groups = merge_groups(groups, contents, () if train.groups is None else set(groups))
    known = whole.history.known_as(contents, earlier.trained) if whole.history and earlier else contents
    is_valid = np.array(hold_out(train.labels.tolist(), groups, _earlier_parts(earlier, known), share=data.validation))
    if not is_valid.any():
        cause = "the earlier run has trained on all samples" if earlier else "no class has a second patient"
        warning = f"data.validation: nothing can be held out, because {cause}; this worker has no validation data"
        return dataclasses.replace(whole, warnings=[*whole.warnings, warning])

    record = whole.history
    if record is not None:
        held_out = {content for content, in_valid in zip(contents, is_valid, strict=True) if in_valid}
        record = msgspec.structs.replace(
            record, validation=sorted(held_out.union(earlier.validation if earlier else ()))
        )
    train_subset = train.subset(np.flatnonzero(~is_valid))
    return dataclasses.replace(
        whole,
        read=lambda part: train_subset if part == "train" else whole.read(part),
        valid=train.subset(np.flatnonzero(is_valid)),
        parts=f"{whole.parts}; {data.validation:.0%} of the rest is held out for validation",
        history=record,
    )


def _groups(train: Source) -> list[bytes]:
    """Return each sample's group name. The writers and users of LEAF and MovieLens appear in every split."""
    groups = range(len(train)) if train.groups is None or train.people is not None else train.groups.tolist()
    return [b"validation %d" % group for group in groups]


def _earlier_parts(earlier: History | None, contents: list[str]) -> list[bool | None]:
    """Return whether each sample was a validation sample; None for a sample that no run has used."""
    if earlier is None:
        return [None] * len(contents)
    parts = dict.fromkeys(earlier.trained, False) | dict.fromkeys(earlier.validation, True)
    return [parts.get(content) for content in contents]
