"""Gossip: every worker averages its weights with its neighbours' on a graph, with or without noise for privacy."""

from typing import TYPE_CHECKING, Literal

from degan.errors import SettingsError
from degan.settings.schema.base import AgreedIfSet, Fraction, Natural, Positive, Rate, Seconds, Settings, Share, Weight
from degan.settings.schema.modes.base import Codec, ModeSettings, Traits, Updates, check_updates

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment


Dynamic = bool
"""Whether the edges are redrawn in each round."""
GraphSeed = Natural | None
"""Seed of the edges. Without a value: that of the experiment."""
NoiseStd = Rate
"""Standard deviation of the noise in each weight. See [noise](gossip-privacy.md#noise)."""
NoiseClip = Weight
"""A step's change of the weights is clipped to this norm before the noise is added. 0: no clipping."""
NoiseSeed = Natural | None
"""Makes the noise reproducible. Without a value it is unpredictable."""
SentFraction = Share
"""Share of the weights that is sent per round."""


class Ring(Settings, frozen=True, tag_field="kind", tag="ring"):
    """Each worker has one neighbour on each side."""


class Torus(Settings, frozen=True, tag_field="kind", tag="torus"):
    """A grid that wraps around, with four neighbours per worker."""

    shape: tuple[Positive, Positive] | None = None
    """Width and height. Without a value: as square as possible."""


class Complete(Settings, frozen=True, tag_field="kind", tag="complete"):
    """All workers are neighbours."""


class Star(Settings, frozen=True, tag_field="kind", tag="star"):
    """Worker 0 is the only neighbour of every other worker."""


class Regular(Settings, frozen=True, tag_field="kind", tag="regular"):
    """Each worker has `degree` random neighbours."""

    degree: Positive = 4
    """Neighbours of each worker."""
    dynamic: Dynamic = False
    seed: GraphSeed = None


class SmallWorld(Settings, frozen=True, tag_field="kind", tag="small_world"):
    """A ring with `degree` neighbours each, of which a share `p` is replaced by random ones."""

    degree: Positive = 4
    """Neighbours of a worker on average, an even number."""
    p: Fraction = 0.1
    """Share of the edges that lead to random workers."""
    dynamic: Dynamic = False
    seed: GraphSeed = None


class ErdosRenyi(Settings, frozen=True, tag_field="kind", tag="erdos_renyi"):
    """Any two workers are neighbours with probability `p`."""

    p: Share = 0.5
    """Probability that two workers are neighbours."""
    dynamic: Dynamic = False
    seed: GraphSeed = None


class Exponential(Settings, frozen=True, tag_field="kind", tag="exponential"):
    """Neighbours at the distances 1, 2, 4, ... on a ring."""


class OnePeerExponential(Settings, frozen=True, tag_field="kind", tag="one_peer_exponential"):
    """One neighbour in each round, at the distance 1, 2, 4, ... in turn."""


class Epidemic(Settings, frozen=True, tag_field="kind", tag="epidemic"):
    """Each worker sends to `degree` random others in each round."""

    degree: Positive = 4
    """Workers to which each one sends in a round."""
    seed: GraphSeed = None


class File(Settings, frozen=True, tag_field="kind", tag="file"):
    """The edges are in a file, which has the same path on every host."""

    path: str
    """Edge list or adjacency lists; see [graphs](modes/gossip.md#a-graph-in-a-file)."""


Graph = (
    Ring
    | Torus
    | Complete
    | Star
    | Regular
    | SmallWorld
    | ErdosRenyi
    | Exponential
    | OnePeerExponential
    | Epidemic
    | File
)


class NoNoise(Settings, frozen=True, tag_field="kind", tag="none"):
    """The neighbours get the weights as they are."""


class Gaussian(Settings, frozen=True, tag_field="kind", tag="gaussian"):
    """Each worker adds noise to its weights in each step, before the one round of averaging."""

    std: NoiseStd
    clip: NoiseClip = 0.0
    seed: NoiseSeed = None


