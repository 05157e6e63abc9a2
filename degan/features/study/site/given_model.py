"""Loads the model for `run.evaluate_only`.

Unlike a warm start, it must match exactly: nothing is reinitialised or reordered.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file

import degan.settings
from degan import user_code
from degan.data import lineage
from degan.data.base import Source
from degan.data.dataset_summary import DatasetSummary
from degan.data.formats import Formats
from degan.data.names import few
from degan.datasets import dataset
from degan.errors import UsageError
from degan.settings.schema.experiment import Experiment
from degan.storage.artifacts import description, learner_state
from degan.storage.artifacts.checkpoints import MANIFEST, Checkpoint
from degan.storage.runs import named_classes
from degan.storage.runs.initial_weights import locate
from degan.storage.runs.lines import read_object
from degan.training import build
from degan.training.init import class_digest
from degan.training.learner.frozen import frozen_parameters
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.learner.protocol import Learner
from degan.training.optim.names import CLASSIFIER, DISCRIMINATOR, network_of

# The data settings that change a network's input.
PREPROCESSING = "data.size", "data.fit", "data.window", "data.plane"


def build_learner(
    settings: Experiment,
    source: Source,
    found: DatasetSummary,
    worker: int,
    device: torch.device,
    log: Callable[[str], None],
) -> GradientLearner:
    """Build a learner with the model to evaluate. Raises UsageError: as `load`."""
    learner = build.of_source(msgspec.structs.replace(settings, init_from=None), source, worker, device, log)
    log(f"the model to evaluate: {load(learner, settings, source, found)}")
    return learner


def load(learner: Learner, settings: Experiment, source: Source, found: DatasetSummary) -> Path:
    """Load `init_from` into the learner; returns its file. Raises UsageError: it does not fit the settings or data."""
    assert settings.init_from is not None
    file = locate(settings.init_from)
    try:
        tensors = load_file(file)
        with safe_open(file, "pt") as stored:
            metadata = stored.metadata() or {}
    except (OSError, SafetensorError) as error:
        raise UsageError(
            f"init_from: expected a .safetensors file, but {file} cannot be read as one ({error}); name a run folder, "
            "or export the model in that format"
        ) from None

    manifest = read_object(file.parent / MANIFEST)
    values = manifest.get("values", {})
    if description.KEY in metadata:
        described = description.from_metadata(metadata, file)
        _check_settings(settings, degan.settings.agreed(described.experiment()), described.sample_shape, source)
        _check_scales(settings, found, {kind: str(one) for kind, one in described.preprocessing.scales.items()})
        _warn_of_formats(settings, described.preprocessing.formats)
        if described.training.untrained:
            raise _incomplete_error(file)
    elif manifest:
        _check_settings(settings, manifest.get("agreed", {}), tuple(values.get("sample_shape", ())), source)
        _warn_of_formats(settings, description.formats_of_workers([file.parent.parent.parent]))
        if manifest.get("agreed", {}).get("keep_local") and "data" not in values:
            raise _incomplete_error(file)
    elif trained := _training_settings(settings):
        _check_settings(settings, trained, source.sample_shape, source)
    else:
        user_code.warn(
            f"init_from: {file.name} does not record its image size and preprocessing, so they are not checked; a file "
            "of degan export records them"
        )
    _check_classes(settings, file, source)

    network = learner.modules[CLASSIFIER]
    prefix = f"{CLASSIFIER}."
    if settings.is_paired and any(name.startswith(prefix) for name in tensors):
        tensors = {name: tensor for name, tensor in tensors.items() if network_of(name) != DISCRIMINATOR}
    if tensors.keys() <= network.state_dict().keys() or not all(name.startswith(prefix) for name in tensors):
        tensors = {prefix + name: tensor for name, tensor in tensors.items()}
    try:
        home = file.parent.parent.parent
        weights = learner_state.strip_prefix(
            prefix, Checkpoint(0, tensors, {}, values, {}, home=home).with_frozen(network)
        )
        # A checkpoint leaves out the frozen parameters.
        learner_state.load_tensors(network, frozen_parameters(network) | weights)
    except ValueError as error:
        raise UsageError(
            f"init_from: {file} does not fit this experiment's classifier ({str(error)[:300]}); use the classifier "
            "and the --code of the model's run"
        ) from None
    return file


def _training_settings(settings: Experiment) -> dict[str, Any]:
    """The agreed settings of the run that trained the model, if this site has its folder; else empty."""
    for run in lineage.runs_of_initial_weights(settings.data):
        for file in run.glob(f"w[0-9]*/checkpoints/[0-9]*/{MANIFEST}"):
            agreed: dict[str, Any] = read_object(file).get("agreed", {})
            if agreed and not agreed.get("run.evaluate_only"):
                return agreed
    return {}


def _check_settings(settings: Experiment, trained: dict[str, Any], shape: tuple[int, ...], source: Source) -> None:
    agreed = degan.settings.agreed(settings)
    for key in [*(key for key in agreed if key.startswith("classifier.") and key in trained), *PREPROCESSING]:
        if agreed.get(key) != trained.get(key):
            raise UsageError(
                f"{key}: the model of init_from was trained with {trained.get(key)}, but this experiment has "
                f"{agreed.get(key)}; use the model's value"
            )
    if shape != source.sample_shape:
        raise UsageError(
            f"init_from: the model takes samples of shape {shape}, but this site's have {source.sample_shape}; declare "
            "data.channels and data.size as in the model's run"
        )


def _check_scales(settings: Experiment, summary: DatasetSummary, trained: dict[str, str]) -> None:
    """Check the intensity scaling. With declared data, a site may have other kinds of values than the training."""
    for kind, scale in () if "window" in settings.data.per_site else summary.scales.items():
        if trained.get(kind, scale if settings.data.is_declared else None) != scale:
            raise UsageError(
                f"data.window: this site would scale its {kind} by {scale}, but the model was trained with "
                f"{trained.get(kind, 'no such images')}; declare data.window, or data.per_site: [window]"
            )


def _warn_of_formats(settings: Experiment, trained: Formats | None) -> None:
    """Name the kinds of values and the planes that are new to the model. A site reads its data as a training would."""
    record = dataset(settings.data).history if trained and settings.data.name == "folder" else None
    if trained is None or record is None or record.formats is None:
        return
    kinds, planes = (sorted(new) for new in trained.lacks(record.formats))
    if kinds and not settings.data.window:
        user_code.warn(
            f"init_from: this site scales its {few(kinds)} by its own rules, but the model has trained on "
            f"{few(trained.kinds)}; degan evaluate scales as the training did"
        )
    if planes:
        user_code.warn(
            f"init_from: this site has {few(planes)} slices, but the model has trained on {few(trained.planes)}"
        )


def _check_classes(settings: Experiment, file: Path, source: Source) -> None:
    names = named_classes.from_weights(file)
    if names and source.class_names and names != source.class_names:
        raise UsageError(
            f"data.classes: the model of init_from has the classes {few(names)}, but this site's data has "
            f"{few(source.class_names)}; declare the model's classes in its order, and map others by data.label_map"
        )
    if source.class_names and not names:
        digest = class_digest.from_weights(file)
        is_declared = bool(settings.data.classes)
        if warning := class_digest.check_unnamed(digest, source.class_names, is_declared, "data.classes"):
            user_code.warn(f"init_from: {warning}")


def _incomplete_error(file: Path) -> UsageError:
    return UsageError(
        f"init_from: {file} is incomplete, because the layers of keep_local stayed at the sites; name a site's model"
    )
