"""Times a few batches and samples on this machine, for `degan.planning.inputs.Speed`."""

import functools
import math
import statistics
import time
from collections.abc import Callable, Hashable

import numpy as np
import torch

from degan.core.runtime.trial_steps import TrialSteps, typical
from degan.data.base import Batch, Source, batch_size_for
from degan.data.shard import Shard
from degan.errors import DeviceMemoryError
from degan.features.verdict.baseline import NUM_SEEDS
from degan.metrics import dinov2_metrics, feature_classifier, utility
from degan.metrics.dinov2 import FAST_INPUT_SIDE, Dinov2
from degan.metrics.utility_evaluator import MAX_SAMPLES, MIN_SAMPLES, SAMPLES_PER_CLASS
from degan.models.backbone import PretrainedNetwork
from degan.planning.inputs import Dataset, EvaluationCosts, StepCosts
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.metrics import LIKENESS_SAMPLES
from degan.training import build
from degan.training.device import device_memory
from degan.training.gan.gan_pair import GanPair
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.optim.preconditioner import eigenvectors, rotated_sides
from degan.training.optim.schedule import SECOND_STAGE
from peers.codecs.base import round_trip
from peers.codecs.registry import CODECS
from peers.doctor.link import Link

TIMED_CALLS, TIMED_IMAGES, TIMED_UTILITY_STEPS, TIMED_VALUES = 3, 16, 25, 1_000_000
# The steps and the samples of one timed call on an accelerator, which overlaps them.
TIMED_DEVICE_STEPS, TIMED_DEVICE_SAMPLES = 8, 64
LOOPBACK_S = 0.001
# On a CPU, a second call of this length is the last. The first alone is no measure: it may import a library.
ENOUGH_S = 1.0
# On an idle machine the calling thread computes for at least this share of the wall time.
IDLE_SHARE = 0.8


def local_link() -> Link:
    """Between the workers of one machine, the codec limits the rate."""
    values = np.random.default_rng(0).standard_normal(TIMED_VALUES, np.float32)
    return Link(LOOPBACK_S, TIMED_VALUES / median_time_s(lambda: round_trip(CODECS["int8"], values), 1))


def median_time_s(work: Callable[[], object], threads: int, is_on_gpu: bool = False) -> float:
    """The median time of a function, which must synchronise the device.

    On a CPU it is the calling thread's CPU time, to which other programs on a busy machine add nothing. They do
    stall several threads, which spin while they wait for each other; so one thread's time is then the upper bound.
    """
    clock = time.perf_counter if is_on_gpu else time.thread_time
    before = torch.get_num_threads()
    times_s: list[float] = []
    began_s = time.perf_counter()
    torch.set_num_threads(threads)
    try:
        while len(times_s) < TIMED_CALLS and (is_on_gpu or sum(times_s[1:]) < ENOUGH_S):
            started_s = clock()
            work()
            times_s.append(clock() - started_s)
    finally:
        torch.set_num_threads(before)
    # Some systems count CPU time in coarse ticks.
    time_s = max(statistics.median_low(times_s), 1e-4)
    was_busy = sum(times_s) < IDLE_SHARE * (time.perf_counter() - began_s)
    return min(time_s, median_time_s(work, 1)) if was_busy and threads > 1 else time_s


@functools.cache
def _eigenvectors_s(side: int, threads: int) -> float:
    """For one of SOAP's covariances."""
    gradients = torch.randn(side, side, generator=torch.Generator().manual_seed(0))
    covariance = gradients @ gradients.T
    return median_time_s(lambda: eigenvectors(covariance), threads)


def _refresh_s(learner: GradientLearner, threads: int) -> float:
    """For all of SOAP's covariances."""
    weights = [one for network in learner.trained_modules.values() for one in network.parameters() if one.requires_grad]
    return sum(_eigenvectors_s(side, threads) for one in weights for side in rotated_sides(one.shape))


