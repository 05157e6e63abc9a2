"""The feature network of the metrics: a small classifier, trained once on the dataset's training set.

Its penultimate layer gives the features of the Frechet distance, and its predictions the class frequencies. Inception
was trained on photographs, and its features mean little for 28 x 28 digits or points in a plane. The features of a
network that has learned this dataset do. Such a network needs no download, and is small enough for one CPU thread. Its
distances are comparable only with distances from the same classifier: runs on the same data, at the same image size.

Training is deterministic on one kind of machine: it uses a fixed seed and one CPU thread. The result is cached in
`$DEGAN_CACHE` (else `~/.cache/degan`) under a hash of all its inputs, and checked when a process reads it. One
process trains while the others wait.
"""

import hashlib
import json
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor, wait
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import safetensors
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn import functional as F

from degan.data.base import Source, batch_size_for
from degan.errors import CacheError, DataError
from degan.training.device.random_generators import seeded
from degan.utils.advancing import advance, counted, reported_to
from degan.utils.atomic import write_atomically
from degan.utils.cache import locked, save_tensors
from degan.utils.device_backend import without_capture_check
from degan.utils.paths import cache_folder

log = logging.getLogger(__name__)

VERSION = 1  # The version of the architecture and training below; increment it when either changes.
FEATURES = 64

_SEED = 977
_MAX_SIDE = 32
_BATCH_SIZE = 128
_TOTAL_SAMPLES = 160_000  # across all epochs, subject to the bounds in `_EPOCHS`
_EPOCHS = (2, 25)
_MAX_EPOCH_SAMPLES = 100_000
_MAX_CACHED_IMAGES = 20_000  # images of 3 x 32 x 32 in memory, 250 MB
_LEARNING_RATE = 4e-3
_LOCK_TIMEOUT_S = 1800.0
_LOG_INTERVAL_S = 10.0
_POLL_S = 1.0


