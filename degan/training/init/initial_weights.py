"""`init_from`: a new run starts with the weights of an earlier one, and with a new optimiser.

All workers take the shared tensors from one checkpoint, so they start identically. Local tensors come from the earlier
worker of the same number. A smaller generator grows to fit (`degan.training.init.growth`). Any other tensor whose shape
differs keeps its new random values.

Classes are matched by name: each keeps its weights whatever its earlier label was, and a new class starts with random
ones. Either run may have no classes. Weights that `model.class_gain` scales are converted to this run's gain, so that
the samples stay the same.

Later starts need the same weights: workers compare them, and the verdict trains from them. So each worker keeps a copy,
and from its first checkpoint on the earlier run may change or disappear.
"""

import hashlib
from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import nn

from degan import user_code
from degan.data.history import last_digest, run_of
from degan.data.names import few
from degan.errors import UsageError
from degan.models.conditional import ConditionalGenerator, unwrapped
from degan.settings.schema.data import RunData
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import class_gain, named_classes
from degan.storage.runs.initial_weights import copy_in, frozen_files, has_checkpoint, locate
from degan.storage.runs.snapshots import FOLDER as SNAPSHOTS
from degan.training.init import class_digest
from degan.training.init.class_weights import class_axes, earlier_labels, remap_classes
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.learner.keep_local import local_tensors
from degan.training.learner.protocol import State
from degan.training.optim.names import AVERAGE, GENERATOR
from degan.utils.spelling import short_list

_CLASS_SHIFTS = "places.weight"


def load(learner: GradientLearner, settings: Experiment, worker: int, class_names: Sequence[str] = ()) -> str:
    """Load `settings.init_from` into a new learner; returns a log message.

    Args:
        class_names: the data's class names, in label order; empty if they are unknown.

    Raises:
        UsageError: there are no weights, most of a network's weights do not fit, or its classes cannot be matched.
    """
    files = _files(settings, worker)
    if files is None:
        return f"initial weights: {settings.init_from} is gone; the run continues from its checkpoint"
    file, worker_file = files
    networks = learner.trained_modules
    first = next(iter(networks))
    saved, class_note = _read_matching_classes(learner, settings, file, class_names)
    if worker_file != file and settings.keep_local:
        local = local_tensors(settings.keep_local, networks)
        names = {f"{network}.{name}" for network, names in local.items() for name in names}
        worker_tensors, _ = _read_matching_classes(learner, settings, worker_file, class_names)
        saved |= {name: tensor for name, tensor in worker_tensors.items() if name in names}

    new_networks: list[str] = []
    new_tensors: list[str] = []
    for network, module in learner.modules.items():
        prefix = network if network != AVERAGE or any(name.startswith(f"{AVERAGE}.") for name in saved) else first
        loaded = {name: saved.get(f"{prefix}.{name}") for name in module.state_dict()}
        if isinstance(module, ConditionalGenerator) and module.encoding is None and loaded[_CLASS_SHIFTS] is None:
            # The earlier generator had no classes, so each class begins with its images.
            loaded[_CLASS_SHIFTS] = torch.zeros_like(module.places.weight)
        compatible = {
            name: tensor
            for name, wanted in module.state_dict().items()
            if (tensor := loaded[name]) is not None and tensor.shape == wanted.shape
        }
        # A checkpoint holds no frozen parameters.
        wanted = [name for name, one in module.named_parameters() if one.requires_grad or loaded.get(name) is not None]
        unfit = [name for name in wanted if name not in compatible]
        if network == first and 2 * len(unfit) > len(wanted):
            raise UsageError(
                f"init_from: {file} holds different networks: {len(unfit)} of the {len(wanted)} parameters of the "
                f"{network} are missing or have another shape ({unfit[0]}); use that run's model, with its width and "
                "image size, or grow a GAN by degan new --from"
            )
        module.load_state_dict(compatible, strict=False)
        if unfit and all(tensor is None for tensor in loaded.values()):
            new_networks.append(network)
        elif network != AVERAGE:
            new_tensors += [f"{network}.{name}" for name in unfit]

    notes = [f"; the file has no {network}, so it starts untrained" for network in new_networks]
    if new_tensors:
        notes.append(
            "; these do not fit, as is normal after a model has grown or changed, and are reinitialised: "
            f"{short_list(new_tensors, 4)}"
        )
    return f"initial weights: {file}{class_note}{''.join(notes)}"


