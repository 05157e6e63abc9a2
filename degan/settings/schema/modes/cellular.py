"""Settings of the mode cellular."""

from typing import TYPE_CHECKING, Annotated, Literal

import msgspec

from degan.errors import SettingsError
from degan.settings.schema.base import Natural, Positive, Rate, Settings, Share, Weight
from degan.settings.schema.modes.base import Codec, ModeSettings, Traits

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment


class Mixture(Settings, frozen=True):
    """The weights over the generators of a neighbourhood, by a (1+1) evolution strategy.

    `when: generation` takes one step in each generation, and `generations` steps at the end. `when: end` takes
    only the latter.
    """

    when: Literal["generation", "end", "never"] = "generation"
    """When the weights of the mixture are evolved: in each `generation` and at the end, only at the `end`, or
    `never`."""
    sigma: Rate = 0.01
    """Standard deviation of a random change of each weight of the mixture."""
    generations: Natural = 500
    """Optimisation steps for the mixture weights at the end."""
    samples: Positive = 1000
    """Samples per generator for scoring a mixture."""


class Gradient(Settings, frozen=True, tag_field="kind", tag="gradient"):
    """Each clone follows the gradient of its loss."""


class Mutation(Settings, frozen=True, tag_field="kind", tag="mutation"):
    """Each clone tries random changes of its weights, and keeps those that lower its loss."""

    sigma: Rate = 0.01
    """Standard deviation of a random change of each weight."""
    probability: Share = 1.0
    """Probability that a weight changes."""
    order: Literal["alternating", "parallel"] = "alternating"
    """`alternating`: the discriminator's change is judged against the generator after its change. `parallel`: against
    the generator as it was."""


class Es(Settings, frozen=True, tag_field="kind", tag="es"):
    """The gradient is estimated from the losses at random weights nearby."""

    sigma: Rate = 0.01
    """Standard deviation of a random change of each weight."""
    pairs: Positive = 20
    """Random directions of an estimate. Each costs two losses."""


Training = Gradient | Mutation | Es


class Cellular(ModeSettings, frozen=True, tag="cellular"):
    """Lipizzaner: each cell of a grid selects among its own and its neighbours' GANs, trains the clone, and keeps the
    fitter one."""

    grid: tuple[Positive, Positive] | None = None
    """Width and height. Without a value: as square as possible."""
    neighbourhood: Literal["von_neumann", "moore", "ring", "none"] = "von_neumann"
    """The neighbours of a cell, on a grid that wraps around. `von_neumann`: left, right, above and below. `moore`: the
    four diagonal ones as well. `ring`: the workers with the numbers before and after its own. `none`: each cell evolves
    alone."""
    radius: Positive = 1
    """How many steps away a neighbour may be."""
    population: Positive = 1
    """Generators of a cell, and as many discriminators."""
    batches: Natural = 100
    """Batches on which a clone is trained in a generation. 0: one epoch."""
    slack: Natural | None = None
    """How many generations old a neighbour's networks may be. 0 takes those of the generation before, and a run is
    bitwise reproducible. `null` waits for nobody."""
    absent: Literal["keep", "drop"] = "keep"
    """Whether a cell keeps the last networks of a neighbour that is gone, or drops them."""
    fitness: Literal["mean", "worst", "best"] = "mean"
    """The fitness of a network is its loss against all opponents: the `mean`, the largest (`worst`) or the smallest
    (`best`). The lowest fitness wins."""
    fitness_samples: Positive = 100
    """Real samples for the fitness, and as many generated ones of each generator."""
    selection: Literal["tournament", "none"] = "tournament"
    """Which networks are cloned. `tournament`: the winner of a tournament in the neighbourhood. `none`: the cell's
    own."""
    tournament: Positive = 2
    """Networks that are drawn for a tournament. The fittest of them wins."""
    opponents: Literal["selected", "neighbourhood"] = "selected"
    """Against whom a clone is trained. `selected`: the clone of the other role. `neighbourhood`: on each batch one that
    is drawn from the whole neighbourhood."""
    replacement: Literal["elitist", "comma", "plus"] = "elitist"
    """Which networks stay. `elitist`: a trained clone, if it is fitter than the network in its place. `comma`: all
    trained clones. `plus`: the fittest of both."""
    skip: Natural = 0
    """Batches that the discriminator skips after each of its steps."""
    training: Training = Gradient()
    """How a clone is trained."""
    mutation_probability: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.5
    """Probability that a learning rate changes before a batch."""
    mutation_alpha: Weight = 1e-4
    """Size of such a change: this times a normal random number, whose standard deviation is the learning rate of the
    settings."""
    mustangs: Literal["off", "batch", "creation"] = "off"
    """Whether a cell draws a random loss instead of `loss`: for each batch, or once at its start (`creation`)."""
    alike: bool = False
    """Whether the first GAN of each cell begins with the same weights."""
    moments: Literal["stay", "travel"] = "stay"
    """Whether the optimiser state is sent with a network. If not, a neighbour's network starts with a fresh state."""
    codec: Codec = "float16"
    """Encoding of the weights. `moments: travel` needs `raw` or `bfloat16`."""
    mixture: Mixture = Mixture()

    def shape(self, workers: int) -> tuple[int, int]:
        """Width and height of the grid; without a value, the rectangle that is closest to a square."""
        if self.grid is not None:
            return self.grid
        height = next(side for side in range(int(workers**0.5), 0, -1) if workers % side == 0)
        return workers // height, height

    @property
    def traits(self) -> Traits:
        return Traits(evolves=True)

    def check(self, experiment: Experiment) -> None:
        """Refuse settings that do not fit together.

        Raises:
            SettingsError: names the key.
        """
        if experiment.classifier is not None:
            raise SettingsError("mode.name: cellular evolves GANs; give a model instead of a classifier")
        width, height = self.shape(experiment.workers)
        if width * height != experiment.workers:
            raise SettingsError(
                f"mode.grid: {width} x {height} has {width * height} cells, but there are {experiment.workers} "
                "workers; change one of them"
            )
        if self.mustangs != "off" and experiment.loss != "non_saturating":
            raise SettingsError(
                f"mode.mustangs: draws non_saturating, least_squares or heuristic, but loss is {experiment.loss}; "
                "leave one of them out"
            )
        has_moments = self.moments == "travel" and experiment.optimiser.algorithm != "sgd"
        if has_moments and self.codec in ("float16", "int8"):
            raise SettingsError(
                f"mode.codec: {self.codec} rounds small moments to zero; use raw or bfloat16, or mode.moments: stay"
            )
