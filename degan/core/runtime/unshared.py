"""A run in which every parameter is local has nothing to exchange, and runs as the local mode."""

from __future__ import annotations

import msgspec

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.protocol import Learner


class Unshared(Local, frozen=True, tag="local"):
    """The local mode, with as many batches in a step as the mode that it replaces."""

    local_steps: int = 1

    @property
    def algorithm(self) -> str:
        return Local.__name__


def effective_settings(settings: Experiment, learner: Learner) -> Experiment:
    """The settings for the runner: unchanged, unless the learner shares no parameter."""
    if learner.size:
        return settings
    match mode := settings.mode:
        case Federated():
            is_alternating = mode.order == "discriminator_first"
            alone = Unshared(updates="alternating" if is_alternating else "simultaneous", local_steps=mode.local_steps)
        case Gossip():
            alone = Unshared(updates=mode.updates, local_steps=mode.local_steps)
        case PartialExchange() | Local():
            alone = Unshared(updates=mode.updates)
        case _:
            alone = Unshared()
    return msgspec.structs.replace(settings, mode=alone)
