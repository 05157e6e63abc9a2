"""A model's description: its classes, its inputs and their preprocessing, its outputs, and how it is built.

A checkpoint's description follows from the records of its run. An export carries it as JSON, so the file needs no run
folder. The description is shared with the file, so it has no path, address, run name or site name. About the data it
reveals only the classes, the value ranges, and the formats and planes of the images.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import torch
from torch import nn

import degan.settings
from degan import user_code
from degan.data import history, preprocessing
from degan.data.dataset_summary import DatasetSummary
from degan.data.formats import EIGHT_BITS, Formats
from degan.data.pixels import WIDE_KINDS
from degan.data.preprocessing import Preprocessing
from degan.errors import DataError, SettingsError, UsageError
from degan.features.privacy import run_units
from degan.features.privacy.privacy_record import RunUnit
from degan.features.study.records import sites
from degan.models.custom import trial_samples
from degan.models.endings import without_corrections
from degan.models.evaluating import on_original_device, preserve_state
from degan.settings import Experiment
from degan.settings.schema.data import Own
from degan.settings.schema.models import AnyOwn, MatrixFactorisation
from degan.settings.security import LEGACY_STUDY_PREFIX
from degan.storage.runs import model_names, named_classes
from degan.storage.runs.folder import DATA, SHARDS
from degan.storage.runs.lines import read_object
from degan.storage.runs.model_names import Name
from degan.training import class_digest
from degan.training.random_generators import seeded
from degan.training.task import has_classes

# The key in a file's metadata.
KEY = "degan"
FORMAT = 1
# The settings that affect neither the network nor its inputs; and the data settings that do.
_TRAINING_SETTINGS = ("name", "peers", "mode.", "bus.", "security.", "run.", "optimiser.", "script.", "keep_local")
_INPUT_SETTINGS = ("name", "classes", "channels", "size", "window", "plane", "batch_size")
# The number of trial samples from which a classifier's output type is inferred.
_TRIAL_SAMPLES = 5

Kind = Literal["classifier", "generator", "recommender", "model"]
# A classifier's output type. `sigmoids` is the sigmoid of each logit; `values` means that the type is unknown.
OutputType = Literal["logits", "probabilities", "sigmoids", "values"]
Dimension = Annotated[int, msgspec.Meta(ge=0, le=2**31)]


class Input(msgspec.Struct, frozen=True):
    """One input of an exported model.

    Attributes:
        shape: the shape of one sample, without the batch dimension.
        of_batch: its index among the tensors of a batch; None if the loss computes the input.
    """

    name: str
    dtype: str
    shape: tuple[Dimension, ...]
    of_batch: Annotated[int, msgspec.Meta(ge=0)] | None = 0


class TrainingOrigin(msgspec.Struct, frozen=True):
    """Where the weights come from.

    Attributes:
        model: the name by which the model was selected; None for the newest checkpoint.
        is_alone: whether the model was trained on this worker's data only.
        unseen: the classes of which no worker behind the model has training samples, as far as the run folder shows.
        untrained: the `keep_local` patterns in a study organiser's model, in which these tensors are untrained.
        unit: the unit of `privacy.epsilon`; unset without one, and in an export of an earlier release.
    """

    model: Name | None
    worker: int
    step: int
    algorithm: str
    workers: int
    is_alone: bool = False
    unseen: tuple[str, ...] = ()
    untrained: tuple[str, ...] = ()
    unit: RunUnit | msgspec.UnsetType = msgspec.UNSET

    def __str__(self) -> str:
        name = "lone" if self.model == "alone" else self.model
        return f"the {f'{name} ' if name else ''}model of worker {self.worker} after step {self.step:,}"


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """A model without its weights.

    Attributes:
        classes: the number of classes; 1 for a model without classes.
        class_names: in the order of the outputs; empty if the run does not record them.
        classes_digest: without `class_names`, the digest of the names, if a study's sites have reported it; else "".
        sample_shape: as in `degan.data.base.Source`.
        inputs: empty for a custom model whose call has not been traced.
        scaling: a description of how values are scaled; "" if the run does not record it.
        settings: the part of the experiment that builds the network.
    """

    format: int = FORMAT
    kind: Kind
    classes: Annotated[int, msgspec.Meta(ge=0, le=10**7)]
    class_names: tuple[str, ...]
    classes_digest: str = ""
    sample_shape: tuple[Dimension, ...]
    inputs: tuple[Input, ...] = ()
    outputs: OutputType = "values"
    preprocessing: Preprocessing
    scaling: str = ""
    training: TrainingOrigin
    settings: dict[str, Any]

    def __post_init__(self) -> None:
        if self.kind == "classifier" and self.class_names and len(self.class_names) != self.classes:
            raise ValueError(f"it has {len(self.class_names)} names for {self.classes} classes")

    def as_dict(self) -> dict[str, Any]:
        """Convert to plain values, as stored in an export's JSON."""
        return dict(json.loads(msgspec.json.encode(self)))

    def as_metadata(self) -> dict[str, str]:
        """A file's metadata: the full description, and separate entries for what most programs need."""
        metadata = named_classes.as_metadata(self.class_names)
        if self.classes_digest:
            metadata[class_digest.KEY] = self.classes_digest
        if self.sample_shape:
            metadata["sample_shape"] = json.dumps(self.sample_shape)
            metadata |= {"scaling": self.scaling} if self.scaling else {}
        return metadata | {KEY: json.dumps(self.as_dict())}

    def experiment(self) -> Experiment:
        """Settings for one worker that build the network. Raises SettingsError."""
        return degan.settings.build({"name": "model", **self.settings}, is_start=False)


