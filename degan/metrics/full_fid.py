"""FID by the protocol of papers, StyleGAN's `fid50k_full`: 50,000 samples against the whole training set.

Both sides are rounded to bytes and pass `degan.metrics.inception`. Only the moments of the features are kept, so memory
does not grow with the number of images; those of the training set are cached on disk.

Source: Karras et al., "Training Generative Adversarial Networks with Limited Data", NeurIPS 2020.
"""

import contextlib
import math
import time
from collections.abc import Iterable

import numpy as np
import safetensors.numpy
import torch

from degan.data.base import Source, sha256_of
from degan.metrics import frechet
from degan.metrics.inception import InceptionFeatures
from degan.metrics.metric import Metric
from degan.storage.runs.metrics import FULL_FID
from degan.utils.atomic import write_atomically
from degan.utils.paths import cache_folder

SAMPLES = 50_000
BATCH_SIZE = 50


def measure(
    network: InceptionFeatures, samples: Iterable[torch.Tensor], train: Source, batch_size: int = BATCH_SIZE
) -> Metric:
    """Return the FID of two or more samples in batches; NaN if one is not finite. Raises CacheError, DataError."""
    started_at = time.perf_counter()
    reference = _reference(network, train, batch_size)
    generated = _fit(network, (part for batch in samples for part in batch.split(batch_size)))
    name = f"{FULL_FID.family}{generated.count}_{FULL_FID.source}"
    value = frechet.distance(generated, reference)
    details = {"training_images": len(train)}
    return Metric(name, value, time.perf_counter() - started_at, network.sha256, details)


def _fit(network: InceptionFeatures, batches: Iterable[torch.Tensor]) -> frechet.Gaussian:
    def features(images: torch.Tensor) -> np.ndarray:
        values: np.ndarray = network.features(images.nan_to_num()).cpu().numpy()
        return values if images.isfinite().all() else values * math.nan

    return frechet.fit_batches(map(features, batches))


def _reference(network: InceptionFeatures, train: Source, batch_size: int) -> frechet.Gaussian:
    batches = np.array_split(np.arange(len(train)), math.ceil(len(train) / batch_size))
    key = sha256_of([f"{network.sha256} {train.sample_shape}".encode()])
    for batch in batches:
        key = sha256_of([key.encode(), train.take(batch).numpy()])
    path = cache_folder("features") / f"inception-{key[:32]}.safetensors"

    with contextlib.suppress(FileNotFoundError, safetensors.SafetensorError):
        stored = safetensors.numpy.load(path.read_bytes())
        return frechet.Gaussian(stored["mean"], stored["covariance"], len(train))
    fitted = _fit(network, map(train.take, batches))
    with contextlib.suppress(OSError):
        write_atomically(path, safetensors.numpy.save({"mean": fitted.mean, "covariance": fitted.covariance}))
    return fitted
