"""Derives the description of a checkpoint's model from the records of its run."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

import degan.settings
from degan.data import history, preprocessing
from degan.data.dataset_summary import DatasetSummary
from degan.data.formats import EIGHT_BITS
from degan.data.history import read_summary
from degan.data.pixels import WIDE_KINDS
from degan.data.units import units_of
from degan.errors import DataError
from degan.features.privacy import run_units
from degan.migrations import studies
from degan.settings import Experiment
from degan.settings.schema.data import Own
from degan.settings.schema.models import MatrixFactorisation
from degan.storage.artifacts.description import (
    Description,
    Kind,
    TrainingOrigin,
    formats_of_workers,
    history_of,
)
from degan.storage.runs import facts, metrics, model_names, polled, symptoms
from degan.storage.runs.folder import METRICS, SHARDS
from degan.storage.runs.lines import read_lines, read_object
from degan.storage.runs.records import Records
from degan.training.init import class_digest
from degan.training.tasks.task import has_classes

# The settings that affect neither the network nor its inputs; and the data settings that do.
_TRAINING_SETTINGS = (
    *("name", "peers", "mode.", "bus.", "security.", "run.", "optimiser.", "script."),
    *("keep_local", "retired_settings"),
)
_INPUT_SETTINGS = ("name", "classes", "channels", "size", "fit", "window", "plane", "batch_size")


def from_checkpoint(
    settings: Experiment,
    home: Path,
    training: TrainingOrigin,
    sample_shape: tuple[int, ...],
    classes: int,
    class_names: Sequence[str],
) -> Description:
    """Describe a model in the worker's folder `home`. A damaged record is ignored."""
    record = history_of(home)
    summary = read_summary(home)
    study = settings.security.study
    is_organiser = polled.read(home.parent) is not None
    is_current = is_organiser and study is not None and not studies.predates_identities(study)

    kind: Kind = "classifier" if has_classes(settings, sample_shape) else "model"
    if settings.classifier is None or isinstance(settings.classifier, MatrixFactorisation):
        kind = "generator" if settings.classifier is None else "recommender"
    # A checkpoint of one_shot holds a teacher.
    is_teacher = settings.mode.traits.distils and training.model in (None, "best") and not is_organiser
    is_alone = training.is_alone or is_teacher or model_names.trains_alone(settings)
    # A worker that was not planned may bring further classes, unless it shares a planned worker's shard.
    workers = settings.workers if settings.splits_one_dataset else settings.max_workers
    trainers = [training.worker] if is_alone else range(workers)
    # The initial weights of a warm start may know the other classes.
    may_lack_classes = (kind == "classifier" or settings.conditional) and not (
        settings.init_from or settings.has_epsilon
    )
    training = msgspec.structs.replace(
        training,
        is_alone=is_alone,
        unseen=_unseen(settings, home.parent, trainers, class_names) if may_lack_classes else (),
        untrained=settings.keep_local if is_organiser else (),
        unit=run_units.read(home.parent, settings).unit if settings.has_epsilon else msgspec.UNSET,
    )
    steps = preprocessing.derive_for_run(settings.data, sample_shape, record, summary, is_current)
    if steps.origin == "files" and not (settings.has_epsilon or settings.run.evaluate_only):
        readers = [training.worker] if settings.splits_one_dataset else trainers
        formats = formats_of_workers([home.parent / f"w{worker}" for worker in readers])
        steps = msgspec.structs.replace(steps, formats=formats)
    if settings.has_epsilon:
        # The site's pixel formats are not public. Without `data.window` it can only have trained on 8-bit images.
        steps = msgspec.structs.replace(steps, ranges={EIGHT_BITS: (0.0, 255.0)})
        steps = steps.with_window(settings.data.window) if settings.data.window else steps
    elif summary and not (settings.splits_one_dataset or settings.data.window):
        others = [home.parent / f"w{worker}" for worker in trainers if worker != training.worker]
        steps = msgspec.structs.replace(steps, by_site=_scaled_by_site(settings, summary, others))
    has_images = kind == "generator" and len(sample_shape) == 3
    if has_images:
        steps = msgspec.structs.replace(steps, aspect=_aspect(settings, home, summary))
    if has_images and not settings.has_epsilon and _has_copies(settings, home.parent, trainers, training.step):
        training = msgspec.structs.replace(training, has_copies=True)
    units = units_of(steps, summary.scales if summary else ()) if has_images else None
    return Description(
        kind=kind,
        classes=classes,
        class_names=tuple(map(str, class_names)),
        classes_digest="" if class_names else class_digest.reported(home.parent),
        sample_shape=sample_shape,
        outputs="logits" if kind == "classifier" else "values",
        preprocessing=steps,
        scaling=summary.values if summary and not settings.has_epsilon else "",
        units=units or msgspec.UNSET,
        training=training,
        settings=_network_settings(settings),
    )


