"""The utility of a written dataset: the classifier of `degan.metrics.utility`, trained on it and on the real images."""

from dataclasses import dataclass

import numpy as np
import torch

from degan.data.base import Batch
from degan.metrics import utility
from degan.trained.synthetic.reals import RealImages
from degan.training.device.random_generators import CPU


@dataclass(frozen=True)
class Utility:
    """Both classifiers' results on the held-out images of the dataset's classes.

    Attributes:
        labels: the labels of these images, int64 (n,).
        synthetic, real: whether the classifier trained on the samples, or on the real images, is right; bool (n,).
        samples, real_images: how many images each was trained on.
        patients: the patient of each held-out image, (n,).
    """

    labels: np.ndarray
    synthetic: np.ndarray
    real: np.ndarray
    samples: int
    real_images: int
    patients: np.ndarray


def measure(samples: Batch, reals: RealImages, classes: int, device: torch.device = CPU) -> Utility | None:
    """Train and test both classifiers; None unless there are two classes, and real images of the samples' classes."""
    held_out, training = (_filter_classes(part, samples.labels.unique()) for part in (reals.held_out, reals.training))
    if len(samples.labels.unique()) < 2 or not len(held_out.labels) or not len(training.labels):
        return None

    labels = held_out.labels.numpy()
    synthetic, real = (
        utility.predict(utility.train(*part, classes, device=device), held_out.samples) == labels
        for part in (samples, training)
    )
    patients = np.arange(len(reals.held_out.labels)) if reals.patients is None else reals.patients[1]
    patients = patients[np.isin(reals.held_out.labels.numpy(), labels)]
    return Utility(labels, synthetic, real, len(samples.labels), len(training.labels), patients)


def _filter_classes(batch: Batch, labels: torch.Tensor) -> Batch:
    mask = torch.isin(batch.labels, labels)
    return Batch(batch.samples[mask], batch.labels[mask])
