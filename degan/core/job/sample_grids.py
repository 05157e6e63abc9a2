"""A worker's generated and real samples as images, in the same layout."""

from collections.abc import Callable, Sequence

import numpy as np
import torch

from degan.data.base import Source
from degan.data.proportions import generated_shape, resized_to
from degan.metrics.copies import CopyCheck, crossed_out
from degan.metrics.evaluators import conditional_generator
from degan.settings.schema.experiment import Experiment
from degan.storage.artifacts.class_grid import class_grid
from degan.storage.artifacts.image_grids import grid, is_drawable
from degan.training.learner.protocol import SteppedLearner
from degan.utils.seeds import spawn_seed

# A grid of samples is square.
GRID_COLUMNS = 8


def fakes(
    settings: Experiment, learner: SteppedLearner, classes: Sequence[str], check: CopyCheck | None, aspect: float | None
) -> np.ndarray | None:
    """Generated samples, with the near-copies crossed out; None if they are neither images nor points."""
    shape = generated_shape(learner.sample_shape, aspect)
    if (
        settings.conditional
        and _are_images(learner.sample_shape)
        and (generator := conditional_generator(learner)) is not None
    ):

        def take(label: int, count: int) -> torch.Tensor | None:
            random = torch.Generator().manual_seed(spawn_seed(settings.seed, "grid", label))
            if label not in generator.classes:
                return None
            return resized_to(crossed_out(generator.draw(count, random, label), check), shape)

        return class_grid(classes, shape, take, "no site holds this class")

    samples = learner.show(GRID_COLUMNS**2)
    if samples is None or not is_drawable(samples.shape[1:]):
        return None
    return in_proportion(crossed_out(samples, check), GRID_COLUMNS, aspect)


def reals(
    settings: Experiment, source: Source, sample: Callable[[int], torch.Tensor], aspect: float | None
) -> np.ndarray:
    """Training samples; `sample` is `degan.core.job.setup.Setup.sample_reals`."""
    if not (settings.conditional and _are_images(source.sample_shape)):
        return in_proportion(sample(GRID_COLUMNS**2), GRID_COLUMNS, aspect)
    shape = generated_shape(source.sample_shape, aspect)
    random = np.random.default_rng(spawn_seed(settings.seed, "reals"))

    def take(label: int, count: int) -> torch.Tensor | None:
        chosen = random.permutation(np.flatnonzero(source.labels == label))[:count]
        return resized_to(source.take(chosen), shape) if len(chosen) else None

    return class_grid(tuple(source.classes), shape, take, "none at this site")


def in_proportion(samples: torch.Tensor, columns: int, aspect: float | None) -> np.ndarray:
    """A grid of the networks' samples, in which stretched images have their own proportions again."""
    return grid(resized_to(samples, generated_shape(tuple(samples.shape[1:]), aspect)), columns)


def _are_images(shape: tuple[int, ...]) -> bool:
    """Only a conditional GAN of images has one labelled row per class."""
    return len(shape) == 3 and is_drawable(shape)
