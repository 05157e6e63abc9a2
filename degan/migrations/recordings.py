"""Recordings of gossip that do not state their step. Their runs had one exchange in a step."""

from degan.settings import Experiment
from degan.settings.schema.modes.gossip import Gossip


def step_of(round: int, settings: Experiment) -> int:
    rounds_per_step = settings.mode.averaging_rounds if isinstance(settings.mode, Gossip) else 1
    return -(-round // rounds_per_step)
