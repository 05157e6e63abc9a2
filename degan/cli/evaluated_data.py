"""Selects the data for `degan evaluate`: the run's test split, or all of a dataset that the run has never seen.

The choice depends on the run's dataset digests and per-image digests, not on the folder's name.
The data's classes are matched with the model's by name.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np

from degan.data import history
from degan.data.sources import dataset
from degan.errors import UsageError
from degan.settings.schema.data import NONE, SITE_DATASETS, RunData
from degan.settings.schema.experiment import Experiment
from degan.storage.artifacts.saved import Saved
from degan.storage.runs.folder import DATA, worker_folders
from degan.storage.runs.lines import read_object


class EvaluationData(NamedTuple):
    """The settings with which the data is read.

    Attributes:
        is_unseen: for external data, whether each sample is new to the run; None if all are, or if it is unknown.
        notes: warnings about the choice.
    """

    settings: Experiment
    is_unseen: np.ndarray | None = None
    notes: tuple[str, ...] = ()


def choose(run: Path, settings: Experiment, saved: Saved, part: str | None, overrides: Sequence[str]) -> EvaluationData:
    """Select a model's data from `--part` and `--set`. Raises UsageError if it is unreadable or does not fit."""
    if settings.data.name not in SITE_DATASETS:
        if part == "all":
            raise UsageError(
                f"--part all applies only to a folder or a custom dataset, not {settings.data.name}; leave it out"
            )
        return EvaluationData(settings)

    folders = worker_folders(run).values()
    records = [record for folder in folders if (record := read_object(folder / DATA))]
    try:
        summary = dataset(settings.data).record(settings.data.name)
    except UsageError:
        # For example, a folder with only a test split.
        summary = None
    digests = {saved.data_digest, *(record.get("digest") for record in records)}
    if summary is not None and part != "all" and (part is not None or summary.digest in digests):
        return EvaluationData(settings if summary.digest == saved.data_digest else _with_classes(settings, saved))

    external = _with_classes(settings, saved, external=True)
    if settings.data.group_by == NONE and not any(one.startswith("data.group_by=") for one in overrides):
        # External files may have patient IDs even if the run's files do not.
        external = msgspec.structs.replace(external, data=msgspec.structs.replace(external.data, group_by=None))
    full_dataset = dataset(external.data)
    notes = tuple(full_dataset.warnings)
    histories = [one for one in map(history.load_for_worker, folders) if one is not None]
    if full_dataset.history is None or not histories:
        if part != "all" and settings.data.folder in (None, saved.settings.data.folder):
            return EvaluationData(_with_classes(settings, saved))
        unknown = "the run has no record of its training samples; if it has trained on these, add --part test"
        return EvaluationData(external, None, (*notes, unknown))

    seen_before = set().union(*(one.trained for one in histories))
    contents = full_dataset.history.training_contents(len(full_dataset.read("train")))
    trained_contents = [{entry.content for entry in one.entries} & one.trained for one in histories]
    if part != "all" and any(2 * len(one.intersection(contents)) > len(one) for one in trained_contents):
        # The run's own data, which has grown or changed.
        return EvaluationData(_with_classes(settings, saved))
    if not any(one.startswith(("data.root=", "data=")) for one in overrides) and part != "all" and external.data.folder:
        notes += (
            f"{external.data.folder} is not the data of the training; if that is elsewhere, add --set data.root=DIR",
        )
    is_unseen = ~np.isin(full_dataset.history.known_as(contents, seen_before), list(seen_before))
    if not is_unseen.any():
        raise UsageError(f"data.root: the run has trained on all {len(contents):,} samples here; name other data")
    exclusion_notes = [f"{(~is_unseen).sum():,} samples are left out, because the run has trained on them"] * (
        not is_unseen.all()
    )
    return EvaluationData(external, is_unseen, (*notes, *exclusion_notes))


def check_preprocessing(settings: Experiment, saved: Saved) -> None:
    """Refuse data whose inferred range differs from that of an export's training data. Raises UsageError."""
    known = saved.description.preprocessing.scales
    for kind, scale in () if settings.data.window else dataset(settings.data).scales.items():
        if kind not in known or (known[kind].low, known[kind].high) != (scale.low, scale.high):
            had = f"used {known[kind]}" if kind in known else "recorded no range for them"
            window = f"{known[kind].low!r},{known[kind].high!r}" if kind in known else "LOW,HIGH"
            trained_contents = ""
            if kind in saved.description.preprocessing.by_site:
                had += " at one site"
                trained_contents = (
                    f", or [{scale.low!r},{scale.high!r}] if this is the data of another site that has trained"
                )
            raise UsageError(
                f"the {kind} in this data would be scaled by {scale}, but the training {had}; add "
                f"--set 'data.window=[{window}]'{trained_contents}"
            )


def _with_classes(settings: Experiment, saved: Saved, external: bool = False) -> Experiment:
    """Return settings that map the data to the model's classes and channels."""
    values = msgspec.structs.asdict(settings.data)
    values["external"] = external
    is_site_dataset = saved.settings.data.name in SITE_DATASETS
    if is_site_dataset and saved.class_names and saved.sample_shape:
        values["classes"] = saved.class_names
    if is_site_dataset and settings.data.name == "folder" and saved.sample_shape[:1] in ((1,), (3,)):
        values["channels"] = saved.sample_shape[0]
    return msgspec.structs.replace(settings, data=RunData(**values))
