"""A simulated world for the interface of `degan.algorithms`: all workers in one process, with one set of networks.

The algorithm, its local steps, codecs, update filters and sums are the code of a real run. Only the transport and
the time are simulated, in one file for each base class.

Invariants: a simulation is bitwise reproducible. Without worker failures its weights equal those of a real run on one
thread, wherever a real run is reproducible.
"""

from degan.algorithms import OnAll, OnEnd, OnGraph, OnRounds
from degan.features.arena.world import all, alone, graph, rounds
from degan.features.arena.world.workers import World

SIMULATIONS = {OnAll: all.play, OnGraph: graph.play, OnRounds: rounds.play, OnEnd: alone.play_on_end}


def play(world: World) -> None:
    """Train all workers to the end. Raises UsageError: the algorithm fails; DivergedError; OverBudget."""
    algorithm = world.program.algorithm
    next((play for base, play in SIMULATIONS.items() if issubclass(algorithm, base)), alone.play)(world)
    world.check_budget()
