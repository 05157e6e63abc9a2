"""Evaluates generators: computes named metrics from their samples.

The metrics are listed in `degan.storage.runs.metrics`, and implemented in `degan.metrics.measures`. Every metric uses
the whole test set; only the utility's real-data baseline depends on a worker's shard. A metric's "floor" is its
baseline, computed on real training samples. The number of generated samples is part of a metric's name, because the
Frechet distance decreases with that number.
"""

import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch

from degan.data.base import Source, batch_size_for
from degan.data.data_set import Reader, load_part
from degan.data.shard import Shard
from degan.errors import DataError, WeightsError
from degan.metrics import copies, feature_classifier, frechet, measures
from degan.metrics.dinov2 import FAST_INPUT_SIDE, INPUT_SIDE, Dinov2
from degan.metrics.measures import Features, FeatureSets
from degan.metrics.metric import Metric
from degan.metrics.utility_evaluator import Conditional, UtilityEvaluator
from degan.models.conditional import RoundRobin
from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import metrics as table
from degan.storage.runs.metrics import MetricKind, Network
from degan.training.device import device_memory
from degan.training.device.transfers import to_device
from degan.utils.advancing import advance, counted

if TYPE_CHECKING:
    from degan.metrics.dinov2_metrics import Dinov2Metrics, Likeness

log = logging.getLogger(__name__)

# With fewer test samples per feature the distance is unreliable: their covariance is nearly singular, and even real
# samples are far from them. Real digits score 1 against 360 test digits, 2 against 128, 4 against 64 and 19 against 16;
# digits from half the classes score 22 against 360.
MIN_SAMPLES_PER_FEATURE = 2
# The default number of generated samples to evaluate, and with an entry of `run.metrics`; the first entry counts.
DEFAULT_SAMPLES, SAMPLES_WITH = 5000, {"fd_dinov2": 500, "dinov2": table.LIKENESS_SAMPLES}
_BATCH_SIZE = 250
_FLOOR_SEED = 1009

Sampler = Callable[[int], torch.Tensor]


class RealFeatures(NamedTuple):
    """One network's features of the whole test set, and of as many training samples as there are generated ones.

    `valid` holds the features of the validation set, if there is one.
    """

    reference: Features
    real: Features
    valid: Features | None


