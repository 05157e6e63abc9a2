"""MD-GAN: one generator at the leader, a discriminator at each worker."""

from typing import TYPE_CHECKING, Literal

from degan.errors import SettingsError
from degan.settings.schema.base import AgreedIfSet, Positive, Weight
from degan.settings.schema.modes.base import Byzantine, Codec, ModeSettings, Robust, Traits, check_trim
from degan.settings.schema.modes.federated import Federated, Stragglers
from degan.settings.schema.modes.leader import Deadline, Leaders, Quorum, check_leaders

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment


# Rounds in which all answers have the same weight.
EQUAL_WEIGHTS = Federated(weighting="uniform")


class MultiDiscriminator(ModeSettings, frozen=True, tag="multi_discriminator"):
    """MD-GAN: one generator at the leader, a discriminator at each worker; a step of `run` is a generator update.

    `swap_every` is in epochs of the workers' mean shard, each counted as (samples / batch_size) rounds; 0 for never;
    without a value 1 where two workers can swap.
    """

    # The round settings of `Federated` are fixed here: all workers take one step, and have equal weight.
    fraction = 1.0
    cohort = None
    sampling = "uniform"
    share_histograms = False
    local_steps = 1
    weighting = EQUAL_WEIGHTS.weighting
    scheme = EQUAL_WEIGHTS.scheme
    sign = EQUAL_WEIGHTS.sign
    optimiser_state = "keep"
    stragglers = Stragglers()

    leaders: Leaders = None
    leader_trains: bool = True
    """Whether the leader also has a discriminator and a shard."""
    batches: Positive | Literal["log"] = 1
    """Generated batches of a round. `log` is floor(ln N) for N workers, and at least 1."""
    own_classes: AgreedIfSet[bool] = False
    """Each worker judges only generated samples of the classes that it holds, in its own proportions, and keeps its
    discriminator. `batches` is then the size of a pool from which all workers pick."""
    discriminator_steps: Positive = 1
    """Steps of each discriminator in a round."""
    swap_every: Weight | None = None
    """Epochs between two swaps of the discriminators. 0 means never. Without a value: 1, or 0 for one worker."""
    swap_optimiser: bool = True
    """Whether the optimiser state is sent with a discriminator."""
    state_every: Positive = 100
    """Rounds between two copies of the state from which the next leader can resume."""
    quorum: Quorum = 0.5
    deadline: Deadline = Deadline()
    codec: Codec = "float16"
    """Encoding of the generated samples."""
    feedback_codec: Codec = "float16"
    """Encoding of the feedback."""
    reduce: Robust = "mean"
    byzantine: Byzantine = 1

    @property
    def standby(self) -> int:
        """As in `Federated`: candidates for leader read the generator once in this many rounds."""
        return self.state_every

    @property
    def traits(self) -> Traits:
        return Traits(averages=True, has_rounds=True, keeps_discriminators=True)

    def check(self, experiment: Experiment) -> None:
        """Refuse settings that do not fit together.

        Raises:
            SettingsError: names the key.
        """
        if experiment.classifier is not None:
            raise SettingsError("mode.name: multi_discriminator trains a GAN; give model instead of classifier")
        check_trim(self.reduce, self.byzantine, experiment.workers)
        check_leaders(self.leaders, self.leader_trains, self.deadline, experiment.workers)
        if self.swap_every and experiment.workers == 1:
            raise SettingsError("mode.swap_every: one worker has nobody to swap its discriminator with; set it to 0")
        if self.own_classes and self.swap_every:
            raise SettingsError("mode.swap_every: with own_classes each site keeps its discriminator; leave it out")
        if self.own_classes and self.reduce != "mean":
            raise SettingsError(
                f"mode.reduce: {self.reduce} compares the sites' feedback, but with own_classes they score different "
                "samples; set mode.reduce: mean"
            )
        judges = experiment.workers - (not self.leader_trains)
        if isinstance(self.batches, int) and self.batches > judges and not self.own_classes:
            raise SettingsError(
                f"mode.batches: {self.batches} batches for {judges} discriminators; some would go unused, so lower it"
            )