class Classifier(nn.Module):
    """Three strided convolutions and a dense layer; for points, two dense layers.

    Args:
        sample_shape: `(C, H, W)` or `(values,)`; a side of more than 32 pixels is first averaged down to 32.
    """

    def __init__(self, sample_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.sample_shape = tuple(sample_shape)
        self.classes = classes
        if len(sample_shape) == 3:
            channels, *sides = _downsampled_shape(sample_shape)
            layers: list[nn.Module] = []
            for out_channels in (16, 32, 64):
                layers += [
                    nn.Conv2d(channels, out_channels, 3, stride=2, padding=1, bias=False),
                    nn.BatchNorm2d(out_channels),
                    nn.ReLU(),
                ]
                channels, sides = out_channels, [math.ceil(side / 2) for side in sides]
            layers += [nn.Flatten(), nn.Linear(channels * math.prod(sides), FEATURES, bias=False)]
            self.trunk = nn.Sequential(*layers, nn.BatchNorm1d(FEATURES), nn.ReLU())
        else:
            hidden = 64
            self.trunk = nn.Sequential(
                nn.Linear(sample_shape[0], hidden), nn.ReLU(), nn.Linear(hidden, FEATURES), nn.ReLU()
            )
        self.head = nn.Linear(FEATURES, classes)

    def features(self, samples: torch.Tensor) -> torch.Tensor:
        """Penultimate layer: float32 `(batch, *sample_shape)` in [-1, 1] to float32 `(batch, 64)`, >= 0."""
        features: torch.Tensor = self.trunk(reduce(samples))
        return features

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        """Class scores: float32 `(batch, *sample_shape)` to float32 `(batch, classes)`."""
        scores: torch.Tensor = self.head(self.features(samples))
        return scores


def _downsampled_shape(sample_shape: Sequence[int]) -> list[int]:
    """Return the shape of an image after `reduce`."""
    return [sample_shape[0], *(min(side, _MAX_SIDE) for side in sample_shape[1:])]


def reduce(samples: torch.Tensor) -> torch.Tensor:
    """Downsample images to at most 32 pixels a side by area averaging; other samples are unchanged."""
    sides = _downsampled_shape(samples.shape[1:])[1:]
    return samples if list(samples.shape[2:]) == sides else F.interpolate(samples, size=sides, mode="area")


def load_or_train(train: Source) -> Classifier:
    """Load this dataset's classifier from the cache, or train and cache it.

    Several processes may call this at once: one trains, the others wait and read. For a damaged cache
    file the classifier is trained again. The caller's random state, grad mode and thread count are neither used nor
    changed.

    Args:
        train: the dataset's whole training set.

    Returns:
        The classifier, on the CPU, in evaluation mode, its parameters frozen.

    Raises:
        CacheError: the cache folder cannot be written, or another process holds it for half an hour.
        DataError: a sample cannot be read.
    """
    with locked(_cache_path(train).with_suffix(".lock"), _LOCK_TIMEOUT_S, "training the classifier"):
        return _cached(train, lambda: train_classifier(train))


def _cached(train: Source, make: Callable[[], Classifier]) -> Classifier:
    path = _cache_path(train)
    classifier = _read(path, train)
    if classifier is None:
        classifier = make()
        try:
            write_atomically(path, lambda temporary: _write(temporary, classifier))
        except OSError as error:
            raise CacheError(f"cannot write {path} ({error}); set DEGAN_CACHE to a folder with free space") from None
    return classifier


class BackgroundTraining:
    """`load_or_train` on a thread, while an accelerator trains. The source must draw no random numbers.

    It takes no lock, which a forked loader worker would inherit.
    """

    def __init__(self, train: Source):
        with seeded(_SEED):
            initial = Classifier(train.sample_shape, len(train.classes))
        self._is_cancelled = False

        def work() -> Classifier:
            with reported_to(self._check_cancelled):
                return _cached(train, lambda: _fit(initial, train))

        # A new thread takes the process's number of threads when it first asks for it, and then keeps its own.
        threads = torch.get_num_threads()
        thread = ThreadPoolExecutor(1, "classifier", initializer=torch.get_num_threads)
        thread.submit(torch.set_num_threads, 1).result()
        torch.set_num_threads(threads)
        self._future = thread.submit(work)
        thread.shutdown(wait=False)

    def _check_cancelled(self) -> None:
        if self._is_cancelled:
            raise CancelledError

    def cancel(self) -> None:
        self._is_cancelled = True

    def result(self) -> Classifier:
        """Wait for the classifier. Raises as `load_or_train`, or TimeoutError."""
        deadline_s = time.monotonic() + _LOCK_TIMEOUT_S
        while not wait([self._future], _POLL_S).done and time.monotonic() < deadline_s:
            advance()
        return self._future.result(0)


def train_classifier(train: Source) -> Classifier:
    """Train a classifier on `train`, without the cache; see `load_or_train`.

    Raises:
        DataError: fewer than 2 samples.
    """
    with _isolated_torch_state():
        return _fit(Classifier(train.sample_shape, len(train.classes)), train)


def _fit(classifier: Classifier, train: Source) -> Classifier:
    if len(train) < 2:
        raise DataError(f"the metrics' classifier needs two training samples, but the data has {len(train)}; add some")
    log.info("training the classifier for the metrics on %d samples (once)", len(train))
    random = np.random.default_rng(_SEED)
    epochs, per_epoch = _training_length(train)
    take = _make_reader(train)
    batches = [batch for _ in range(epochs) for batch in _batches(random.permutation(len(train))[:per_epoch])]

    optimiser = without_capture_check(torch.optim.AdamW(classifier.parameters(), lr=_LEARNING_RATE, weight_decay=1e-2))
    logged_at = time.monotonic()
    for step, batch in enumerate(counted(batches, "classifier")):
        if time.monotonic() - logged_at >= _LOG_INTERVAL_S:
            logged_at = time.monotonic()
            log.info("training the classifier (%d of %d epochs)", step * epochs // len(batches) + 1, epochs)
        for group in optimiser.param_groups:
            group["lr"] = _LEARNING_RATE * _lr_multiplier(step / len(batches))
        loss = F.cross_entropy(classifier(take(batch)), torch.from_numpy(train.labels[batch]))
        optimiser.zero_grad(set_to_none=True)
        loss.backward()
        optimiser.step()
    return classifier.eval().requires_grad_(False)


def _training_length(train: Source) -> tuple[int, int]:
    """Return the number of epochs, and the number of samples per epoch."""
    per_epoch = min(len(train), _MAX_EPOCH_SAMPLES)
    return min(max(round(_TOTAL_SAMPLES / per_epoch), _EPOCHS[0]), _EPOCHS[1]), per_epoch


def samples_to_train(train: Source) -> int:
    """Return the number of samples that `load_or_train` would train on; 0 if the classifier is cached."""
    epochs, per_epoch = _training_length(train)
    return 0 if _cache_path(train).exists() else epochs * per_epoch


def _make_reader(train: Source) -> Callable[[np.ndarray], torch.Tensor]:
    """Return `train.take` followed by `reduce`. A small set of large images is read once and cached."""

    def take(indices: np.ndarray) -> torch.Tensor:
        size = batch_size_for(_BATCH_SIZE, train.sample_shape)
        return torch.cat([reduce(train.take(indices[start : start + size])) for start in range(0, len(indices), size)])

    if not train.is_image or max(train.sample_shape[1:]) <= _MAX_SIDE or len(train) > _MAX_CACHED_IMAGES:
        return take
    cached = take(np.arange(len(train)))
    return lambda indices: cached[torch.from_numpy(indices)]


def _batches(order: np.ndarray) -> list[np.ndarray]:
    """Split into equal batches; a last incomplete batch is dropped, unless it is the only one."""
    full_batches = len(order) // _BATCH_SIZE
    return np.split(order[: full_batches * _BATCH_SIZE], full_batches) if full_batches else [order]


def _lr_multiplier(progress: float) -> float:
    """Return the learning rate multiplier: linear warm-up over the first fifth, then linear decay to zero."""
    return progress / 0.2 if progress < 0.2 else (1 - progress) / 0.8


@contextmanager
def _isolated_torch_state() -> Iterator[None]:
    """Set a fixed seed, grad mode and a single thread; restore the caller's settings afterwards."""
    threads = torch.get_num_threads()
    with torch.inference_mode(False), torch.enable_grad(), seeded(_SEED):
        torch.set_num_threads(1)  # a different summation order gives different weights
        try:
            yield
        finally:
            torch.set_num_threads(threads)


# --- the cache ----------------------------------------------------------------------------------


def _cache_path(train: Source) -> Path:
    return cache_folder("classifiers") / f"{_cache_key(train)}.safetensors"


def _cache_key(train: Source) -> str:
    """Return a hash of everything that determines the weights."""
    return hashlib.sha256(f"{VERSION}:{FEATURES}:{train.digest()}".encode()).hexdigest()[:32]


def _checksum(tensors: dict[str, torch.Tensor]) -> str:
    digest = hashlib.sha256()
    for name in sorted(tensors):
        digest.update(json.dumps([name, list(tensors[name].shape)]).encode())
        digest.update(tensors[name].contiguous().numpy().tobytes())
    return digest.hexdigest()


def _write(path: Path, classifier: Classifier) -> None:
    tensors = {name: tensor.detach().contiguous() for name, tensor in classifier.state_dict().items()}
    save_tensors(path, tensors, metadata={"checksum": _checksum(tensors)})


def _read(path: Path, train: Source) -> Classifier | None:
    """Load the cached classifier; None if the file is missing or damaged."""
    if not path.is_file():
        return None
    try:
        with safetensors.safe_open(path, framework="pt") as file:
            expected = (file.metadata() or {}).get("checksum")
        tensors = load_file(path)
        if _checksum(tensors) != expected:
            raise ValueError("checksum differs")
        with torch.device("meta"):  # no random numbers, no work: the values come from the file
            classifier = Classifier(train.sample_shape, len(train.classes))
        classifier.load_state_dict(tensors, assign=True)
    except Exception as error:  # retraining replaces any damaged file
        log.warning("%s is damaged (%s); training the classifier again", path, " ".join(str(error).split()))
        return None
    return classifier.eval().requires_grad_(False)