class Stopwatch:
    """Measures each cost once. Its methods raise UsageError if the networks do not fit the data."""

    def __init__(self, train: Source, dataset: Dataset, device: torch.device):
        self._train = train
        self._dataset = dataset
        self._device = device
        self._steps: dict[Hashable, StepCosts] = {}
        self._metrics: dict[Hashable, float] = {}

    def _time(self, work: Callable[[], object], threads: int) -> float:
        return median_time_s(work, threads, self._device.type != "cpu")

    def backbone_s(self, size: int, threads: int) -> float:
        backbone = PretrainedNetwork(2, fine_tune=False).backbone.to(self._device)
        images = torch.rand(TIMED_IMAGES, 3, size, size, device=self._device)
        return self._time(lambda: backbone(images).cpu(), threads) / TIMED_IMAGES

    def step(self, settings: Experiment, threads: int) -> StepCosts:
        key = (
            settings.model,
            settings.classifier,
            settings.regularisation,
            settings.keep_local,
            settings.optimiser.algorithm,
            settings.optimiser.mixed_precision,
            settings.data.batch_size,
            threads,
        )
        if key not in self._steps:
            try:
                self._steps[key] = self._time_step(settings, threads)
            except DeviceMemoryError:
                self._steps[key] = StepCosts(math.inf, 0.0, 0.0, 0)
            device_memory.release()
        return self._steps[key]

    def _time_step(self, settings: Experiment, threads: int) -> StepCosts:
        source = self._train.resized(settings.image_size)
        refresh_every = settings.optimiser.refresh_every
        settings = typical(settings)
        learner = build.of_source(settings, source, 0, self._device)
        size = settings.data.batch_size
        shard = Shard(source, np.arange(size) % len(source), 0, 0, size)
        learner.adapt_to(shard)
        batch = shard.next_batch()

        batch_s = self._batch_s(learner, batch, threads)
        if settings.has_two_stages:
            learner.set_progress(SECOND_STAGE)
            batch_s = SECOND_STAGE * batch_s + (1 - SECOND_STAGE) * self._batch_s(learner, batch, threads)
        refresh_s = _refresh_s(learner, threads) if settings.optimiser.algorithm == "soap" else 0.0
        if self._device.type == "cpu":
            # An accelerator trains meanwhile. On a CPU, the thread takes its time from the training.
            batch_s += refresh_s / refresh_every

        sample_s = features_s = 0.0
        if isinstance(learner, GanPair):
            count = batch_size_for(TIMED_DEVICE_SAMPLES, source.sample_shape) if learner.masks else size
            latents = torch.zeros(count, learner.latent, device=self._device)
            with torch.no_grad():
                sample_s = self._time(lambda: learner.generator.module(latents).sum().cpu(), threads) / count
            if (frechet := learner.frechet) is not None:
                reals = learner.as_compared(batch.samples.to(self._device))
                features_s = self._time(lambda: frechet.sets_of(reals, torch.Generator())[0].cpu(), threads) / size
        random = np.random.default_rng(len(self._steps))
        read_s = median_time_s(lambda: source.take(random.integers(len(source), size=TIMED_IMAGES)), 1) / TIMED_IMAGES
        return StepCosts(batch_s, sample_s, read_s, learner.size, refresh_s, features_s)

    def _batch_s(self, learner: GradientLearner, batch: Batch, threads: int) -> float:
        """The time of a step as a worker takes it: on a GPU, the replay of its recording."""
        trial = TrialSteps(learner, batch)
        trial.warm_up()
        steps = TIMED_DEVICE_STEPS if learner.masks else 1
        return self._time(lambda: trial.take(steps), threads) / steps

    def evaluation(self, settings: Experiment, threads: int) -> EvaluationCosts:
        run, dataset, step = settings.run, self._dataset, self.step(settings, threads)
        source = self._train.resized(settings.image_size)
        samples = run.evaluate_samples or LIKENESS_SAMPLES
        each_s = samples * step.sample_s
        verdict_s = 0.0
        trained = feature_classifier.samples_to_train(source)
        # Beside an accelerator's training, a thread trains that classifier.
        first_s = trained * self._once(self._classifier_s, source, 1) if self._device.type == "cpu" else 0.0
        first_s += step.read_s * (min(trained, len(source)) + dataset.test + dataset.valid)

        if "utility" in run.metrics:
            training_s = self._once(self._utility_s, source, threads)
            drawing_s = min(max(SAMPLES_PER_CLASS * len(source.classes), MIN_SAMPLES), MAX_SAMPLES) * step.sample_s
            first_s += training_s
            each_s += training_s + drawing_s
            verdict_s = NUM_SEEDS * (2 * training_s + drawing_s) - training_s if run.has_verdict else 0.0
        if "dinov2" in run.metrics:
            batch_size = dinov2_metrics.batch_size_on(self._device, source.sample_shape, run.evaluate_batch_size)
            features_s = self._once(self._dinov2_s, source, threads, min(batch_size, samples))
            reals = min(len(source), samples + run.evaluate_reals)
            noisy = min(len(source) // 3, samples)
            valid = min(dataset.valid, dinov2_metrics.MAX_HELD_OUT_IMAGES, run.evaluate_reals)
            first_s += (features_s + step.read_s) * (reals + noisy + valid)
            each_s += features_s * samples
        return EvaluationCosts(first_s, each_s, verdict_s)

    def _once(
        self, measure: Callable[[torch.Tensor, int], float], source: Source, threads: int, count: int = TIMED_IMAGES
    ) -> float:
        key = measure, source.sample_shape, threads, count
        if key not in self._metrics:
            samples = source.take(np.arange(TIMED_IMAGES) % len(source))
            self._metrics[key] = measure(samples[torch.arange(count) % TIMED_IMAGES], threads)
        return self._metrics[key]

    def _classifier_s(self, samples: torch.Tensor, threads: int) -> float:
        """For one training sample of the metrics' classifier, which trains on the CPU in large batches."""
        network = feature_classifier.Classifier(tuple(samples.shape[1:]), len(self._train.classes))
        batch = torch.cat([feature_classifier.reduce(samples)] * 8)
        return median_time_s(lambda: network(batch).sum().backward(), threads) / len(batch)

    def _utility_s(self, samples: torch.Tensor, threads: int) -> float:
        """For one training of the utility's classifier."""
        labels, classes = np.zeros(len(samples), np.int64), len(self._train.classes)
        samples = feature_classifier.reduce(samples).to(self._device)

        def train() -> None:
            network = utility.train(samples, labels, classes, device=self._device, steps=TIMED_UTILITY_STEPS)
            utility.predict(network, samples[:1])

        return self._time(train, threads) * utility.STEPS / TIMED_UTILITY_STEPS

    def _dinov2_s(self, samples: torch.Tensor, threads: int) -> float:
        """For the features of one image in a batch of this size. The median leaves out the first call, a warm-up."""
        network = Dinov2(self._device, FAST_INPUT_SIDE)
        samples = samples.to(self._device)
        return self._time(lambda: network.features(samples), threads) / len(samples)
