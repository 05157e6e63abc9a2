"""Federated rounds: a cohort trains the leader's model, and the mean of the answers is the next model."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from degan.errors import SettingsError
from degan.settings.schema.base import Fraction, Positive, Seconds, Settings, Share
from degan.settings.schema.modes.base import Byzantine, FloatCodec, ModeSettings, Robust, Traits, check_trim
from degan.settings.schema.modes.leader import Deadline, Leaders, Quorum, check_leaders

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment


class Stragglers(Settings, frozen=True):
    """FeGAN's stragglers: a fraction of all, drawn by the seed, take fewer local steps."""

    fraction: Fraction = 0.0
    """Share of the workers that are stragglers, drawn by the seed."""
    local_steps: Positive | Literal["half"] = "half"
    """Local steps of a straggler per round."""


class Federated(ModeSettings, frozen=True, tag="federated"):
    """FL-GAN and FeGAN: in each round a cohort trains the leader's model, which becomes their weighted mean.

    A step of `run` is a round. `cohort` is a number of workers; without a value, `fraction` of the live workers. With
    `local_time_s` each worker trains for this time, and takes as many steps as it can.
    """

    leaders: Leaders = None
    leader_trains: bool = True
    """Whether the leader also trains on its own shard."""
    standby: Positive | Literal["on_demand"] = "on_demand"
    """When the workers that may lead read the model of a round in which they do not train: in every k-th round, or
    `on_demand`, when the leader is gone. See [when the leader dies](modes/federated.md#when-the-leader-dies)."""
    fraction: Share = 0.5
    """Share of the live workers that a round asks."""
    cohort: Positive | None = None
    """Number of workers that a round asks, instead of `fraction`."""
    sampling: Literal["uniform", "balanced"] = "uniform"
    """How the cohort is drawn. `balanced` asks holders of rarely seen classes first."""
    share_histograms: bool = True
    """Whether workers may report their class counts. They do so only with `sampling: balanced` or `weighting: kl`."""
    local_steps: Positive = 50
    """Local steps per round."""
    local_time_s: Seconds | None = None
    """How long each worker trains in a round, instead of `local_steps`; see [unequal sites](study.md#unequal-sites)."""
    order: Literal["generator_first", "discriminator_first"] = "generator_first"
    """`discriminator_first` takes the generator's gradient against the updated discriminator."""
    weighting: Literal["uniform", "size", "kl"] = "size"
    """How much an answer counts: all the same, by the size of its shard, or by the Kullback-Leibler divergence of its
    classes from those of all."""
    scheme: Literal["exp", "linear", "dirac"] = "exp"
    """How `weighting: kl` turns a divergence into a weight."""
    sign: Literal["divergent_less", "as_released"] = "divergent_less"
    """`divergent_less` gives divergent workers less weight. `as_released` gives them more, as the published FeGAN code
    does."""
    optimiser_state: Literal["keep", "reset", "average"] = "keep"
    """`keep`: the state stays with its worker. `reset`: it is reset in each round. `average`: it is averaged with the
    model; Adam then needs `codec: raw` or `bfloat16`, because its state underflows in float16."""
    quorum: Quorum = 0.5
    deadline: Deadline = Deadline()
    codec: FloatCodec = "raw"
    """Encoding of the model, in both directions."""
    reduce: Robust = "mean"
    byzantine: Byzantine = 1
    stragglers: Stragglers = Stragglers()

    @property
    def traits(self) -> Traits:
        return Traits(averages=True, has_rounds=True)

    def check(self, experiment: Experiment) -> None:
        """Refuse settings that do not fit together.

        Raises:
            SettingsError: names the key.
        """
        if self.order == "discriminator_first" and experiment.classifier is not None:
            raise SettingsError(
                "mode.order: discriminator_first needs a GAN's two networks, but this is a classifier; remove it"
            )
        check_trim(self.reduce, self.byzantine, experiment.workers)
        if self.reduce != "mean" and self.optimiser_state == "average":
            raise SettingsError(
                f"mode.reduce: {self.reduce} is for models, and optimiser_state: average sends Adam's moments with "
                "them; set mode.optimiser_state: keep or reset"
            )
        check_leaders(self.leaders, self.leader_trains, self.deadline, experiment.workers)
        if self.cohort is not None and self.cohort > experiment.workers - (not self.leader_trains):
            available = f"only {experiment.workers} workers" + (
                "" if self.leader_trains else ", and the leader does not train"
            )
            raise SettingsError(f"mode.cohort: {self.cohort} workers per round, but there are {available}")
        needs = "weighting: kl" if self.weighting == "kl" else ""
        needs = "sampling: balanced" if self.sampling == "balanced" else needs
        if needs and not self.share_histograms:
            raise SettingsError(
                f"mode.{needs} needs to know what classes each worker holds; set mode.share_histograms: true, "
                "or use sampling: uniform with weighting: size or uniform"
            )
        has_moments = self.optimiser_state == "average" and experiment.optimiser.algorithm != "sgd"
        if has_moments and self.codec == "float16":
            raise SettingsError(
                "mode.codec: float16 underflows Adam's second moments, which optimiser_state: average sends "
                "with the model; set mode.codec: bfloat16 or raw"
            )
