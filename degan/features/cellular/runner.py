"""The runner of cellular coevolution: the grid, the checkpoints of a population, and the mixture of its generators.

Between two generations the learner holds the first individual of each role, for images, metrics, checkpoints and
joiners.
"""

import contextlib
from collections import defaultdict
from functools import partial
from typing import Any

from degan.algorithms import DETAILS
from degan.core.runtime.context import Context
from degan.core.runtime.graph import offers
from degan.core.runtime.graph.offers import Offers
from degan.core.runtime.graph.runner import GraphRunner
from degan.core.runtime.mode import Arrays
from degan.core.runtime.peer_runner import connect
from degan.core.runtime.program import Program
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.requirements import Requirements
from degan.errors import UsageError
from degan.features.cellular.coevolution.population import DETAIL_VALUES, GENERATOR, ROLES, Individual, check_details
from degan.features.cellular.mixture_files import write_best
from degan.features.cellular.mixture_trainer import Mixer, Place
from degan.features.cellular.population_trainer import PopulationGan, packed_parts
from degan.metrics.evaluate import Evaluator
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.cellular import Cellular
from degan.storage.runs.recordings import Recorder
from degan.training.learner.protocol import Learner, stepped
from degan.training.optim import names
from degan.utils.cache import locked
from peers.bus.interface import Bus
from peers.graphs.graph import Graph, lattice

# The learning rate of a neighbour's individual may be at most this many times the configured rate.
MAX_RATE_FACTOR = 100.0


def grid_of(settings: Experiment) -> Graph:
    """The graph of the cells. Without a neighbourhood they stay connected, but exchange no individuals."""
    mode = settings.mode_as(Cellular)
    kind, radius = ("von_neumann", 1) if mode.neighbourhood == "none" else (mode.neighbourhood, mode.radius)
    width, height = mode.shape(settings.workers)
    return lattice(width, height, kind, radius)


def offer_layout(settings: Experiment, learner: Learner) -> Rehearsal:
    """The vectors that a cell offers: its individuals, and their details."""
    parts = packed_parts(settings, learner)
    sizes = {name: names.size_of(learner.sizes, vector_names) for name, vector_names in parts.items()}
    return Rehearsal({**sizes, DETAILS: DETAIL_VALUES * len(parts)}, is_offered=True)


