"""Rebuilds a network from a run's settings and stored tensors."""

import copy
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

import degan.settings
from degan import models
from degan.errors import UsageError
from degan.models import classifiers, spectral
from degan.models.class_mixture import ClassMixture, prepare_for_sampling
from degan.models.class_statistics import CALIBRATION_BUFFERS
from degan.models.conditional import call_with_labels
from degan.models.evaluating import device_of, to_cpu
from degan.settings import Experiment
from degan.settings.loading import FILE
from degan.storage.artifacts import model_file
from degan.storage.artifacts.checkpoints import Checkpoint
from degan.storage.artifacts.description import Description
from degan.storage.artifacts.learner_state import load_tensors, strip_prefix
from degan.training.device import device_memory
from degan.training.device.random_generators import seeded
from degan.training.device.transfers import to_device
from degan.training.learner.protocol import State
from degan.training.optim.names import CLASSIFIER
from degan.utils.seeds import spawn_seed

# In the folder of a one-shot worker: its student after the best epoch.
STUDENT = Path("student", "best.safetensors")


def load_settings(run: Path) -> Experiment:
    """The settings of a run folder. Raises UsageError if it is not a run folder."""
    if not (run / FILE).is_file():
        raise UsageError(f"{run} is not a run folder (it has no {FILE}); name one, such as runs/NAME")
    return degan.settings.load(run / FILE, is_start=False)


def rebuild(
    settings: Experiment,
    sample_shape: tuple[int, ...],
    classes: int,
    tensors: State | Checkpoint,
    is_mixture: bool = False,
    stream: str = "weights",
) -> torch.nn.Module:
    """Build a run's generator or classifier and load these tensors; it is returned in eval mode on the CPU.

    Args:
        tensors: a state dict or, for a classifier or custom task, a checkpoint.
        is_mixture: whether the tensors belong to a `ClassMixture` of such generators.
        stream: the name of the RNG stream with which the worker built the network.

    Raises:
        ValueError: the tensors belong to a different architecture.
    """
    # Use the worker's seed: a network may have random state that it does not save.
    with seeded(spawn_seed(settings.seed, stream)):
        if settings.classifier is None:
            network, _ = models.pair_of(settings, sample_shape, classes)
        else:
            network = classifiers.build(settings.classifier, sample_shape, classes, is_empty=True)
    if isinstance(tensors, Checkpoint):
        tensors = strip_prefix(f"{CLASSIFIER}.", tensors.with_frozen(network))
    if settings.keep_local and not is_mixture and network.state_dict().keys() - tensors.keys():
        raise ValueError(
            "it lacks tensors; if those of keep_local have stayed on their host, use the run folder there, or fetch "
            "them with degan collect RUN --real-images"
        )
    if settings.model is None:
        _load_fitted(network, tensors)
        return to_cpu(network).eval()
    latent = models.latent_of(network, settings.model.latent)
    if is_mixture:
        members = [copy.deepcopy(network) for _ in range(tensors["shares"].shape[-1])]
        network = ClassMixture(members, [1.0] * len(members), latent, classes if settings.conditional else 0)
        network.to(device_of(members[0]))
    _load_fitted(network, tensors)
    with seeded(spawn_seed(settings.seed, "weights")):
        return prepare_for_sampling(network, latent).cpu().eval()


def _load_fitted(network: torch.nn.Module, tensors: State) -> None:
    load_tensors(network, tensors)
    spectral.refit_loaded(network)


@device_memory.explain_oom("generating", "add --device cpu")
@torch.no_grad()
def run_generator(network: torch.nn.Module, latents: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
    """Run a generator on its device in one forward pass; the samples stay there."""
    device = device_of(network)
    return call_with_labels(network, to_device(latents, device), None if labels is None else to_device(labels, device))


def load_export(file: Path) -> tuple[Description, torch.nn.Module]:
    """Rebuild the network of an export other than ONNX, like `rebuild`. Raises UsageError if it cannot be built."""
    described, tensors = model_file.read(file)
    settings = described.experiment()
    stream = "student" if described.training.model == "student" else "weights"
    is_mixture = settings.model is not None and "shares" in tensors and bool(strip_prefix("members.0.", tensors))
    # An exported generator has been calibrated. Calibrating again allocates the buffers, which the file then fills.
    uncalibrated = {
        name: one for name, one in tensors.items() if settings.model is None or not name.endswith(CALIBRATION_BUFFERS)
    }
    try:
        network = rebuild(settings, described.sample_shape, described.classes, uncalibrated, is_mixture, stream)
        _load_fitted(network, tensors)
    except ValueError as error:
        raise UsageError(f"{file} does not fit its network: {str(error)[:300]}; use the --code of its run") from None
    return described, network


def load_student(settings: Experiment, home: Path, shape: tuple[int, ...], classes: int) -> torch.nn.Module | None:
    """Rebuild the student in a worker's folder; None if there is none. Raises UsageError if it is damaged."""
    path = home / STUDENT
    if not path.is_file():
        return None
    try:
        return rebuild(settings, shape, classes, strip_prefix("network.", load_file(path)), stream="student")
    except OSError, SafetensorError, ValueError:
        raise UsageError(f"{path} is not a student of this run; delete its folder, and run degan distill") from None
