"""Keeps a site's images out of the generators that it sends.

    before training            a class of fewer than `MIN_PATIENTS` is left out, because a generator memorises it
    before a bundle is sent    the generator is checked for copies, and withheld if it makes them
    during joint training      `CopyWatch` repeats that check, and ends the site's training at the first finding

A site is a worker whose data the others lack. With differential privacy none of this applies: the guarantee covers
every patient, and a decision that depends on the images would void it.
"""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch

from degan.data.base import Source, sha256_of
from degan.data.history import run_of
from degan.data.names import few
from degan.errors import DataError, UsageError
from degan.metrics.copies import SAMPLES, SourceCheck
from degan.models.conditional import RoundRobin, cyclic_labels_per_batch, run_in_batches
from degan.models.evaluating import evaluating
from degan.outgoing.generators import MIN_PATIENTS, sends_generator, watches_generator
from degan.settings.schema.data import RunData
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.initial_weights import has_checkpoint
from degan.training.device.transfers import to_device
from degan.training.learner.protocol import SteppedLearner
from degan.training.optim.names import GENERATOR
from degan.utils.seeds import spawn_seed

# The first check of joint training is after this many epochs, and the next ones whenever they have grown by a factor.
FIRST_EPOCHS, EPOCHS_FACTOR = 20, 1.25
# A class needs this many samples to show that it is memorised.
_SAMPLES_PER_CLASS, _MAX_SAMPLES = 16, 2048
_BATCH_SIZE = 32
_FIX = "add images, set regularisation.augment, or train for fewer steps"


def without_small_classes(
    settings: Experiment, worker: int, source: Source, indices: np.ndarray
) -> tuple[np.ndarray, str]:
    """Return the samples on which a worker may train, and a line for its operator if any are left out.

    An unconditional generator has one class.

    Raises:
        DataError: no class is large enough.
    """
    if not sends_generator(settings):
        return indices, ""
    labels = source.labels[indices] if settings.conditional else np.zeros(len(indices), np.int64)
    small = [label for label in np.unique(labels) if not _has_enough_patients(source, indices[labels == label])]
    if not small:
        return indices, ""

    kept = indices[~np.isin(labels, small)]
    reason = f"fewer than {MIN_PATIENTS} patients (or different images), which a generator would pass on to the others"
    if len(kept):
        names = few([source.classes[label] for label in small])
        return kept, f"data: this site does not train on {names}, of which it has {reason}"
    if _is_resumed(settings, worker):
        # Its generator has seen them already, and is still checked for copies.
        return indices, ""
    which = "each class at this site" if settings.conditional else "this site"
    raise DataError(f"data.root: {which} has {reason}; add images, or take part as one of run.test_sites")


def _has_enough_patients(source: Source, indices: np.ndarray) -> bool:
    """Patients whose first images are equal count once, and so do the copies of a file."""
    if source.groups is not None:
        indices = indices[np.unique(source.groups[indices], return_index=True)[1]]
    distinct = set()
    for start in range(0, len(indices), MIN_PATIENTS):
        distinct |= {sha256_of([one.numpy()]) for one in source.take(indices[start : start + MIN_PATIENTS])}
        if len(distinct) >= MIN_PATIENTS:
            return True
    return False


def _is_resumed(settings: Experiment, worker: int) -> bool:
    if not isinstance(settings.data, RunData) or not settings.data.history:
        return False
    return has_checkpoint(run_of(Path(settings.data.history)) / f"w{worker}")


@torch.no_grad()
def find_copying(settings: Experiment, pair: SteppedLearner, check: SourceCheck, is_ema_only: bool = False) -> str:
    """Check a GAN's EMA and its generator; returns the evidence and a fix, or "". Training is not affected."""

    def evidence(sample: Callable[[int], torch.Tensor]) -> str:
        count = check.count(sample, min(max(SAMPLES, _SAMPLES_PER_CLASS * len(classes)), _MAX_SAMPLES))
        if not count.is_conclusive:
            return ""
        return f"{count.flagged.total()} of {count.checked.total()} samples copy this site's images; {_FIX}"

    def sample_generator(total: int) -> torch.Tensor:
        with evaluating(pair.modules[GENERATOR]) as generator:
            latents = to_device(torch.randn(total, latent, generator=random), pair.device)
            labels = to_device(cyclic_labels_per_batch(total, total, classes), pair.device) if classes else None
            return run_in_batches(generator, latents, labels, _BATCH_SIZE)

    by_class = pair.by_class()
    classes = [] if by_class is None else by_class.classes
    latent = pair.latent
    random = torch.Generator().manual_seed(spawn_seed(settings.seed, "copies"))
    with pair.preserving_rng(is_thread=True):
        found = pair.measure(evidence)
        if found or is_ema_only:
            return found
        return evidence(RoundRobin(sample_generator, classes))


class CopyWatch:
    """Checks a generator whose updates leave the site during training, at growing intervals."""

    def __init__(self) -> None:
        self._due_epochs = float(FIRST_EPOCHS)

    def after_step(
        self, settings: Experiment, pair: SteppedLearner, epochs: float, check: Callable[[], SourceCheck | None]
    ) -> None:
        """Raise UsageError if a check is due, and finds copies."""
        if epochs < self._due_epochs or not watches_generator(settings):
            return
        self._due_epochs = EPOCHS_FACTOR * epochs
        with pair.preserving_rng(is_thread=True):
            images = check()
        if images is not None and (evidence := find_copying(settings, pair, images)):
            raise UsageError(f"run.steps: this site stops after {epochs:,.0f} epochs, because {evidence}")
