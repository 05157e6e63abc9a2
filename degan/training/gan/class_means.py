"""The mean colour of each class at a site, computed so that it can be shared.

    images -> each once -> the mean colour of each patient -> the mean of the patients -> plus noise

A mean of n patients in d dimensions separates its members from others by up to sqrt(d / n) standard deviations. With
three channels and 100 patients that is an AUROC below 0.55, even without the noise. A whole mean image would need
thousands of patients.

| a single image could be recovered from | countermeasure |
| --- | --- |
| the mean of one patient's slices, or of copies | a class needs `MIN_PATIENTS`, who all weigh the same |
| the difference of two messages or checkpoints | a mean covers the shard, not a batch, and is fixed for a run |
| a resume with more data | the checkpoint has the means, and only missing means are computed |
| two runs or sites whose data differs by an image | the noise, which in their difference is larger than that image |

The noise is seeded by the images themselves. So only their holder can compute it, a run is reproducible, and repeating
a run gives nothing to average. It is not calibrated for differential privacy.
"""

from collections import defaultdict
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F

from degan.data.base import batch_size_for, sha256_of
from degan.data.shard import Shard

# For up to `CHANNELS` channels, and in proportion for more. A class without a mean gets no shift.
MIN_PATIENTS, CHANNELS = 100, 3
# The standard deviation of the noise on the sum over the patients; a pixel is in [-1, 1].
NOISE_STD = 3.0
# The maximum number of images read per class, and the batch size for reading them.
MAX_IMAGES_PER_CLASS, READ_BATCH_SIZE = 512, 64
# Checkpoint keys.
IMAGES, IS_KNOWN = "class_means.images", "class_means.is_known"


class ClassMeans(NamedTuple):
    """The means of one site.

    Attributes:
        images: float32 (classes, channels, height, width), each of one colour; zeros for a class without a mean.
        is_known: whether each class has a mean, bool (classes,).
    """

    images: torch.Tensor
    is_known: torch.Tensor

    @classmethod
    def of(cls, shard: Shard, like: torch.Tensor) -> ClassMeans:
        """Compute the means of a shard, with the shape and on the device of `like`."""
        images, is_known = torch.zeros(like.shape), torch.zeros(len(like), dtype=torch.bool)
        labels, groups = shard.labels, shard.groups
        for label in np.unique(labels).tolist():
            indices = _subsample(np.flatnonzero(labels == label), groups)
            mean = _noised_mean(_read(shard, indices, (like.shape[2], like.shape[3])), groups[indices])
            if mean is not None:
                images[label] = mean
                is_known[label] = True
        return cls(images.to(like.device), is_known.to(like.device))

    def saved(self) -> dict[str, torch.Tensor]:
        """The tensors for a checkpoint, on the CPU."""
        return {IMAGES: self.images.cpu().clone(), IS_KNOWN: self.is_known.cpu().clone()}

    def after(self, saved: dict[str, torch.Tensor]) -> ClassMeans:
        """These means, overridden by a checkpoint's, which may have been sent already."""
        if IMAGES not in saved:
            return self
        images, is_known = (saved[name].to(self.images.device) for name in (IMAGES, IS_KNOWN))
        return ClassMeans(torch.where(is_known[:, None, None, None], images, self.images), is_known | self.is_known)


def _subsample(indices: np.ndarray, groups: np.ndarray) -> np.ndarray:
    """Choose at most `MAX_IMAGES_PER_CLASS` of these images, from as many patients as possible."""
    by_patient = np.argsort(groups[indices], kind="stable")
    indices = indices[by_patient]
    patients = np.split(indices, np.flatnonzero(np.diff(groups[indices])) + 1)
    patients = patients[:: -(-len(patients) // MAX_IMAGES_PER_CLASS)]
    per_patient = MAX_IMAGES_PER_CLASS // len(patients)
    # Sample the centres of equal intervals: the first slice of a volume is not typical of it.
    strides = [-(-len(group) // per_patient) for group in patients]
    return np.concatenate([group[stride // 2 :: stride] for group, stride in zip(patients, strides, strict=True)])


def _read(shard: Shard, indices: np.ndarray, size: tuple[int, int]) -> torch.Tensor:
    """Read these images of the shard at a lower resolution, (images, channels, *size)."""
    count = batch_size_for(READ_BATCH_SIZE, shard.source.sample_shape)
    pieces = np.split(indices, range(count, len(indices), count))
    return torch.cat([F.adaptive_avg_pool2d(shard.take(piece).samples.cpu(), size) for piece in pieces])


def _noised_mean(images: torch.Tensor, groups: np.ndarray) -> torch.Tensor | None:
    """The mean colour of these images' patients, (channels, 1, 1), with noise; None if there are too few."""
    # Rounded, so that another CPU computes the same digests; the offset avoids the ties of a mean of grey levels.
    levels = (images * 127.5 + 127.53).round().to(torch.int16).numpy()
    distinct = {sha256_of([level]): number for number, level in enumerate(levels)}
    patients: dict[int, list[str]] = defaultdict(list)
    for digest in sorted(distinct):
        patients[int(groups[distinct[digest]])].append(digest)
    if len(patients) < MIN_PATIENTS * max(1, images.shape[1] / CHANNELS):
        return None

    # Sorted by content, so that the mean depends on neither the order of the files nor the patients' numbers.
    patient_digests = sorted(patients.values())
    colours = images.mean(dim=(2, 3), keepdim=True)
    means = [colours[[distinct[digest] for digest in group]].mean(dim=0) for group in patient_digests]
    total = torch.stack(means).sum(dim=0)
    random = np.random.default_rng(int(sha256_of([repr(patient_digests).encode()]), 16))
    return (total + NOISE_STD * torch.from_numpy(random.standard_normal(total.shape, np.float32))) / len(patients)