class Muffliato(Settings, frozen=True, tag_field="kind", tag="muffliato"):
    """As `gaussian`, but several rounds of averaging may follow, which average the noise away."""

    std: NoiseStd
    clip: NoiseClip = 0.0
    seed: NoiseSeed = None


class Zip(Settings, frozen=True, tag_field="kind", tag="zip"):
    """Each neighbour gets noise of its own, and all noises of a worker cancel in the mean of the network."""

    std: NoiseStd
    clip: NoiseClip = 0.0
    seed: NoiseSeed = None
    own_noise: bool = False
    """Whether the worker's own weights get noise as well."""


class Anticorrelated(Settings, frozen=True, tag_field="kind", tag="anticorrelated"):
    """Each step adds fresh noise and subtracts the previous step's."""

    std: NoiseStd
    clip: NoiseClip = 0.0
    seed: NoiseSeed = None


Noise = NoNoise | Gaussian | Muffliato | Zip | Anticorrelated


class Full(Settings, frozen=True, tag_field="kind", tag="full"):
    """All weights are sent."""


class TopK(Settings, frozen=True, tag_field="kind", tag="topk"):
    """The share `fraction` of the weights that have changed most since they were last sent."""

    fraction: SentFraction = 0.1


class Random(Settings, frozen=True, tag_field="kind", tag="random"):
    """A random share `fraction` of the weights, without their indices."""

    fraction: SentFraction = 0.1


class Wavelet(Settings, frozen=True, tag_field="kind", tag="wavelet"):
    """JWINS: the wavelet coefficients that have changed most; each round draws one of the `fractions`."""

    fractions: tuple[Share, ...] = (0.1, 0.15, 0.2, 0.25, 0.3, 0.4, 1.0)
    """Shares of the coefficients to send. Each round draws one of them."""


class Choco(Settings, frozen=True, tag_field="kind", tag="choco"):
    """CHOCO-SGD: the largest differences from what the neighbours know. `step_size` is the paper's gamma."""

    fraction: SentFraction = 0.1
    step_size: Share = 0.2
    """Consensus step size. Too large a value makes the weights diverge."""


Sharing = Full | TopK | Random | Wavelet | Choco


class Dropout(Settings, frozen=True):
    """Simulated absences: in a share `rate` of the steps a worker averages with no other.

    The states are still sent, so that bytes and waits are those of a run without absences.
    """

    rate: Fraction = 0.0
    """Share of the steps in which a worker is absent."""
    correlation: Fraction = 0.0
    """How much a step resembles the one before. Near 1: rare and long absences."""


class Record(Settings, frozen=True):
    """Recordings of what the workers receive, for attacks after the run."""

    every: Natural = 0
    """Steps between two recordings of what the workers receive, for [attacks](gossip-privacy.md#attacks). 0: none."""
    workers: Positive | Literal["all"] = "all"
    """Workers that record: all, or a number of them, drawn by the seed."""


