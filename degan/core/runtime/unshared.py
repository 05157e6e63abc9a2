"""A run in which every parameter is local has nothing to exchange, and runs as the local mode."""

import msgspec

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.optional import optional_settings
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.learner.protocol import Learner


class Unshared(Local, frozen=True, tag="local"):
    """The local mode, with as many batches in a step as the mode that it replaces."""

    local_steps: int = 1
    local_time_s: float | None = None

    @property
    def algorithm(self) -> str:
        return Local.__name__


def effective_settings(settings: Experiment, learner: Learner) -> Experiment:
    """The settings for the runner: unchanged, unless the learner shares no parameter."""
    if learner.size:
        return settings
    alone = Unshared()
    if isinstance(settings.mode, Federated | Gossip | PartialExchange | Local):
        options = optional_settings(settings.mode)
        alone = Unshared(
            updates=options.local_updates, local_steps=options.local_steps, local_time_s=options.local_time_s
        )
    return msgspec.structs.replace(settings, mode=alone)