def _has_copies(settings: Experiment, run: Path, trainers: Sequence[int], step: int) -> bool:
    """Whether a trainer's first evaluation since this step, or else its last, has found copies of training images."""
    records = Records()
    for line in read_lines(run / METRICS) if (run / METRICS).is_file() else ():
        records.add_metric(line)

    is_shared = settings.evaluates_once or settings.unit == "round"
    for name in facts.metric_names(records, metrics.COPIES):
        steps_by_worker = {worker: set(steps) for worker, steps in records.measures[name].items() if worker in trainers}
        for worker, own_steps in steps_by_worker.items():
            steps = set().union(*steps_by_worker.values()) if is_shared else own_steps
            nearest = min((one for one in steps if one >= step), default=max(steps))
            if symptoms.shows_copies(_at_step(records, worker, nearest), name, worker):
                return True
    return False


def _at_step(records: Records, worker: int, step: int) -> Records:
    values = {name: by_worker.get(worker, {}) for name, by_worker in records.measures.items()}
    return Records(measures={name: {worker: {step: at[step]}} for name, at in values.items() if step in at})


def _aspect(settings: Experiment, home: Path, summary: DatasetSummary | None) -> float | None:
    """The proportions of a generator's samples, if its data was stretched. Raises DataError if they are lost."""
    if settings.data.fit != "stretch" or settings.data.aspect:
        return settings.data.aspect
    # Workers that infer them share one dataset, and a mixture's `home` may not exist.
    for found in (summary, *map(read_summary, home.parent.glob("w[0-9]*"))):
        if found is not None and found.aspect:
            return found.aspect
    raise DataError(
        f"{home / history.SUMMARY} has the proportions of the stretched images, but is missing or damaged; restore it, "
        "or add data.aspect to the run's experiment.yaml"
    )


def _scaled_by_site(settings: Experiment, own: DatasetSummary, others: Sequence[Path]) -> tuple[str, ...]:
    """The kinds of values for which another site, given by its folder, has or may have another range."""
    summaries = [read_summary(worker_dir) for worker_dir in others] if own.scales else []
    # Without declared data, workers compare their ranges when they meet, unless noise protects them.
    may_differ = not all(summaries) and (settings.data.is_declared or settings.mode.traits.has_noise)
    return tuple(
        kind
        for kind, scale in own.scales.items()
        if (may_differ and (kind in WIDE_KINDS or "window" in settings.data.per_site))
        or any(one.scales.get(kind, scale) != scale for one in summaries if one)
    )


def _unseen(settings: Experiment, run: Path, workers: Sequence[int], names: Sequence[str]) -> tuple[str, ...]:
    """The classes on which none of these workers has trained; empty unless the folder has the counts of all."""
    shards = read_object(run / SHARDS).get("counts")
    labels = set(range(len(names)))
    for worker in workers:
        if settings.splits_one_dataset:
            counts = shards[worker] if isinstance(shards, list) and worker < len(shards) else None
        else:
            counts = summary.train if (summary := read_summary(run / f"w{worker}")) else None
        if not isinstance(counts, list | tuple) or len(counts) != len(names):
            return ()
        labels = {label for label in labels if counts[label] == 0}

    for worker in workers if labels else ():
        # The weights have learnt from samples that were deleted before a resume.
        with contextlib.suppress(DataError):
            if record := history.load_for_worker(run / f"w{worker}"):
                labels -= {entry.label for entry in record.removed if not entry.is_test}
    return tuple(str(names[label]) for label in sorted(labels))


def _network_settings(settings: Experiment) -> dict[str, Any]:
    """The agreed settings that define the network and its inputs, as nested dicts."""
    blocks: dict[str, Any] = {"mode": {"name": "mixture" if settings.mode.mixes_generators else "local"}}
    for key, value in degan.settings.agreed(settings).items():
        *path, last = key.split(".")
        if key.startswith(_TRAINING_SETTINGS) or (path[:1] == ["data"] and last not in _INPUT_SETTINGS):
            continue
        block = blocks
        for name in path:
            block = block.setdefault(name, {})
        block[last] = value
    if isinstance(settings.data.split, Own):
        blocks["data"]["split"] = {"kind": "own"}
    return blocks
