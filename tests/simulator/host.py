"""A simulated machine, on which the faults act."""

import math

from tests.simulator.scheduler import Process, Task, sleep

MAX_WEIGHT = 100.0


class Host:
    """A machine with its program and its disk. A subclass has the program, as `_main`.

    Attributes:
        worker, round, peers: as the running program has last shown them; `worker` is None until it has started.
        outcome: None while it runs, then "finished" or an error.
        weights, joint_with: with which it has finished, and the workers that it claims to have the same.
        has_diverged: whether its weights are ruined by a fault of its own. That excuses no weights which it adopts.
        stops: the rounds after which it has obeyed a request to stop or to leave.
    """

    def __init__(self, simulation, step_s):
        self._simulation, self.step_s = simulation, step_s
        self.number = len(simulation.hosts)
        self.name = f"host{self.number}"
        self.process = self.outcome = self.worker = self.weights = None
        self.hangs_s, self.added_at_s, self.killed_at_s = 0.0, simulation.scheduler.now, math.inf
        self.factor, self.has_diverged = 1.0, False
        self.stops, self.away_s, self.lonely_rounds = [], 0.0, 0
        self.peers = self.joint_with = ()
        self.lines = []
        self.round = self.joins = self.calm_rounds = 0

    @property
    def is_running(self):
        return self.outcome is None and not self.process.is_dead

    def boot(self):
        self.process = Process(self._simulation.scheduler, self.name)
        self.worker, self.outcome, self.peers, self.calm_rounds = None, None, (), 0
        self.has_had_peers = False
        Task(self.process, self._main)

    def log(self, line):
        self.lines.append(line)
        self._simulation.log(line)

    def compute(self, steps=1):
        """Take the time of some steps. Returns the factor by which they multiply the weights."""
        hangs_s, self.hangs_s = self.hangs_s, 0.0
        sleep(steps * self.step_s + hangs_s)
        factor, self.factor = self.factor, 1.0
        self.has_diverged |= factor != 1
        return factor

    def return_later(self):
        """After a stop: start again from the checkpoint."""
        self.stops.append(self.round)
        self.calm_rounds = 0
        sleep(self.away_s)
        self.boot()

    def check_weights(self, weights):
        self._simulation.check(self.has_diverged or abs(weights).max() < MAX_WEIGHT, "ruined weights")
