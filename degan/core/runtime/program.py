"""An algorithm class with its settings: what a runner runs. `degan.assemble` selects the class."""

import gc

from degan.algorithms import Algorithm, AllExchange, GraphExchange, Received, Vectors
from degan.core.runtime import rehearsal
from degan.core.runtime.driver import Driver
from degan.core.runtime.rehearsal import NoPeers, Rehearsal
from degan.core.runtime.stand_in import StandIn
from degan.core.runtime.training import Training
from degan.settings.schema.experiment import Experiment
from degan.training.learner.protocol import Learner

# The number of steps of a small model's rehearsal; a large model gets about `VALUE_BUDGET / size` steps.
MAX_STEPS, VALUE_BUDGET = 8, 20_000_000


class Program:
    """Creates the drivers of an algorithm, and rehearses it; the arguments are attributes."""

    def __init__(self, settings: Experiment, algorithm: type[Algorithm]):
        self.settings = settings
        self.algorithm = algorithm
        self._rehearsed: tuple[Learner, Rehearsal] | None = None

    def driver(self, worker: int, training: Training, exchange: AllExchange | GraphExchange | None = None) -> Driver:
        """Create one worker's algorithm object; see `Driver`."""
        return Driver(self.algorithm, self.settings, worker, training, exchange)

    def rehearse(self, learner: Learner) -> Rehearsal:
        """Dry-run the algorithm once with the sizes of a learner's networks, to find the vectors that it sends.

        Raises:
            UsageError: the algorithm fails, or does not send the same vectors in each step.
        """
        # Built-in algorithms send the same vectors in each step.
        steps = max(2, min(MAX_STEPS, VALUE_BUDGET // max(1, learner.size))) if self.settings.mode.is_own else 1
        if self._rehearsed is None or self._rehearsed[0] is not learner:
            self._rehearsed = learner, self._rehearse(StandIn(self.settings, learner), steps)
            if learner.size > VALUE_BUDGET // MAX_STEPS:
                # The algorithm and its driver refer to each other, and hold whole vectors.
                gc.collect()
        return self._rehearsed[1]

    def batches_a_step(self, learner: Learner) -> float:
        """The mean number of batches that a step of the algorithm draws. Raises as `rehearse`."""
        # The difference leaves out the batches of the beginning and the end.
        short, long = StandIn(self.settings, learner), StandIn(self.settings, learner)
        self._rehearse(short, 1)
        self._rehearse(long, 1 + MAX_STEPS)
        return (long.drawn - short.drawn) / MAX_STEPS

    def _rehearse(self, stand_in: StandIn, steps: int) -> Rehearsal:
        training = Training(self.settings, stand_in, lambda line: None)
        # A round with `local_time_s` would take its full time here.
        training.time_s = None
        training.on_repeat = stand_in.repeat
        no_peers = NoPeers()
        driver = self.driver(0, training, no_peers)
        found = rehearsal.run(driver, self.settings.mode, no_peers, stand_in.next_batch, steps, self._rehearsed_answers)
        self._check(driver, found)
        return found

    def _rehearsed_answers(self, answer: Vectors) -> Received:
        """What `merge` gets in a rehearsal, which has one worker."""
        return rehearsal.received_from_self(answer)

    def _check(self, driver: Driver, found: Rehearsal) -> None:
        """Refuse a rehearsed algorithm that this run cannot have. Raises UsageError."""