class Evaluator:
    """Evaluates generators of one experiment; values that do not depend on the model are computed once, lazily.

    Args:
        settings: the experiment's settings; `data`, `model.image_size`, `run.evaluate_samples` and `run.metrics` are
            read.
        inception: a weights file for the `fid{n}_inception` metrics (see `degan.metrics.inception`).
        train: the dataset's training set, if the caller has loaded it; otherwise loaded when needed.
        valid: the validation set, on which the primary metrics are also computed.

    Attributes:
        count: the number of generated samples per evaluation.
        utility: the utility evaluator, for conditional generators.
        nearest: the latest evaluation's samples that are nearest to training images, followed by these images.

    Raises:
        WeightsError: the weights file is missing or has a different architecture.
    """

    def __init__(
        self,
        read: Reader,
        settings: Experiment,
        inception: str | Path | None = None,
        *,
        device: str | torch.device = "cpu",
        train: Source | None = None,
        valid: Source | None = None,
    ) -> None:
        self._reader, self._settings = read, settings
        self._device = torch.device(device)
        sides = {"fd_dinov2": INPUT_SIDE, "dinov2": FAST_INPUT_SIDE}
        self._dinov2 = {
            name: Dinov2(self._device, side) for name, side in sides.items() if name in settings.run.metrics
        }
        self._dinov2_metrics: Dinov2Metrics | None = None
        self._likeness: Likeness | None = None
        default = next((count for name, count in SAMPLES_WITH.items() if name in self._dinov2), DEFAULT_SAMPLES)
        self.count = settings.run.evaluate_samples or default
        self._inception = None
        if inception is not None:
            # torchvision's models take a second and 90 MB, and most workers do not need them.
            from degan.metrics.inception import InceptionFeatures

            self._inception = InceptionFeatures(inception, self._device)
        self._networks = table.NETWORKS if inception is not None else table.NETWORKS[:1]
        if train is not None:
            self._check_images(train)
        self._train = train
        # A distance needs a covariance.
        self._valid = valid if valid is not None and len(valid) > 1 else None
        self.utility = UtilityEvaluator(read, settings, "" if train is None else train.data_digest, valid, self._device)
        self._floors: dict[str, Metric] = {}
        self.nearest: torch.Tensor | None = None
        self._background: feature_classifier.BackgroundTraining | None = None

    def prepare_in_background(self) -> None:
        """Let the CPU train the classifier while an accelerator trains the GAN; later calls do nothing."""
        # A custom dataset may share files and random generators with the training.
        is_possible = self._device.type != "cpu" and self._settings.data.name != "own"
        if is_possible and self._background is None and self._train is not None:
            self._background = feature_classifier.BackgroundTraining(self._train)

    def close(self) -> None:
        if self._background is not None:
            self._background.cancel()

    def _check_images(self, train: Source) -> None:
        if self._dinov2 and (not train.is_image or train.sample_shape[0] not in (1, 3)):
            name = next(iter(self._dinov2))
            raise DataError(f"run.metrics: {name} needs images, but found {train.sample_shape}; leave it out")

    @property
    def _compares_halves(self) -> bool:
        """Whether half of the training set stands in for the test set, and the other half gives the floor."""
        return self._settings.data.train_on_all and not self._settings.data.is_external

    @cached_property
    def _test(self) -> Source:
        data = self._settings.data
        test = load_part(self._reader, data, self._settings.image_size, "train" if data.is_one_part else "test")
        if self._compares_halves:
            test = test.subset(_shuffled(test)[len(test) // 2 :])
        if len(test) < 2:
            raise DataError(
                f"the metrics need two test samples, but {self._settings.data.name} has {len(test)}; add some"
            )
        return test

    @cached_property
    def sample_shape(self) -> tuple[int, ...]:
        """The shape of one sample of the dataset, (C, H, W) or (2,)."""
        return self._test.sample_shape

    @cached_property
    def classes(self) -> int:
        return len(self._test.classes)

    @device_memory.in_evaluation
    def evaluate(self, sample: Sampler) -> list[Metric]:
        """Compute all metrics on `run.evaluate_samples` samples, in the order of the metrics table for each network.

        Args:
            sample: called with a count k as often as needed, under `no_grad`; returns k new samples, float32
                `(k, *sample_shape)` in [-1, 1], on any device. k is at most 250, or the number of classes of a
                conditional generator. A `RoundRobin` lets `dinov2` match the classes of the real images.

        Raises:
            ValueError: the samples have the wrong shape.
            DataError: the dataset cannot be read, or has fewer than 2 test samples (at the first call).
            CacheError: the classifier's cache cannot be used (at the first call).
        """
        real_features = self._real_features
        generated, extraction_s = self._extract_sample_features(sample, self.count, self._networks)
        metrics = []
        for network in self._networks:
            for kind in table.asked(network, self._settings.run.metrics):
                name = f"{kind.family}{self.count}_{kind.source or network}"
                metrics.append(self._measure(name, kind, network, generated.get(network), extraction_s[network]))
                if kind.has_floor:
                    metrics.append(self._floor(name + table.FLOOR, kind, network))
        metrics.append(Metric(table.CLASSES, float(self.classes), 0.0))
        metrics += self._measure_dinov2(sample)
        metrics = [*self._measure_likeness(sample), *metrics]
        metrics += self._measure_copies(sample, is_finite=bool(generated))
        for network, reals in real_features.items():
            tests, features = reals.reference.values.shape
            if tests < MIN_SAMPLES_PER_FEATURE * features:
                metrics.append(Metric(table.TEST_SAMPLES + network, float(tests), 0.0))
        return metrics

    def evaluate_utility(self, generator: Conditional, shard: Shard | None, seed: int = 0) -> list[Metric]:
        """Run `UtilityEvaluator.measure` if `run.metrics` asks for it. The first metric carries the total time."""
        if "utility" not in self._settings.run.metrics:
            return []
        started_at = time.perf_counter()
        first, *others = self.utility.measure(generator, shard, seed)
        return [replace(first, seconds=time.perf_counter() - started_at), *others]

    def _measure(
        self, name: str, kind: MetricKind, network: Network, samples: Features | None, extraction_s: float
    ) -> Metric:
        """Compute one metric; NaN if `samples` is None. `extraction_s` is the time spent on extracting the features."""
        started_at = time.perf_counter()
        reals = self._real_features[network]
        function: Callable[[FeatureSets], float] = getattr(measures, kind.family)

        def against(reference: Features) -> float:
            return math.nan if samples is None else float(function(FeatureSets(samples, reference, self.classes)))

        value = against(reals.reference)
        valid = against(reals.valid) if kind.is_principal and reals.valid is not None else None
        sha256 = self._inception.sha256 if self._inception is not None and network == "inception" else None
        return Metric(name, value, extraction_s + time.perf_counter() - started_at, sha256, valid=valid)

    def _floor(self, name: str, kind: MetricKind, network: Network) -> Metric:
        if name not in self._floors:
            self._floors[name] = self._measure(name, kind, network, self._real_features[network].real, 0.0)
        return self._floors[name]

    @cached_property
    def copy_check(self) -> copies.SourceCheck | None:
        """None unless the data are the user's images, or `run.metrics` has a DINOv2 distance, which rewards copies."""
        data = self._settings.data
        if data.is_external or not (self._dinov2 or data.name in SITE_DATASETS):
            return None
        train = self._training_set()
        return copies.SourceCheck(train, self._device) if train.is_image else None

    @torch.no_grad()
    def _measure_copies(self, sample: Sampler, is_finite: bool) -> list[Metric]:
        check = self.copy_check
        if check is None:
            return []
        started_at = time.perf_counter()
        total = min(self.count, copies.SAMPLES)
        count = check.count(sample, total)
        self.nearest = check.pairs(count)

        name = f"{table.COPIES.family}{total}_{table.COPIES_SOURCE}"
        values = {
            name: count.flagged.total() / total if is_finite else math.nan,
            name + table.FLOOR: check.held_out_flagged / max(1, check.held_out),
            table.SEARCHED + table.COPIES_SOURCE: check.searched,
            table.HELD_OUT + table.COPIES_SOURCE: float(check.held_out),
            table.EXACT_COPIES + table.COPIES_SOURCE: float(count.certain),
        }
        return _as_metrics(values, started_at, None)

    @torch.no_grad()
    def _measure_dinov2(self, sample: Sampler) -> list[Metric]:
        if self._dinov2_metrics is None:
            return []
        started_at = time.perf_counter()
        values = self._dinov2_metrics.measure(map(sample, self._batch_sizes(self.count)), self.count)
        return _as_metrics(values, started_at, self._dinov2_metrics.valid_distance)

    @torch.no_grad()
    def _measure_likeness(self, sample: Sampler) -> list[Metric]:
        if self._likeness is None:
            return []
        started_at = time.perf_counter()
        drawn = sample.classes if isinstance(sample, RoundRobin) else ()
        places = self._likeness.places(drawn)
        values = self._likeness.measure(map(sample, self._batch_sizes(int(places.max()) + 1, len(drawn))), places)
        return _as_metrics(values, started_at, self._likeness.valid_distance)

    def _batch_sizes(self, total: int, classes: int = 0) -> list[int]:
        """Return the batch sizes in which `total` samples of this many classes, by default all, are requested."""
        size = batch_size_for(_BATCH_SIZE, self.sample_shape)
        if self._settings.conditional:
            # Classes are round-robin, and restart in each batch.
            classes = classes or self.classes
            size = classes * max(1, size // classes)
        return [min(size, total - start) for start in range(0, total, size)]

    # --- Gaussians, for choosing mixture weights ------------------------------------------------

    def fit(self, sample: Sampler, count: int) -> frechet.Gaussian | None:
        """Fit a Gaussian to generated samples' features in the last feature network; None if a sample is not finite.

        Args:
            sample: as in `evaluate`; called for `count` samples in all.
        """
        generated, _ = self._extract_sample_features(sample, count, self._networks[-1:])
        return generated[self._networks[-1]].gaussian if generated else None

    @property
    def reference(self) -> frechet.Gaussian:
        """The Gaussian by which a mixture is chosen, fitted to the validation features, or else the test features."""
        reals = self._real_features[self._networks[-1]]
        return (reals.valid or reals.reference).gaussian

    # --- features -------------------------------------------------------------------------------

    def _training_set(self) -> Source:
        if self._train is None:
            self._train = load_part(self._reader, self._settings.data, self._settings.image_size, "train")
        return self._train

    @cached_property
    def _real_features(self) -> dict[Network, RealFeatures]:
        """The features of the test set and of the training samples, from each network."""
        data, test = self._settings.data, self._test
        if self._inception is not None and not test.is_image:
            raise WeightsError(f"Inception needs images, data.name={data.name} has points; leave the weights file out")
        train = self._training_set()
        self._check_images(train)
        train.check_unchanged(test.data_digest)
        # Cache these before the data is released.
        _ = self.classes, self.sample_shape, self.copy_check
        self._train = None
        del self._test
        classifier = feature_classifier.load_or_train(train) if self._background is None else self._background.result()
        self._classifier = classifier.to(self._device)
        if self._dinov2:
            self._prepare_dinov2(train, test)
        chosen = _shuffled(train)[: min(self.count, len(train) // 2) if self._compares_halves else self.count]
        valid = self._valid
        return {
            network: RealFeatures(
                self._extract_real_features(network, test, np.arange(len(test))),
                self._extract_real_features(network, train, chosen),
                None if valid is None else self._extract_real_features(network, valid, np.arange(len(valid))),
            )
            for network in self._networks
        }

    def _prepare_dinov2(self, train: Source, test: Source) -> None:
        from degan.metrics.dinov2_metrics import Dinov2Metrics, Likeness, batch_size_on

        batch_size = batch_size_on(self._device, train.sample_shape, self._settings.run.evaluate_batch_size)
        if network := self._dinov2.get("fd_dinov2"):
            self._dinov2_metrics = Dinov2Metrics(network, train, test, self._valid, batch_size)
        if network := self._dinov2.get("dinov2"):
            # The test set is then among the training images.
            held_out = None if self._settings.data.is_one_part else test
            self._likeness = Likeness(
                network,
                train,
                held_out,
                self._valid,
                self.count,
                self._settings.conditional,
                self._settings.run.evaluate_reals,
                batch_size,
            )

    @torch.no_grad()
    def _extract_real_features(self, network: Network, source: Source, indices: np.ndarray) -> Features:
        log.info("computing the features of %d real samples with the %s (once)", len(indices), network)
        size = batch_size_for(_BATCH_SIZE, source.sample_shape)
        starts = counted(range(0, len(indices), size), "real samples")
        return _concatenate([self._features(network, source.take(indices[start : start + size])) for start in starts])

    @torch.no_grad()
    def _extract_sample_features(
        self, sample: Sampler, total: int, networks: Sequence[Network]
    ) -> tuple[dict[Network, Features], dict[Network, float]]:
        """Return features by network ({} if a sample is not finite), and seconds by network, including sampling."""
        pieces: dict[Network, list[Features]] = {network: [] for network in networks}
        seconds = dict.fromkeys(networks, 0.0)
        _ = self._real_features  # This also loads the classifier.
        for count in counted(self._batch_sizes(total), "samples"):
            started_at = time.perf_counter()
            samples = sample(count)
            if tuple(samples.shape) != (count, *self.sample_shape):
                raise ValueError(f"expected samples {(count, *self.sample_shape)}, got {tuple(samples.shape)}")
            if not torch.isfinite(samples).all():
                log.warning("the generator produces samples that are not finite; its metrics are NaN")
                return {}, seconds
            sampling_s = time.perf_counter() - started_at
            for network in networks:
                started_at = time.perf_counter()
                pieces[network].append(self._features(network, samples))
                seconds[network] += sampling_s + time.perf_counter() - started_at
        return {network: _concatenate(pieces[network]) for network in networks}, seconds

    def _features(self, network: Network, samples: torch.Tensor) -> Features:
        size = self._settings.run.evaluate_batch_size or len(samples)
        return _concatenate([self._batch_features(network, batch) for batch in samples.split(size)])

    def _batch_features(self, network: Network, samples: torch.Tensor) -> Features:
        advance()
        samples = to_device(samples, self._device, torch.float32)
        if self._inception is not None and network == "inception":
            return Features(self._inception.features(samples).cpu().numpy(), np.empty(0, dtype=np.int64))
        values = self._classifier.features(samples)
        return Features(values.cpu().numpy(), self._classifier.head(values).argmax(dim=1).cpu().numpy())


def _as_metrics(values: dict[str, float], started_at: float, valid_distance: float | None) -> list[Metric]:
    """Return values that were computed together. The distance among them gets the validation value."""
    seconds = time.perf_counter() - started_at
    distance = table.primary_metric(values)
    return [
        Metric(name, value, seconds, valid=valid_distance if name == distance else None)
        for name, value in values.items()
    ]


def _shuffled(source: Source) -> np.ndarray:
    return np.random.default_rng(_FLOOR_SEED).permutation(len(source))


def _concatenate(pieces: list[Features]) -> Features:
    values = np.concatenate([piece.values for piece in pieces])
    return Features(values, np.concatenate([piece.labels for piece in pieces]))