def needs_copy(settings: Experiment, worker: int, home: Path) -> bool:
    """Whether a new learner has weights of `init_from` that its worker's folder lacks. Raises as `load`."""
    return bool(settings.init_from) and copy_in(home) is None and _files(settings, worker) is not None


def why_missing(settings: Experiment, worker: int) -> str:
    """Why a worker finds no weights of `init_from` on its machine; "" if it does, or needs none."""
    if settings.init_from:
        try:
            _files(settings, worker)
        except UsageError as error:
            return str(error)
    return ""


def _files(settings: Experiment, worker: int) -> tuple[Path, Path] | None:
    """The files with the shared and with the worker's local tensors; None if they are gone, and not needed.

    Raises:
        UsageError: there are no weights.
    """
    assert settings.init_from is not None
    trains_alone = settings.mode.traits.trains_alone
    is_resumed = False
    if isinstance(settings.data, RunData) and settings.data.history:
        run = run_of(Path(settings.data.history))
        homes = [run / f"w{worker}"]
        is_resumed = has_checkpoint(homes[0])
        if not trains_alone:
            homes += sorted(run.glob("w[0-9]*"))
        if copy := next(filter(None, map(copy_in, homes)), None):
            return copy, copy

    try:
        worker_file = locate(settings.init_from, worker)
    except UsageError:
        # A run of an earlier release has no copy.
        if is_resumed and not (settings.classifier and settings.run.has_verdict):
            return None
        raise
    return worker_file if trains_alone else locate(settings.init_from), worker_file


def _read_matching_classes(
    learner: GradientLearner, settings: Experiment, file: Path, names: Sequence[str]
) -> tuple[State, str]:
    """Read a file's tensors, matched to these class names; also returns a log clause. Raises UsageError."""
    first = next(iter(learner.trained_modules))
    saved = _read(file, first)
    for network, module in learner.modules.items():
        saved = _rewrapped(saved, module, f"{network}.")
    if file.parent.name == SNAPSHOTS and has_checkpoint(file.parent.parent):
        # The classes and their gain are those of the worker's checkpoints.
        file = locate(file.parent.parent)
    saved = _with_own_gain(saved, learner, file)
    for network in learner.modules.keys() & {GENERATOR, AVERAGE}:
        from degan.training.init import growth

        saved = growth.grown(saved, learner.modules[network], f"{network}.")

    old_names = named_classes.from_weights(file) or class_digest.recover(class_digest.from_weights(file), names)
    if not names or not (settings.classifier or settings.conditional) or tuple(names) == old_names:
        return saved, ""

    labels = earlier_labels(old_names, names)
    current = {
        f"{network}.{name}": tensor
        for network, module in learner.modules.items()
        for name, tensor in module.state_dict().items()
    }
    is_unnamed = labels.count(None) == len(labels) and (_are_numbers(old_names) or _are_numbers(names))
    if is_unnamed or (axes := class_axes(learner, settings)) is None:
        _check_by_position(settings, saved, current, old_names, names, labels)
        return saved, ""

    axes |= {AVERAGE + key.removeprefix(first): one for key, one in axes.items() if key.startswith(f"{first}.")}
    for key in axes.keys() & saved.keys() & current.keys():
        if (tensor := remap_classes(saved.pop(key), current[key], axes[key], labels, len(old_names))) is not None:
            saved[key] = tensor
    new = [name for name, label in zip(names, labels, strict=True) if label is None]
    return saved, "; classes are matched by name" + (f", and these start untrained: {few(new)}" if new else "")


def _rewrapped(saved: State, module: nn.Module, prefix: str) -> State:
    """The tensors under this network's names, if only one of the two runs wraps it for classes."""
    inner = unwrapped(module).state_dict().keys()
    plain, wrapped = prefix, f"{prefix}network."
    wanted, other = (plain, wrapped) if unwrapped(module) is module else (wrapped, plain)
    if any(wanted + name in saved for name in inner) or not any(other + name in saved for name in inner):
        return saved
    ours = {name: tensor for name, tensor in saved.items() if name.startswith(other)}
    others = {name: tensor for name, tensor in saved.items() if not name.startswith(prefix)}
    return others | {wanted + name.removeprefix(other): tensor for name, tensor in ours.items()}


