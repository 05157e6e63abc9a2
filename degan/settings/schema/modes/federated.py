"""Federated rounds: a cohort trains the leader's model, and the mean of the answers is the next model."""

from typing import TYPE_CHECKING, Literal

from degan.errors import SettingsError
from degan.settings.schema.base import AgreedIfSet, Fraction, Positive, Seconds, Settings, Share
from degan.settings.schema.modes.all_reduce import ALL_REDUCE, Conflict, check_all_reduce
from degan.settings.schema.modes.base import Byzantine, FloatCodec, ModeSettings, Robust, Traits, check_trim
from degan.settings.schema.modes.leader import MAX_PASS_S, Deadline, Leaders, Quorum, check_leaders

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
    """How often the leader's possible successors read its model while they are not in the cohort: every k rounds, or
    with `on_demand` only when the leader is gone. See [when the leader
    dies](modes/federated.md#when-the-leader-dies)."""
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
    """How long each worker trains in a round, instead of `local_steps`; see [passes by the
    clock](modes/streaming_diloco.md#passes-by-the-clock)."""
    order: Literal["generator_first", "discriminator_first"] = "generator_first"
    """`discriminator_first` takes the generator's gradient against the updated discriminator."""
    weighting: Literal["uniform", "size", "kl", "work"] = "size"
    """How much an answer counts: all the same, by the size of its shard, by the Kullback-Leibler divergence of its
    classes from those of all, or by the `work` of its round, which suits `local_time_s`."""
    scheme: Literal["exp", "linear", "dirac"] = "exp"
    """How `weighting: kl` turns a divergence into a weight."""
    sign: Literal["divergent_less", "as_released"] = "divergent_less"
    """`divergent_less` gives divergent workers less weight. `as_released` gives them more, as the published FeGAN code
    does."""
    optimiser_state: Literal["keep", "carry", "reset", "average"] = "keep"
    """`keep`: the state stays with its worker. `carry`: the same, but a worker that joins takes a peer's; not in a
    study, nor with noise or a secure sum. `reset`: it is reset in each round. `average`: it is averaged with the
    model; Adam then needs `codec: raw` or `bfloat16`, because its state underflows in float16."""
    quorum: Quorum = 0.5
    deadline: Deadline = Deadline()
    codec: FloatCodec = "raw"
    """Encoding of the model, in both directions."""
    reduce: Robust = "mean"
    byzantine: Byzantine = 1
    stragglers: Stragglers = Stragglers()
    route: AgreedIfSet[Literal["leader", "all_reduce"]] = "leader"
    """`leader`: one worker reads all answers. `all_reduce`: there is no leader, each worker averages a share of the
    model, and all take part in each round (`fraction: 1`). See [large models and many workers](all_reduce.md)."""

    @property
    def traits(self) -> Traits:
        return Traits(averages=True, has_rounds=True, all_reduces=self.route == ALL_REDUCE)

    def check(self, experiment: Experiment) -> None:
        """Refuse settings that do not fit together.

        Raises:
            SettingsError: names the key.
        """
        if self.order == "discriminator_first" and not experiment.has_discriminator:
            raise SettingsError(
                "mode.order: discriminator_first needs a GAN's two networks, but this is a classifier; remove it"
            )
        if self.traits.all_reduces:
            self._check_route(experiment)
        check_trim(self.reduce, self.byzantine, experiment.workers)
        if self.reduce != "mean" and self.optimiser_state == "average":
            raise SettingsError(
                f"mode.reduce: {self.reduce} is for models, and optimiser_state: average sends Adam's moments with "
                "them; set mode.optimiser_state: keep or reset"
            )
        if self.optimiser_state == "carry" and experiment.why_no_carry:
            raise SettingsError(f"mode.optimiser_state: carry is refused, as {experiment.why_no_carry}; set it to keep")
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
        if self.optimiser_state == "average" and experiment.optimiser.algorithm == "soap":
            raise SettingsError(
                "mode.optimiser_state: average does not work with optimiser.algorithm: soap, because each worker's "
                "state has its own basis; use keep, or adam"
            )
        has_moments = self.optimiser_state == "average" and experiment.optimiser.algorithm != "sgd"
        if has_moments and self.codec == "float16":
            raise SettingsError(
                "mode.codec: float16 underflows Adam's second moments, which optimiser_state: average sends "
                "with the model; set mode.codec: bfloat16 or raw"
            )

    def _check_route(self, experiment: Experiment) -> None:
        everybody, leaderless = "all workers take part in each round", "there is no leader"
        waits, defaults = "a round waits for all live workers", Federated()
        has_fraction = self.cohort is None and self.fraction < 1
        has_deadline = self.deadline != defaults.deadline and self.deadline.floor_s < MAX_PASS_S
        conflicts = [
            Conflict(self.cohort not in (None, experiment.workers), "mode.cohort", everybody, "remove it"),
            Conflict(has_fraction, f"mode.fraction: {self.fraction:g}", everybody, "set it to 1"),
            Conflict(self.sampling != "uniform", "mode.sampling: balanced", everybody, "remove it"),
            Conflict(self.weighting == "kl", "mode.weighting: kl", leaderless, "choose size or uniform"),
            Conflict(self.quorum != defaults.quorum, "mode.quorum", waits, "use bus.min_peers"),
            Conflict(has_deadline, "mode.deadline", waits, "remove it"),
            Conflict(self.leaders is not None, "mode.leaders", leaderless, "remove it"),
            Conflict(not self.leader_trains, "mode.leader_trains: false", leaderless, "remove it"),
            Conflict(self.standby != defaults.standby, "mode.standby", leaderless, "remove it"),
        ]
        check_all_reduce(experiment, self.reduce, conflicts, instead="leader")
