"""Partial exchange: parts of gradients or of weights under a staleness bound."""

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec

from degan.errors import SettingsError
from degan.settings.schema.base import AgreedIfSet, Natural, Seconds, Share
from degan.settings.schema.modes.all_reduce import ALL_REDUCE, Conflict, check_all_reduce
from degan.settings.schema.modes.base import (
    Byzantine,
    Codec,
    ModeSettings,
    Traits,
    Updates,
    check_trim,
    check_updates,
)

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment


LowRank = Literal["rank1", "rank2", "rank3", "rank4", "rank6", "rank8", "rank12", "rank16", "rank24", "rank32"]
PartCodec = Literal[Codec, "int8_zstd", "topk", "sign", LowRank]
# In an exchange of weights, these encode differences from the agreed weights.
DIFFERENCE_CODECS = ("int8", "int8_zstd", "topk", "sign")
PassTime = AgreedIfSet[Seconds | None]


def _declares_time(struct: type[ModeSettings]) -> bool:
    """Whether a custom algorithm has a `local_time_s` of its own, which times its passes but makes no stream."""
    kinds = [one.__annotations__.get("local_time_s") for one in struct.__mro__ if getattr(one, "is_own", False)]
    return any(kind not in (None, PassTime) for kind in kinds)


class PartialExchange(ModeSettings, frozen=True, tag="partial_exchange"):
    """DEGAN and Ako: one of `parts` slices of the weights, or of the summed gradient, is sent in each step."""

    parts: Annotated[int, msgspec.Meta(ge=1, le=1024)] | Literal["auto"] = 4
    """Number of slices of the vector; each step sends one. `auto` tunes the number during training."""
    slack: Natural | None = 2
    """The staleness bound of SSP, in steps: step t waits until every live peer's clock is at least t - slack. 0 is
    synchronous. `null` is no bound."""
    codec: PartCodec = "float16"
    """Encoding of the values. See [codecs](modes/partial_exchange.md#codecs)."""
    topk_fraction: Share = 0.01
    """Share of the values that `topk` sends."""
    rounding: Literal["nearest", "stochastic"] = "nearest"
    """How `int8` rounds."""
    exchange: Literal["gradients", "parameters"] = "parameters"
    """What is sent. `parameters`: slices of the weights, which are averaged. `gradients`: slices of the accumulated
    gradients, which each worker applies."""
    own: Literal["immediate", "delayed", "lookahead"] = "immediate"
    """When a worker applies its own gradient. `immediate`: at once, at full precision. `delayed`: when and as its peers
    do, so the replicas stay bitwise equal. `lookahead`: as `delayed`, but each gradient is taken where the worker's
    unapplied gradients would move the weights; use it with several parts. The last two need a numeric `slack`."""
    reduce: Literal["mean", "sum", "clipped_mean", "median", "trimmed_mean", "centered_clip"] = "mean"
    """Aggregation of the workers' updates. `sum` is for gradients only. All others except `mean` are robust; see
    [Byzantine workers](reliability.md#byzantine-workers)."""
    byzantine: Byzantine = 1
    updates: Updates = "simultaneous"
    """`simultaneous`: both gradients are taken at the same parameters. `alternating`: the discriminator's step comes
    first, and the generator's gradient is taken against the updated discriminator. With `exchange: gradients`,
    `alternating` needs `own: lookahead` or a local discriminator."""
    route: AgreedIfSet[Literal["direct", "all_reduce"]] = "direct"
    """`direct`: each worker reads every peer's slice. `all_reduce`: each averages a share of the slice, so it
    receives less than twice the slice from any number of workers. See [all-reduce](all_reduce.md)."""
    local_time_s: PassTime = None
    """Each worker trains for this time between two parts, and is weighted by its number of steps. A step of `run` is
    then such a pass. See [passes by the clock](modes/streaming_diloco.md#passes-by-the-clock)."""
    lookahead_scale: AgreedIfSet[Share] = 1.0
    """With `own: lookahead`, the factor on the unapplied gradients in the trial step. They stand in for the mean of all
    workers, which has less noise; with small batches, try 1 / sqrt(workers)."""

    @property
    def traits(self) -> Traits:
        is_gradient = self.exchange == "gradients"
        return Traits(
            averages=True,
            exchanges_gradients=is_gradient,
            all_reduces=self.route == ALL_REDUCE,
            streams=self.local_time_s is not None and not _declares_time(type(self)),
        )

    @property
    def ends_equal_but_for_rounding(self) -> bool:
        """Whether each worker computes the same final weights, by arithmetic that depends on its processor."""
        if self.exchange == "parameters":
            return self.reduce in ("clipped_mean", "centered_clip")
        return self.own != "immediate" or (self.parts, self.slack, self.codec) == (1, 0, "raw")

    @property
    def looks_ahead(self) -> bool:
        return self.exchange == "gradients" and self.own == "lookahead"

    @property
    def alternates_by_trial(self) -> bool:
        return self.exchange == "gradients" and self.updates == "alternating"

    def check(self, experiment: Experiment) -> None:
        """Refuse settings that do not fit together.

        Raises:
            SettingsError: names the key.
        """
        check_updates(self.updates, experiment)
        if self.lookahead_scale != 1 and not self.looks_ahead:
            raise SettingsError(
                "mode.lookahead_scale: needs mode.exchange: gradients and mode.own: lookahead; set them, or remove it"
            )
        if self.traits.streams:
            self._check_stream()
        if self.traits.all_reduces:
            self._check_route(experiment)
        if self.exchange == "parameters":
            self._check_parameters()
        else:
            self._check_gradients(experiment)
        if self.reduce in ("mean", "sum"):
            return
        check_trim(self.reduce, self.byzantine, experiment.workers)
        if self.slack is None:
            raise SettingsError(
                f"mode.reduce: {self.reduce} needs all workers' updates within a staleness bound; give "
                "mode.slack a number"
            )
        if self.exchange == "gradients" and self.own == "immediate":
            raise SettingsError(
                f"mode.reduce: {self.reduce} aggregates the published updates, and own: immediate bypasses "
                "them; set mode.own: delayed"
            )

    def _check_stream(self) -> None:
        conflicts = [
            Conflict(self.exchange == "gradients", "mode.exchange: gradients", "a pass has many", "use parameters"),
            Conflict(self.slack is None, "mode.slack: null", "a mean needs each worker's work", "give a slack"),
            Conflict(self.parts == "auto", "mode.parts: auto", "work is counted by part", "give a number of parts"),
        ]
        for is_given, setting, reason, fix in conflicts:
            if is_given:
                raise SettingsError(f"mode.local_time_s: does not work with {setting}, because {reason}; {fix}")

    def _check_route(self, experiment: Experiment) -> None:
        conflicts = [
            Conflict(self.slack is None, "mode.slack: null", "all workers take part in each round", "give a slack"),
            Conflict(self.parts == "auto", "mode.parts: auto", "the chunks are fixed", "give a number of parts"),
            Conflict(
                self.codec.startswith("rank"),
                f"mode.codec: {self.codec}",
                "its chunks split the layers",
                "choose another codec",
            ),
        ]
        check_all_reduce(experiment, self.reduce, conflicts, instead="direct")

    def _check_parameters(self) -> None:
        if self.codec.startswith("rank"):
            raise SettingsError(
                f"mode.codec: {self.codec} is a low-rank codec for gradients, not for weights; set "
                "mode.exchange: gradients, or another codec"
            )
        if self.slack is None and self.codec in DIFFERENCE_CODECS:
            raise SettingsError(
                f"mode.codec: {self.codec} encodes differences from agreed weights, and slack: null has "
                "none; give a slack, or use float16, bfloat16 or raw"
            )
        if self.slack is None and self.parts == "auto":
            raise SettingsError(
                "mode.parts: auto changes the number of parts in a round that all have reached, and with slack: null "
                "there is none; give mode.slack or mode.parts a number"
            )

    def _check_gradients(self, experiment: Experiment) -> None:
        if self.codec.startswith("rank") and self.parts != 1:
            raise SettingsError(
                f"mode.codec: {self.codec} encodes whole layers, which {self.parts} parts would split; "
                "set mode.parts: 1"
            )
        if self.slack is None and self.own != "immediate":
            raise SettingsError(
                f"mode.own: {self.own} needs a staleness bound; give mode.slack a number, or set mode.own: immediate"
            )
        if self.updates == "alternating" and not (self.looks_ahead or experiment.has_local_discriminator):
            raise SettingsError(
                "mode.updates: alternating trains the generator against the discriminator that has just been updated, "
                "and exchange: gradients updates both after the exchange; set mode.own: lookahead, "
                "keep_local: [discriminator], mode.exchange: parameters, or updates: simultaneous"
            )