def from_checkpoint(
    settings: Experiment,
    home: Path,
    training: TrainingOrigin,
    sample_shape: tuple[int, ...],
    classes: int,
    class_names: Sequence[str],
) -> Description:
    """Describe a model in the worker's folder `home`. A damaged record is ignored."""
    record = _history(home)
    summary = _summary(home)
    study = settings.security.study
    is_organiser = sites.read(home.parent) is not None
    is_current = is_organiser and study is not None and not study.startswith(LEGACY_STUDY_PREFIX)

    kind: Kind = "classifier" if has_classes(settings, sample_shape) else "model"
    if settings.classifier is None or isinstance(settings.classifier, MatrixFactorisation):
        kind = "generator" if settings.classifier is None else "recommender"
    # A checkpoint of one_shot holds a teacher.
    is_teacher = settings.mode.traits.distils and training.model in (None, "best") and not is_organiser
    is_alone = training.is_alone or is_teacher or model_names.trains_alone(settings)
    trainers = [training.worker] if is_alone else range(settings.workers)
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
    return Description(
        kind=kind,
        classes=classes,
        class_names=tuple(map(str, class_names)),
        classes_digest="" if class_names else class_digest.reported(home.parent),
        sample_shape=sample_shape,
        outputs="logits" if kind == "classifier" else "values",
        preprocessing=steps,
        scaling=summary.values if summary and not settings.has_epsilon else "",
        training=training,
        settings=_network_settings(settings),
    )


def _history(worker_dir: Path) -> history.History | None:
    try:
        return history.load_for_worker(worker_dir)
    except DataError:
        return None


def formats_of_workers(homes: Sequence[Path]) -> Formats | None:
    """The formats of the files that the workers with these folders have read; None if no folder shows them."""
    found = [preprocessing.recorded_formats(_history(home), _summary(home)) for home in homes]
    return Formats.union(found) if any(found) else None


def _summary(worker_dir: Path) -> DatasetSummary | None:
    try:
        return msgspec.convert(read_object(worker_dir / DATA), DatasetSummary)
    except msgspec.ValidationError:
        return None


def _scaled_by_site(settings: Experiment, own: DatasetSummary, others: Sequence[Path]) -> tuple[str, ...]:
    """The kinds of values for which another site, given by its folder, has or may have another range."""
    summaries = [_summary(worker_dir) for worker_dir in others] if own.scales else []
    # Without declared data, workers compare their ranges when they meet, unless noise protects them.
    may_differ = not all(summaries) and (settings.data.is_declared or settings.mode.traits.has_noise)
    return tuple(
        kind
        for kind, scale in own.scales.items()
        if (may_differ and kind in WIDE_KINDS) or any(one.scales.get(kind, scale) != scale for one in summaries if one)
    )


def _unseen(settings: Experiment, run: Path, workers: Sequence[int], names: Sequence[str]) -> tuple[str, ...]:
    """The classes on which none of these workers has trained; empty unless the folder has the counts of all."""
    shards = read_object(run / SHARDS).get("counts")
    labels = set(range(len(names)))
    for worker in workers:
        if settings.splits_one_dataset:
            counts = shards[worker] if isinstance(shards, list) and worker < len(shards) else None
        else:
            counts = summary.train if (summary := _summary(run / f"w{worker}")) else None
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
        if key.startswith(_TRAINING_SETTINGS) or path[:1] == ["data"] and last not in _INPUT_SETTINGS:
            continue
        block = blocks
        for name in path:
            block = block.setdefault(name, {})
        block[last] = value
    if isinstance(settings.data.split, Own):
        blocks["data"]["split"] = {"kind": "own"}
    return blocks


