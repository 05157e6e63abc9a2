"""Selects the data for `degan evaluate`: the run's test split, or all of a dataset that the run has never seen.

The choice depends on the run's dataset digests and per-image digests, not on the folder's name.
Other data than the training's is scaled as in the training, and its classes are matched with the model's by name.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from degan.data import history
from degan.data.dataset_summary import DatasetSummary
from degan.data.folder.header_rules import OTHER_PLANE
from degan.data.names import few
from degan.datasets import dataset
from degan.errors import UsageError
from degan.settings.schema.data import NONE, SITE_DATASETS, RunData
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.folder import DATA, worker_folders
from degan.storage.runs.lines import read_object
from degan.trained.saved import Saved
from degan.training.init import class_digest


class EvaluationData(NamedTuple):
    """The settings with which the data is read.

    Attributes:
        is_unseen: for external data, whether each sample is new to the run; None if all are, or if it is unknown.
        notes: warnings about the choice.
        is_test: False if it may have training samples, because the run folder does not list them all.
    """

    settings: Experiment
    is_unseen: np.ndarray | None = None
    notes: tuple[str, ...] = ()
    is_test: bool = True


def choose(run: Path, settings: Experiment, saved: Saved, part: str | None, overrides: Sequence[str]) -> EvaluationData:
    """Select a model's data from `--part` and `--set`. Raises UsageError if it is unreadable or does not fit."""
    if settings.data.name not in SITE_DATASETS:
        if part == "all":
            raise UsageError(
                f"--part all applies only to a folder or a custom dataset, not {settings.data.name}; leave it out"
            )
        return EvaluationData(settings)

    trained = saved.settings.data
    if trained.name in SITE_DATASETS and settings.data.fit != trained.fit:
        raise UsageError(f"data.fit: the model was trained with {trained.fit}, not {settings.data.fit}; use that")

    summary = _summary(settings)
    chosen = _choose_part(run, settings, saved, summary, part, overrides)
    return chosen._replace(notes=(*chosen.notes, *_differences(run, chosen.settings, saved, summary)))


def check_unnamed_classes(settings: Experiment, saved: Saved, names: tuple[str, ...]) -> str:
    """Check the data's classes if the model lacks their names; returns a warning or "". Raises UsageError."""
    is_same_built_in = settings.data.name == saved.settings.data.name and settings.data.name not in SITE_DATASETS
    if saved.class_names or not names or is_same_built_in:
        return ""
    digest = saved.description.classes_digest
    return class_digest.check_unnamed(digest, names, bool(settings.data.classes), "--set 'data.classes=[A,B]'")


def _summary(settings: Experiment) -> DatasetSummary | None:
    """The data as a training would read it; None if it could not, as for a folder with only a test split."""
    try:
        return dataset(settings.data).record(settings.data.name)
    except UsageError:
        return None


def _choose_part(
    run: Path,
    settings: Experiment,
    saved: Saved,
    summary: DatasetSummary | None,
    part: str | None,
    overrides: Sequence[str],
) -> EvaluationData:
    folders = worker_folders(run).values()
    records = [record for folder in folders if (record := read_object(folder / DATA))]
    digests = {saved.data_digest, *(record.get("digest") for record in records)}
    is_as_trained = summary is not None and _is_as_trained(summary, saved, records)
    fitted = _for_model(settings, saved, is_as_trained)
    if summary is not None and part != "all" and (part is not None or summary.digest in digests):
        return EvaluationData(settings if is_as_trained and summary.digest == saved.data_digest else fitted)

    external = _for_model(settings, saved, is_as_trained, external=True)
    if settings.data.group_by == NONE and not any(one.startswith("data.group_by=") for one in overrides):
        # External files may have patient IDs even if the run's files do not.
        external = msgspec.structs.replace(external, data=msgspec.structs.replace(external.data, group_by=None))
    full_dataset = dataset(external.data)
    notes = tuple(full_dataset.warnings)
    histories = [one for one in map(history.load_for_worker, folders) if one is not None and one.entries]
    if full_dataset.history is None or not histories:
        if part != "all" and settings.data.folder in (None, saved.settings.data.folder):
            return EvaluationData(fitted, is_test=False)
        unknown = "the run has no record of its training samples; if it has trained on these, add --part test"
        return EvaluationData(external, None, (*notes, unknown), is_test=False)

    seen_before = set().union(*(one.trained for one in histories))
    contents = full_dataset.history.training_contents(len(full_dataset.read("train")))
    trained_contents = [{entry.content for entry in one.entries} & one.trained for one in histories]
    if part != "all" and any(2 * len(one.intersection(contents)) > len(one) for one in trained_contents):
        # The run's own data, which has grown or changed.
        return EvaluationData(fitted)
    if not any(one.startswith(("data.root=", "data=")) for one in overrides) and part != "all" and external.data.folder:
        notes += (
            f"{external.data.folder} is not the data of the training; if that is elsewhere, add --set data.root=DIR",
        )
    is_unseen = ~np.isin(full_dataset.history.known_as(contents, seen_before), list(seen_before))
    if not is_unseen.any():
        raise UsageError(f"data.root: the run has trained on all {len(contents):,} samples here; name other data")
    excluded = f"{(~is_unseen).sum():,} samples are left out, because the run has trained on them"
    notes += () if is_unseen.all() else (excluded,)
    return EvaluationData(external, is_unseen, notes, is_test=_has_all_records(run, saved))


