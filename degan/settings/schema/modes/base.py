"""The settings that several modes share, and their checks against the rest of an experiment."""

from typing import TYPE_CHECKING, Literal, NamedTuple

from degan.errors import SettingsError
from degan.settings.schema.base import Natural, Settings

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment

FloatCodec = Literal["raw", "float16", "bfloat16"]
Codec = Literal[FloatCodec, "int8"]

Updates = Literal["simultaneous", "alternating"]
"""`simultaneous`: both gradients are taken at the same parameters. `alternating`: the discriminator's step comes first,
and the generator's gradient is taken against the updated discriminator."""
Robust = Literal["mean", "clipped_mean", "median", "trimmed_mean", "centered_clip"]
"""Aggregation of the answers: `mean`, or a robust one. See [Byzantine workers](reliability.md#byzantine-workers)."""
Byzantine = Natural
"""`trimmed_mean` drops this many of the largest and of the smallest values of each coordinate."""


class Traits(NamedTuple):
    """What a mode does. An algorithm has the traits of the mode that it derives from.

    Attributes:
        trains_alone: the workers exchange no weights.
        has_rounds: a cohort answers in each round, and a step of the run is a round.
        all_reduces: the workers average by all-reduce; rounds then have no leader.
        averages: the workers share one model during training, exactly or approximately.
        gossips: a worker averages with its neighbours on a graph only.
        has_noise: noise is added to all weights that leave a worker.
        exchanges_gradients: the workers apply each other's gradients, and never see each other's weights.
        exchanges_at_end: the workers train alone, and exchange vectors once, after the last step.
        distils: the result is a student of the workers' models.
        evolves: each worker evolves a population of GANs, and the result is a mixture of generators.
        keeps_discriminators: each worker has its own discriminator for the shared generator.
        streams: a step is a pass of local steps, after which one part is sent; workers count by their work.
    """

    trains_alone: bool = False
    has_rounds: bool = False
    averages: bool = False
    gossips: bool = False
    has_noise: bool = False
    exchanges_gradients: bool = False
    exchanges_at_end: bool = False
    distils: bool = False
    evolves: bool = False
    keeps_discriminators: bool = False
    all_reduces: bool = False
    streams: bool = False

    @property
    def uses_peer_discriminators(self) -> bool:
        """Whether a generator learns only from discriminators, those of other workers included, a batch per step."""
        return self.keeps_discriminators or self.evolves


class ModeSettings(Settings, frozen=True, tag_field="name"):
    """Base of the settings of every mode and algorithm. Each is named after the class that trains with it.

    A custom algorithm cannot have a setting with the name of an attribute, so new capabilities belong in `Traits`.

    Attributes:
        is_own: whether that class is in user code.
        keep_local: that class's default of the experiment's setting.
        mixes_generators: as that class declares.
    """

    is_own = False
    keep_local = tuple[str, ...]()
    mixes_generators = False

    @property
    def traits(self) -> Traits:
        raise NotImplementedError

    @property
    def algorithm(self) -> str:
        """The name of the class that trains with these settings."""
        return type(self).__name__


def check_updates(updates: Updates, experiment: Experiment) -> None:
    """Refuse alternating updates if the learner has only one network.

    Raises:
        SettingsError: names the key.
    """
    if updates == "alternating" and not experiment.has_discriminator:
        raise SettingsError("mode.updates: alternating needs a GAN's two networks, but this is a classifier; remove it")


def check_trim(reduce: str, byzantine: Natural, workers: int) -> None:
    """Refuse to trim away half of the workers, or more.

    Raises:
        SettingsError: names the key.
    """
    if reduce == "trimmed_mean" and 2 * byzantine >= workers:
        raise SettingsError(
            f"mode.byzantine: must be less than half of the {workers} workers, but is {byzantine}; lower "
            "mode.byzantine, or use more workers"
        )
