"""The vectors of a bundle: the teacher's weights and, optionally, the weights of its worker's small GAN."""

import msgspec

from degan.features.one_shot.teachers import NETWORK, generator_settings
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.training.gan.gan_pair import GanPair
from degan.training.learner.protocol import Learner
from degan.training.optim.names import AVERAGE, BUFFERS


def build_gan(settings: Experiment, learner: Learner, worker: int) -> GanPair | None:
    """Create a worker's small GAN; None if the mode does not use generators."""
    if not settings.mode_as(AtTheEnd).has_generators:
        return None
    gan_settings = msgspec.structs.replace(settings, classifier=None, model=generator_settings(settings), mode=Local())
    return GanPair(gan_settings, learner.sample_shape, worker, learner.device)


def bundle_sizes(learner: Learner, pair: GanPair | None) -> tuple[dict[str, int], dict[str, int]]:
    """The vectors of a bundle with their sizes: the weights, and the running statistics."""
    weights = {NETWORK: learner.sizes[NETWORK]} | ({} if pair is None else {AVERAGE: pair.sizes[AVERAGE]})
    sizes = learner.sizes if pair is None else learner.sizes | pair.sizes
    return weights, {f"{name}.{BUFFERS}": sizes[f"{name}.{BUFFERS}"] for name in weights}