class CellsRunner(GraphRunner):
    """The runner of one cell; see `degan.core.runtime.mode.Mode`.

    Args:
        context: this worker's context. Without an evaluator there is no mixture; without `home` it is not saved.
        bus: the bus to the neighbours; closed by `close`.
    """

    graph_setting = "mode.grid"

    def __init__(self, program: Program, context: Context, bus: Bus):
        settings, learner = context.settings, context.learner
        self._mode = settings.mode_as(Cellular)
        self._cell = bus.worker
        super().__init__(program, context, bus, grid_of(settings), offer_layout(settings, learner))
        self._home, self._evaluator = context.home, context.evaluator
        assert isinstance(self.driver.gan, PopulationGan), "the GAN of a cell is a bench"
        self._gan = self.driver.gan
        if not self._mode.batches:
            # An epoch of this cell's samples.
            self.driver.provide(batches=max(1, context.peer_info["samples"] // settings.data.batch_size))
        self._mixer: Mixer | None = None

    @classmethod
    def open(cls, program: Program, context: Context) -> CellsRunner:
        return cls(program, context, connect(context, grid_of(context.settings).rendezvous_peers(context.worker)))

    @classmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        """Redis must hold each version of a cell's individuals that stays readable, and the state for one joiner."""
        settings = program.settings
        return offers.needs(settings, learner, grid_of(settings), offer_layout(settings, learner))

    @classmethod
    def check(cls, settings: Experiment) -> None:
        """Do nothing: the grid is validated with the settings."""

    def new_transport(self, recorder: Recorder | None) -> Offers:
        settings, optimiser = self.context.settings, self.context.settings.optimiser
        most_rate = MAX_RATE_FACTOR * max(optimiser.generator_lr, optimiser.discriminator_lr)
        return Offers(
            settings,
            self.context.learner,
            self.graph,
            self.rehearsal,
            self.bus,
            self.attack,
            check=partial(check_details, most_rate=most_rate),
            is_alone=self._mode.neighbourhood == "none",
        )

    def describe(self) -> str:
        mode, me, log = self._mode, self._cell, self.context.log
        width, height = mode.shape(self.context.settings.workers)
        neighbours = () if mode.neighbourhood == "none" else self.graph.neighbours(me)
        individuals = mode.population * (1 + len(neighbours))
        if mode.selection == "tournament" and mode.tournament > individuals:
            log(f"mode.tournament: {mode.tournament}, but only {individuals} individuals exist; all of them take part")
        return (
            f"cell ({me % width}, {me // width}) of {width} x {height}, with the neighbours "
            f"{', '.join(map(str, neighbours)) or 'none'}"
        )

    # --- beginning ----------------------------------------------------------------------------

    def restore(self, step: int, arrays: Arrays, values: dict[str, Any]) -> None:
        saved = self._gan.restored(arrays, values) if "individuals" in values else None
        self.driver.begin(step, None)
        self.driver.start(arrays)
        self._gan.own = saved or self._gan.own
        self._gan.show()
        if isinstance(self._evaluator, Evaluator) and self._mode.mixture.when != "never":
            weights = {(int(cell), int(index)): weight for cell, index, weight in values.get("mixture", [])}
            evaluator = self._evaluator
            self._mixer = stepped(self.context.learner).extend(lambda pair: Mixer(pair, self._cell, evaluator, weights))

    # --- a generation -------------------------------------------------------------------------

    def after_step(self, step: int) -> None:
        self._gan.show()
        if self._mixer is not None and self._mode.mixture.when == "generation":
            self._mixer.step(step, self._generators(), 1)

    def _generators(self) -> dict[Place, Individual]:
        """The generators of the neighbourhood, this cell's first."""
        cells = {self._cell: self._gan.own, **dict(sorted(self._gan.guests.items()))}
        return {
            (cell, index): one for cell, population in cells.items() for index, one in enumerate(population[GENERATOR])
        }

    # --- sync points and the end --------------------------------------------------------------

    def synchronise(self, step: int) -> bool:
        if self._mode.mixture.when == "generation":
            self._write_mixture()
        return True

    def _write_mixture(self) -> None:
        if self._mixer is None or self._home is None:
            return
        try:
            self._mixer.write(self._home, self.way.round, self._generators())
        except OSError as error:
            self.context.log(
                f"cannot write the mixture in {self._home}: {error.strerror or error}; continuing without it"
            )

    def finish(self) -> None:
        super().finish()
        if self._mixer is None or self._home is None:
            return
        # All cells of a run folder write best.yaml, one after the other, so the last one has seen all mixtures.
        with contextlib.suppress(OSError, UsageError), locked(self._home.parent / ".best.lock", 10.0, "best.yaml"):
            write_best(self._home.parent)

    def leave(self, is_together: bool) -> None:
        self.meeting.lease.leaving()
        if self._mixer is not None:
            self._mixer.step(self.way.round, self._generators(), self._mode.mixture.generations)
            self._write_mixture()
        super().leave(is_together)

    def state(self) -> tuple[Arrays, dict[str, Any]]:
        arrays, values = self._gan.saved()
        weights = self._mixer.weights if self._mixer is not None else {}
        return arrays | self.driver.state(), values | {
            "mixture": [[*index, weight] for index, weight in weights.items()]
        }

    def stats(self) -> dict[str, Any]:
        generator, discriminator = (self._gan.own[role][0] for role in ROLES)
        stats = super().stats() | {
            "g_rate": generator.rate,
            "d_rate": discriminator.rate,
            "g_parent": list(generator.parent),
            "g_generation": generator.origin.generation,
        }
        if self._mixer is None:
            return stats
        by_cell: dict[str, float] = defaultdict(float)
        for (cell, _), weight in self._mixer.weights.items():
            by_cell[str(cell)] += weight
        return stats | {"score": self._mixer.score, "mixture": dict(by_cell)}