def _with_own_gain(saved: State, learner: GradientLearner, file: Path) -> State:
    from degan.models.projected import Norm

    gains = {
        f"{network}.{name}.of_classes": layer.class_gain
        for network, module in learner.modules.items()
        for name, layer in module.named_modules()
        if isinstance(layer, Norm)
    }
    if not (names := gains.keys() & saved.keys()):
        return saved
    if (earlier := class_gain.from_weights(file)) is None:
        user_code.warn(
            f"init_from: {file} does not state its model.class_gain, so this run's is assumed; "
            "if that run had another, name its run folder or an export"
        )
        return saved
    return saved | {name: saved[name] * (earlier / gains[name]) for name in names}


def _are_numbers(names: Sequence[str]) -> bool:
    """Whether the names are just the labels."""
    return all(name == str(label) for label, name in enumerate(names))


def _check_by_position(
    settings: Experiment,
    saved: State,
    current: State,
    old_names: Sequence[str],
    names: Sequence[str],
    labels: Sequence[int | None],
) -> None:
    """Warn if classes matched by position inherit other classes' weights. Raises UsageError: a label has changed."""
    has_new_head = any(key in saved and saved[key].shape != one.shape for key, one in current.items())
    was_unconditional = settings.conditional and any(key.startswith(GENERATOR) for key in current.keys() - saved.keys())
    if was_unconditional or (has_new_head and len(old_names) != len(names)):
        return
    if not old_names and not _are_numbers(names):
        user_code.warn(f"init_from: the weights do not name their classes; they are taken for {few(names)}, in order")

    pairs = [
        f"{name} from {old}"
        for index, (old, name, label) in enumerate(zip(old_names, names, labels, strict=False))
        if label != index
    ]
    has_moved = any(label not in (None, index) for index, label in enumerate(labels))
    # A resumed run takes its weights from its own checkpoint.
    if has_moved and last_digest(settings.data) is None:
        order = [*old_names, *(name for name, label in zip(names, labels, strict=True) if label is None)]
        raise UsageError(
            f"init_from: that run has the classes {few(old_names)}, and this one {few(names)}; degan cannot tell which "
            f"weights of your network belong to a class, so keep their order: data.classes: [{few(order)}]"
        )
    if pairs:
        user_code.warn(f"init_from: classes start with the weights of other classes ({few(pairs)})")


def digest(learner: GradientLearner) -> str:
    """A digest of the shared parameters, to verify that all workers start identically. It ignores rounding."""
    halves = torch.from_numpy(learner.parameters((0, learner.size))).to(torch.bfloat16).view(torch.int16)
    return hashlib.sha256(halves.numpy().tobytes()).hexdigest()[:16]


def _read(file: Path, first: str) -> State:
    """Read a file's tensors as NETWORK.TENSOR; an export or a snapshot is assigned to `first`. Raises UsageError."""
    try:
        tensors = load_file(file)
        for frozen in frozen_files(file):
            tensors = {f"{first}.{name}": tensor for name, tensor in load_file(frozen).items()} | tensors
    except (OSError, SafetensorError) as error:
        raise UsageError(
            f"init_from: {file} is not a readable .safetensors file ({error}); name a run folder"
        ) from None
    if not all(tensor.isfinite().all() for tensor in tensors.values() if tensor.is_floating_point()):
        raise UsageError(f"init_from: {file} has values that are not finite; name an earlier checkpoint of that run")
    has_networks = any(name.startswith(f"{first}.") for name in tensors)
    if has_networks:
        return tensors
    if first == GENERATOR and all(name.startswith(f"{AVERAGE}.") for name in tensors):
        return {first + name.removeprefix(AVERAGE): tensor for name, tensor in tensors.items()}
    return {f"{first}.{name}": tensor for name, tensor in tensors.items()}
