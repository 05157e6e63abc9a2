"""Builds the learner of an experiment."""

from collections.abc import Callable, Sequence

import torch

from degan.data.base import Source
from degan.settings.schema.experiment import Experiment
from degan.training.device import device_memory
from degan.training.init import initial_weights
from degan.training.learner.gradient_learner import GradientLearner


def on_cpu(settings: Experiment, source: Source) -> GradientLearner:
    """Build the first worker's learner on the CPU, to inspect its sizes. Raises SettingsError: as `build`."""
    return of_source(settings, source, 0, torch.device("cpu"))


def of_source(
    settings: Experiment,
    source: Source,
    worker: int,
    device: torch.device,
    log: Callable[[str], None] = lambda line: None,
) -> GradientLearner:
    """As `build`, for the samples and the classes of this data."""
    return build(settings, source.sample_shape, len(source.classes), worker, device, log, source.class_names)


@device_memory.in_building
def build(
    settings: Experiment,
    sample_shape: tuple[int, ...],
    classes: int,
    worker: int,
    device: torch.device,
    log: Callable[[str], None] = lambda line: None,
    class_names: Sequence[str] = (),
) -> GradientLearner:
    """Build a GAN pair or a task's learner; the initial weights are the same on all workers.

    Args:
        sample_shape: (channels, height, width), (2,) for points, (users, films) for ratings.
        classes: number of classes of the data; an unconditional GAN ignores it.
        log: logs the weights of `init_from` and the use of loss scaling.
        class_names: used to match the weights of `init_from` to the classes.

    Raises:
        SettingsError: the networks do not fit the samples.
        UsageError: the weights of `init_from` are missing, or do not fit.
    """
    learner = untrained(settings, sample_shape, classes, worker, device)
    if learner.passes.is_scaled:
        log(
            "mixed precision: float16 with loss scaling; a step that overflows is skipped, as the first few usually are"
        )
    if settings.init_from:
        log(initial_weights.load(learner, settings, worker, class_names))
    return learner


def untrained(
    settings: Experiment, sample_shape: tuple[int, ...], classes: int, worker: int, device: torch.device
) -> GradientLearner:
    """As `build`, without the weights of `init_from`."""
    if settings.is_paired:
        from degan.training.gan.paired import PairedLearner

        return PairedLearner(settings, sample_shape, classes, worker, device)
    if settings.classifier is not None:
        from degan.training.tasks.task_learner import TaskLearner

        return TaskLearner(settings, sample_shape, classes, device)
    if settings.has_two_stages:
        from degan.training.gan.two_stages import TwoStagePair

        return TwoStagePair(settings, sample_shape, worker, device, classes)
    from degan.training.gan.gan_pair import GanPair

    return GanPair(settings, sample_shape, worker, device, classes)