class Gossip(ModeSettings, frozen=True, tag="gossip"):
    """Each worker trains `local_steps`, then averages its weights with its neighbours', `averaging_rounds` times."""

    graph: Graph = Exponential()
    """Which workers are neighbours; see [graphs](modes/gossip.md#graphs)."""
    weights: Literal["metropolis", "uniform"] = "metropolis"
    """The weight of a neighbour in a worker's average. `metropolis` keeps the mean of all workers on every undirected
    graph; `uniform` is the plain mean of a worker and its neighbours."""
    local_steps: Positive = 1
    """Steps on the worker's own shard before its weights are averaged."""
    averaging_rounds: Positive = 1
    """Rounds of averaging in a step. Each one sends the weights once."""
    gossip: Literal["plain", "chebyshev"] = "plain"
    """`chebyshev` brings the workers closer together in the same number of rounds. It helps with two or more
    `averaging_rounds`, and needs a static graph, `slack: 0` and the full `share`."""
    slack: Natural | None = 0
    """How many rounds old a neighbour's weights may be; old ones slow the learning. `null` waits for nobody."""
    share: Sharing = Full()
    """Which weights are sent."""
    codec: Codec = "raw"
    """Encoding of the weights."""
    noise: Noise = NoNoise()
    """Noise for [differential privacy](gossip-privacy.md)."""
    dropout: Dropout = Dropout()
    record: Record = Record()
    updates: Updates = "simultaneous"
    local_time_s: AgreedIfSet[Seconds | None] = None
    """How long each worker trains before its weights are averaged, instead of `local_steps`. See [passes by the
    clock](modes/streaming_diloco.md#passes-by-the-clock)."""

    @property
    def traits(self) -> Traits:
        return Traits(averages=True, gossips=True, has_noise=not isinstance(self.noise, NoNoise))

    def check(self, experiment: Experiment) -> None:
        """Refuse settings that do not fit together. The mode itself checks that the graph can be built.

        Raises:
            SettingsError: names the key.
        """
        check_updates(self.updates, experiment)
        if experiment.workers < 2:
            raise SettingsError(
                f"mode.name: {self.__struct_config__.tag} needs neighbours; use more workers, or mode.name: local"
            )
        if self.record.workers != "all" and self.record.workers > experiment.workers:
            raise SettingsError(
                f"mode.record.workers: {self.record.workers}, but there are only {experiment.workers} workers"
            )
        if self.record.every > experiment.run.steps:
            raise SettingsError(
                f"mode.record.every: {self.record.every} records nothing, because the run has only "
                f"{experiment.run.steps} steps; lower it"
            )
        is_directed = isinstance(self.graph, OnePeerExponential | Epidemic)
        is_dynamic = is_directed or (isinstance(self.graph, Regular | SmallWorld | ErdosRenyi) and self.graph.dynamic)
        if self.gossip == "chebyshev":
            if is_dynamic:
                raise SettingsError("mode.gossip: chebyshev needs the same graph in every round; choose another graph")
            if self.slack != 0:
                raise SettingsError("mode.gossip: chebyshev needs the states of exactly this round; set mode.slack: 0")
        self._check_share(is_dynamic)
        kind = self.noise.__struct_config__.tag
        if kind not in ("none", "muffliato") and self.averaging_rounds != 1:
            raise SettingsError(
                f"mode.averaging_rounds: {kind} allows one round per step; set it to 1, or use noise.kind: muffliato"
            )
        if kind != "zip":
            return
        if is_directed or self.slack != 0:
            raise SettingsError(
                "mode.noise.kind: the noise of zip cancels only if all neighbours use the same round's states; set "
                "mode.slack: 0, and choose a graph that is neither epidemic nor one_peer_exponential"
            )
        if self.codec != "raw":
            raise SettingsError(
                f"mode.codec: {self.codec} rounds the noise of zip, which then does not cancel; use raw"
            )

    def _check_share(self, is_dynamic: bool) -> None:
        kind = self.share.__struct_config__.tag
        if kind == "full":
            return
        if not isinstance(self.noise, NoNoise):
            raise SettingsError(
                f"mode.share.kind: {kind} would drop part of the noise, and void its guarantee; use full"
            )
        if self.gossip == "chebyshev":
            raise SettingsError(f"mode.gossip: chebyshev needs all weights in every round, not {kind}; use plain")
        if isinstance(self.share, Wavelet) and not self.share.fractions:
            raise SettingsError("mode.share.fractions: expected one number or more")
        if isinstance(self.share, Choco) and (is_dynamic or self.slack != 0 or self.dropout.rate):
            raise SettingsError(
                "mode.share.kind: choco needs every state of the same neighbours; set mode.slack: 0 and no dropout, "
                "and choose a static graph"
            )
