"""What a joiner takes from its helper only if the user asks: `mode.optimiser_state: carry`, or a script's `carry=`.

It is sent with a joiner's state. Rounds with a leader have none, and use `degan.core.runtime.rounds.joiners`.
"""

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.federated import Federated
from degan.training.learner.protocol import Counters, Learner, Vectors
from degan.training.optim import names
from peers.wire.layout import AtMost

# The vector that holds the bytes of `Learner.carried`.
CARRIED = "carried"


class Carry:
    """One worker's carried state; main thread only.

    Attributes:
        sizes: its vectors; empty if the user has named nothing.
    """

    def __init__(self, settings: Experiment, learner: Learner):
        self._learner = learner
        has_moments = isinstance(settings.mode, Federated) and settings.mode.optimiser_state == "carry"
        self._moments = [name for name in learner.sizes if has_moments and names.is_moment(name)]
        self.sizes = {name: learner.sizes[name] for name in self._moments}
        if learner.carried is not None:
            self.sizes[CARRIED] = AtMost(learner.carried.max_bytes // 4)

    def add_to(self, vectors: Vectors, counters: Counters) -> tuple[Vectors, Counters]:
        """Return a joiner's state with a copy of the carried one."""
        moments, steps = self._learner.state(self._moments)
        if self._learner.carried is not None:
            moments[CARRIED] = self._learner.carried.pack()
        return vectors | moments, counters | steps

    def load(self, vectors: Vectors, counters: Counters) -> None:
        """Load a result of `add_to` into the learner. Raises KeyError, TypeError, ValueError."""
        if self._learner.carried is not None:
            self._learner.carried.receive(vectors.pop(CARRIED))
        self._learner.load(vectors, {name: int(count) for name, count in dict(counters).items()})