def _has_all_records(run: Path, saved: Saved) -> bool:
    """Whether the folder lists the samples of every site behind a model, if it lists those of one."""
    if saved.settings.splits_one_dataset:
        return True
    trainers = [saved.worker] if saved.description.training.is_alone else range(saved.settings.workers)
    records = (history.load_for_worker(run / f"w{worker}") for worker in trainers)
    return all(record is not None and record.entries for record in records)


def _is_as_trained(summary: DatasetSummary, saved: Saved, records: Sequence[dict[str, Any]]) -> bool:
    """Whether the model has trained on this data, with the scaling that it has here. `records` are the workers'."""
    ranges = [record.get("scales", summary.scales) for record in records if record.get("digest") == summary.digest]
    if summary.digest == saved.data_digest:
        return not ranges or summary.scales in ranges
    return summary.scales in ranges and not saved.description.training.is_alone


def _differences(run: Path, settings: Experiment, saved: Saved, summary: DatasetSummary | None) -> Iterator[str]:
    """Yield a warning for each way in which the model may not get the data as in its training. Raises UsageError."""
    data = settings.data
    if not isinstance(data, RunData) or not data.preprocessing:
        return
    data_set = dataset(data)
    yield from data_set.remarks().as_remarks()
    if OTHER_PLANE in data_set.left_out:
        count, example = data_set.left_out[OTHER_PLANE]
        yield f"{count:,} files are left out, because the model is for {data.plane} slices ({example})"

    are_numbers = summary is not None and all(map(str.isdecimal, summary.classes))
    has_names = saved.class_names and not any(map(str.isdecimal, saved.class_names))
    if are_numbers and has_names and not data.label_map and (saved.settings.classifier or saved.settings.conditional):
        yield (
            f"the labels are numbers, and are taken for {few(saved.class_names)}, in this order; data.label_map maps "
            "them otherwise"
        )

    # A custom dataset takes its ranges from the run's history, and infers the others.
    known = saved.description.preprocessing.scales
    for kind, scale in data_set.scales.items() if data.name == "own" and not data.window else ():
        if kind not in known or (known[kind].low, known[kind].high) != (scale.low, scale.high):
            had = f"used {known[kind]}" if kind in known else "recorded no range for them"
            had += " at one site" if kind in saved.description.preprocessing.by_site else ""
            window = f"{known[kind].low!r},{known[kind].high!r}" if kind in known else "LOW,HIGH"
            difference = f"by {scale}, but the training {had}; add --set 'data.window=[{window}]'"
            if not run.is_dir():
                raise UsageError(f"the {kind} in this data would be scaled {difference}")
            yield f"the {kind} in this data are scaled {difference}"


def _for_model(settings: Experiment, saved: Saved, is_as_trained: bool, external: bool = False) -> Experiment:
    """Return settings that map the data to the model's classes, channels and scaling."""
    values = msgspec.structs.asdict(settings.data)
    values["external"] = external
    if not is_as_trained:
        values["preprocessing"] = msgspec.json.encode(saved.description.preprocessing).decode()
    is_site_dataset = saved.settings.data.name in SITE_DATASETS
    if is_site_dataset and saved.class_names and saved.sample_shape:
        values["classes"] = saved.class_names
    if is_site_dataset and settings.data.name == "folder" and saved.sample_shape[:1] in ((1,), (3,)):
        values["channels"] = saved.sample_shape[0]
    return msgspec.structs.replace(settings, data=RunData(**values))
