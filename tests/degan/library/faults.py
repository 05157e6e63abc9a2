"""One fault of worker `VICTIM` in a run of rounds or on a graph, on real runners in threads or in the arena."""

import math
import threading
import time
from typing import Any

import degan.settings
from degan.assemble import program_of
from degan.core.runtime.graph.runner import GraphRunner
from degan.core.runtime.rounds.runner import RoundsRunner
from degan.datasets import load
from degan.features.arena import world
from degan.features.arena.conditions import Conditions, Range, TraceChange
from degan.features.arena.world.workers import World
from degan.settings.graph import graph_of
from degan.settings.schema.experiment import Experiment
from tests.degan.library.teams import SAMPLES, WORKERS, settings_of, stream
from tests.support.averages import memory_bus
from tests.support.classifiers import new_classifier
from tests.support.fleets import HANG_S, close, in_threads
from tests.support.memory_bus import still_hub
from tests.support.pacing import miss_deadline
from tests.support.runners import new_runner

VICTIM = WORKERS - 1
# The step of the fault.
AT = 3
# Real workers train until the fault is over, which takes an unknown number of steps.
ENDLESS = 10**6


def experiment(name: str, fault: str, steps: int, **mode: Any) -> Experiment:
    """The settings of a run with a fault."""
    values = degan.settings.parse(degan.settings.dump(settings_of(name, steps=steps, **mode)))
    bus = {"lease_s": 3} | ({"begin_with": WORKERS - 1} if fault == "empty" else {})
    patience = {"connect_timeout_s": 0.3} if fault == "empty" else {}
    return degan.settings.build({**values, "bus": bus, **patience})


def simulate(settings: Experiment, fault: str, victim: int = VICTIM) -> None:
    """A run in the arena, in which a step takes 0.01 s."""
    at_s = 0.01 * AT - 0.015
    lease_s = settings.bus.lease_s
    late = (TraceChange(at_s + 0.01, victim, {"delay": 1e6}), TraceChange(at_s + 0.1, victim, {"delay": 0}))
    away = TraceChange(at_s, victim, {"up": 0})
    is_in_rounds = not hasattr(settings.mode, "graph")
    trace = {
        "late": late if is_in_rounds else (),
        "void": late if is_in_rounds else (),
        "death": (away,),
        "return": (away, TraceChange(at_s + lease_s + 0.04, victim, {"up": 1})),
        "empty": (TraceChange(0, victim, {"up": 0}),),
    }[fault]
    conditions = Conditions(Range(100, 100), Range(math.inf, math.inf), Range(0, 0), trace=trace)
    world.play(World(settings, load(settings.data, settings.image_size, "train"), conditions))


class Fleet:
    """Real runners. A worker that returns is a new incarnation without a checkpoint.

    Args:
        more: the steps after the fault is over.
    """

    def __init__(self, settings: Experiment, fault: str, more: int, victim: int = VICTIM):
        self._settings, self._fault, self._more, self._victim = settings, fault, more, victim
        self._hub, self._runners = still_hub(), []
        self._is_in_rounds = not hasattr(settings.mode, "graph")
        self.last = ENDLESS if fault == "return" else AT + more
        self._is_held, self._is_past = threading.Event(), threading.Event()
        self._waiting = {0} if self._is_in_rounds else set(graph_of(settings).all_neighbours(victim))

    def _runner(self, worker: int, incarnation: str) -> GraphRunner | RoundsRunner:
        settings, learner = self._settings, new_classifier(self._settings)
        if self._is_in_rounds:
            bus = self._hub.bus(worker, program_of(settings).followed_peers(worker), f"{incarnation}{worker}")
            facts = {"samples": int(SAMPLES[worker]), "histogram": [int(SAMPLES[worker])]}
            runner = new_runner(settings, learner, bus, facts)
        else:
            graph = graph_of(settings)
            bus = memory_bus(self._hub, graph, worker, incarnation)
            runner = new_runner(settings, learner, bus, graph=graph)
        self._runners.append(runner)
        return runner

    def _live(self, worker: int, runner: GraphRunner | RoundsRunner, is_back: bool = False) -> None:
        batches, is_struck = stream(worker), worker == self._victim and not is_back

        def next_batch():
            if is_struck and step == AT and self._is_in_rounds and self._fault in ("late", "void"):
                self._is_held.set()
                assert self._is_past.wait(HANG_S)
            return batches()

        step = runner.begin([], {}, None)
        while step < self.last:
            step += 1
            if is_struck and step == AT and self._fault in ("death", "return"):
                runner.close()
                if self._fault == "return":
                    assert self._is_past.wait(HANG_S)
                    self._live(worker, self._runner(worker, "b"), is_back=True)
                return
            runner.step(step, next_batch, step == self.last)
            if step == AT and worker == 0:
                self._is_past.set()
            if self.last == ENDLESS and step > AT and not is_back:
                self._await_return(worker, runner, step)
        runner.synchronise(step)
        runner.finish()

    def _await_return(self, worker: int, runner: GraphRunner | RoundsRunner, step: int) -> None:
        """Choose the last step once all have the victim back that wait for it; until then, spare the processor."""
        # `company` has a worker already while it fetches its state.
        pattern = runner._rounds if self._is_in_rounds else runner._states
        if self._victim in pattern.roster.members():
            self._waiting.discard(worker)
        if worker == 0 and not self._waiting:
            self.last = step + self._more + 5
        time.sleep(0.03)

    def run(self) -> Fleet:
        """Train from start to end."""
        seated = [worker for worker in range(WORKERS) if (worker, self._fault) != (self._victim, "empty")]
        runners = {worker: self._runner(worker, "a") for worker in seated}
        if self._is_in_rounds and self._fault in ("late", "void"):
            miss_deadline(runners[0], self._victim, [AT], self._is_held)
        try:
            in_threads([lambda worker=worker: self._live(worker, runners[worker]) for worker in seated])
        finally:
            close(self._runners)
        return self