def from_metadata(metadata: Mapping[str, str], file: Path) -> Description:
    """The inverse of `Description.as_metadata`. Raises UsageError if the description is missing or damaged."""
    if KEY not in metadata:
        raise no_description_error(file)
    try:
        fields = msgspec.json.decode(metadata[KEY], type=dict[str, Any])
        if fields.get("format") != FORMAT:
            raise UsageError(f"{file} has a description of another version of degan; upgrade, or export it again")
        description = msgspec.convert(fields, Description)
        description.experiment()
        return _with_formats(description) if "formats" not in fields["preprocessing"] else description
    except (msgspec.MsgspecError, RecursionError, SettingsError) as error:
        raise UsageError(f"{file} has a damaged description ({error}); export it again") from None


def _with_formats(description: Description) -> Description:
    """Complete the description of an earlier release, which has only one worker's summary of the scaling."""
    steps, training = description.preprocessing, description.training
    formats = None if steps.origin == "dataset" else preprocessing.parse_formats(description.scaling)
    if formats and isinstance(description.experiment().data.split, Own) and training.workers > 1:
        formats = msgspec.structs.replace(formats, has_all_sites=training.is_alone)
    return msgspec.structs.replace(description, preprocessing=msgspec.structs.replace(steps, formats=formats))


def no_description_error(file: Path) -> UsageError:
    """The error for a file without a description."""
    return UsageError(
        f"{file} does not describe its model: it comes from a checkpoint, an earlier degan or another program; "
        "name the run folder, or a file that `python -m launch export` writes from it"
    )


# --- a classifier's outputs -------------------------------------------------------------------------


def to_probabilities(outputs: torch.Tensor, output_type: OutputType) -> torch.Tensor:
    """Convert outputs to probabilities, float64 (batch, classes); each row sums to 1."""
    outputs = outputs.double()
    if output_type == "probabilities":
        return outputs
    return (outputs.logit(torch.finfo(torch.float32).eps ** 2) if output_type == "sigmoids" else outputs).softmax(dim=1)


def with_output_type(description: Description, network: nn.Module, is_corrected: bool) -> Description:
    """Infer a custom classifier's output type from a forward pass, and return the updated description.

    Args:
        network: the network as trained, with the corrections of `degan.models.endings`.
        is_corrected: whether to describe the outputs with or without these corrections.
    """
    if description.kind != "classifier" or not isinstance(description.experiment().classifier, AnyOwn):
        return description

    def outputs_of(samples: torch.Tensor) -> torch.Tensor:
        with on_original_device(network) as device, torch.no_grad(), seeded(0, device), preserve_state(network):
            return torch.as_tensor(user_code.call("classifier", network, samples.to(device))).cpu()

    samples = trial_samples(network, _TRIAL_SAMPLES, description.sample_shape, torch.Generator().manual_seed(0))
    with contextlib.suppress(UsageError):
        if outputs_of(samples).isfinite().all():
            return msgspec.structs.replace(
                description, outputs=_infer_output_type(outputs_of, samples, network, is_corrected)
            )
    # The network may reject random inputs, so fall back to zeros, which it accepted when it was built.
    zeros = torch.zeros_like(samples[:2])
    return msgspec.structs.replace(description, outputs=_infer_output_type(outputs_of, zeros, network, is_corrected))


def _infer_output_type(
    outputs_of: Callable[[torch.Tensor], torch.Tensor], samples: torch.Tensor, network: nn.Module, is_corrected: bool
) -> OutputType:
    outputs = outputs_of(samples)
    is_normalised = bool((outputs >= 0).all() and ((outputs.sum(dim=1) - 1).abs() < 1e-4).all())
    output_type: OutputType = "probabilities" if is_normalised else "logits"
    if is_corrected:
        return output_type
    with without_corrections(network):
        uncorrected = outputs_of(samples)
    if uncorrected.equal(outputs):
        return output_type

    expected = to_probabilities(outputs, output_type)
    candidates: list[OutputType] = ["probabilities", "sigmoids", "logits"]
    errors = {one: float((to_probabilities(uncorrected, one) - expected).abs().max()) for one in candidates}
    best = min(errors, key=errors.__getitem__)
    # Sigmoids that have been rounded to 1 no longer determine their logits.
    return best if errors[best] < 1e-3 else "values"
