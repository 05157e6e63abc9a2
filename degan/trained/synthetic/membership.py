"""A membership inference test of a generator: are training images nearer to its samples than held-out images are?

Each real image is scored by its distance from the nearest sample, as in `degan.features.attack.copying`. Both groups
have the same number of images of each class, so a class that the generator draws well is not mistaken for members. The
samples are drawn for this test, and no copy is dropped from them: the result describes the generator.

The images of one patient are alike, so each patient is tested by one image, chosen at random.
"""

from dataclasses import dataclass

import numpy as np
import torch

from degan.features.attack.measures import Trial, membership
from degan.metrics.nearest import NearestIndex, small
from degan.trained.synthetic.drawing import StoredGenerator
from degan.trained.synthetic.reals import RealImages
from degan.utils.seeds import spawn_seed

# With fewer pairs of a training and a held-out image a bootstrap interval is too narrow.
MIN_PAIRS = 10
_MAX_PAIRS = 500
# Two samples per training image, within these bounds: a memorised image is detected only if a sample reproduces it.
_MIN_SAMPLES, _MAX_SAMPLES = 1000, 10_000


@dataclass(frozen=True)
class Membership:
    """The result of the test.

    Attributes:
        auroc: the chance that a training image is nearer to a sample than a held-out image; 0.5 is chance level.
        low, high: its 95% interval, by bootstrap over the patients.
        pairs: how many training patients were tested, and as many held-out ones.
    """

    auroc: float
    low: float
    high: float
    pairs: int
    samples: int

    @property
    def is_detected(self) -> bool:
        """Whether the samples reveal membership beyond chance."""
        return self.low > 0.5


def measure(sampler: StoredGenerator, reals: RealImages, seed: int) -> Membership | None:
    """Run the test; None if there are fewer than `MIN_PAIRS` pairs."""
    parts = reals.training.labels.numpy(), reals.held_out.labels.numpy()
    patients = reals.patients or [np.arange(len(labels)) for labels in parts]
    # The images are in random order.
    trained, held_out = (np.sort(np.unique(part_patients, return_index=True)[1]) for part_patients in patients)
    member_indices, other_indices = _pair_by_label(parts[0][trained], parts[1][held_out])
    members, others = trained[member_indices], held_out[other_indices]
    if len(members) < MIN_PAIRS:
        return None

    count = min(max(2 * len(reals.training.labels), _MIN_SAMPLES), _MAX_SAMPLES)
    batches = sampler.batches(count, spawn_seed(seed, "membership"), sampler.drawn)
    index = NearestIndex(torch.cat([small(batch.samples) for batch in batches]), sampler.device)

    images = torch.cat([reals.training.samples[members], reals.held_out.samples[others]])
    ids = np.arange(len(images))
    labels = np.tile(reals.training.labels.numpy()[members], 2)
    trial = Trial(0, -index.distances(images)[:, 0].numpy()[None], ids < len(members), labels, ids)

    auc = next(membership([trial], "copying", "", 0, np.random.default_rng(seed)))
    assert auc.value is not None and auc.low is not None and auc.high is not None, "the first finding is the AUC"
    return Membership(auc.value, auc.low, auc.high, len(members), count)


def _pair_by_label(training: np.ndarray, held_out: np.ndarray) -> tuple[list[int], list[int]]:
    """Pair up equal labels from two shuffled label arrays, and return the indices into each."""
    unpaired = {label: np.flatnonzero(training == label).tolist() for label in np.unique(held_out)}
    pairs = [(unpaired[label].pop(), index) for index, label in enumerate(held_out) if unpaired[label]][:_MAX_PAIRS]
    return [member for member, _ in pairs], [other for _, other in pairs]
