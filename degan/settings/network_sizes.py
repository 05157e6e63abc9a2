"""The steps from which larger images or a wider generator pay, for a new plan and for the extension of a run."""

import math
from typing import NamedTuple

from degan.settings import recipes
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment, Kind
from degan.settings.schema.models import Dcgan, Projected

# The steps that one worker needs for an image size. Workers that share a generator need fewer, by about the square
# root of their number. Photos get 128 pixels only if the time also allows a width of 32: before that, samples of 64
# pixels are nearer to the large images even when they are merely enlarged.
MIN_STEPS: dict[Kind, dict[int, int]] = {"drawings": {64: 10_000}, "photos": {64: 1000, 128: 7500, 256: 30_000}}
# Images of 60 pixels may train at 64.
MAX_ENLARGEMENT = 1.1
# A wider generator learns more in a step, but its step takes longer. Each width needs the time in which one worker
# would take so many steps with the previous one, and must itself reach half of them. Workers need fewer, as above.
MIN_STEPS_FOR_WIDTH: dict[Kind, dict[int, int]] = {"drawings": {32: 125_000}, "photos": {32: 2500, 64: 60_000}}
# Width 32 and batches of 16 were measured at 64 pixels. Large images need so many times the steps.
LARGE_IMAGE_FACTOR = 3
# An extension must have so many times the steps, because a grown run's are slower, and it must start again.
GROWTH_MARGIN = 2


class Networks(NamedTuple):
    image_size: int
    width: int


def at_image_size(image_size: int, steps: int) -> int:
    """The steps that a choice needs at an image size, if it needs `steps` at 64 pixels."""
    if image_size in recipes.ONE_STAGE:
        return LARGE_IMAGE_FACTOR * steps
    return steps


def better_networks(settings: Experiment, batches: float, side: float) -> Networks | None:
    """The larger networks that a run would better grow to; None if there are none.

    Args:
        batches: those that each worker would train with the present networks.
        side: the shorter side of a typical image.
    """
    kind, model = settings.recipe, settings.model
    if kind is None or not isinstance(model, Dcgan | Projected) or kind_of(model) != recipes.MODELS[kind]:
        return None

    steps = batches / GROWTH_MARGIN
    if settings.mode.traits.averages:
        steps *= math.sqrt(settings.workers)
    sizes = [size for size, needed in MIN_STEPS[kind].items() if needed <= steps and size <= MAX_ENLARGEMENT * side]
    size = max([model.image_size, *sizes])
    widths = [width for width, needed in MIN_STEPS_FOR_WIDTH[kind].items() if at_image_size(size, needed) <= steps]
    better = Networks(size, max([model.width, *widths]))
    return None if better == (model.image_size, model.width) else better
