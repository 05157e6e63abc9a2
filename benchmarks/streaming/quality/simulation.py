"""Real training in simulated time, which is counted in steps of the fastest worker.

Every way to train is a stream with some setting. Blocking DiLoCo has one part and slack 0. Partial exchange by the
clock has the neutral outer step.

The link carries one round at a time, for the round's share of `mean_cost`; its mean arrives `LATENCY` later. A worker
waits if a mean is due and has not arrived. The means after the last pass are not counted, for any setting.
"""

import math
from collections import deque
from typing import NamedTuple

import numpy as np

from benchmarks.streaming.quality.tasks import Task
from peers.codecs.base import round_trip
from peers.codecs.registry import CODECS
from peers.rules.outer import OuterStep
from peers.rules.weights import Sent, WeightRule
from peers.types import Slice
from peers.vectors.partition import Schedule

SPEEDS = (1, 1, 1 / 2, 1 / 3)
DURATION, LATENCY, POINTS = 1200, 2, 10


class Setting(NamedTuple):
    """How the workers train.

    Attributes:
        rate: the learning rate.
        mean_cost: the time for a mean of the whole model in float32; 0 is a free link, without latency.
        period: the length T of a pass.
        has_equal_steps: whether all workers take as many steps as the slowest.
    """

    rate: float
    workers: int = len(SPEEDS)
    mean_cost: int = 48
    period: int = 12
    parts: int = 1
    slack: int = 0
    outer_lr: float = 1.0
    outer_momentum: float = 0.0
    codec: str = "raw"
    has_equal_steps: bool = False


def pass_starts(setting: Setting, duration: int) -> list[float]:
    """The times at which the passes begin that end within the duration."""
    values = 2**16
    transfer = setting.mean_cost / setting.parts * CODECS[setting.codec].encoded_bytes(values) / (4 * values)
    latency = LATENCY if setting.mean_cost else 0
    starts: list[float] = []
    arrivals: list[float] = []
    now = link_free = 0.0
    while now + setting.period <= duration:
        starts.append(now)
        now += setting.period
        if 0 < setting.slack <= len(arrivals):
            now = max(now, arrivals[-setting.slack])
        link_free = max(link_free, now) + transfer
        arrivals.append(link_free + latency)
        if not setting.slack:
            now = arrivals[-1]
    return starts


class Stream:
    """The product's rule for weights, without a network. It changes the workers' weights in place."""

    def __init__(self, weights: list[np.ndarray], setting: Setting):
        self._weights, self._setting = weights, setting
        self._schedule = Schedule(weights[0].size, setting.parts)
        self._rules = [WeightRule(own, OuterStep(setting.outer_lr, setting.outer_momentum)) for own in weights]
        self._work: deque[np.ndarray] = deque(maxlen=setting.parts)
        # For each round: its part, the workers' terms (workers, part.size), and their mean.
        self._in_flight: deque[tuple[Slice, np.ndarray, np.ndarray]] = deque()
        self._round = 0

    def exchange(self, work: np.ndarray) -> None:
        """End a pass, in which the workers took `work` steps."""
        if len(self._in_flight) == self._setting.slack > 0:
            self._apply()

        self._round += 1
        self._work.append(work)
        part = self._schedule.slice(self._round)
        terms = np.empty((len(self._weights), part.size), np.float32)
        for worker, (rule, weights) in enumerate(zip(self._rules, self._weights, strict=True)):
            earlier = [(Sent.DIFFERENCES, sent[worker]) for span, sent, _ in self._in_flight if span == part]
            rule.difference(part, weights[part.start : part.stop], earlier, out=terms[worker])
            round_trip(CODECS[self._setting.codec], terms[worker])
        self._in_flight.append((part, terms, self._shares() @ terms))

        if not self._setting.slack:
            self._apply()

    def drain(self) -> None:
        while self._in_flight:
            self._apply()

    def mean(self) -> np.ndarray:
        """The workers' weights, weighted by their recent work."""
        return self._shares() @ np.stack(self._weights) if self._work else self._weights[0]

    def _shares(self) -> np.ndarray:
        work = np.sum(self._work, axis=0)
        return (work / work.sum()).astype(np.float32)

    def _apply(self) -> None:
        part, terms, mean = self._in_flight.popleft()
        for rule, weights, own in zip(self._rules, self._weights, terms, strict=True):
            rule.apply(weights, part, Sent.DIFFERENCES, mean.copy(), own)


class Outcome(NamedTuple):
    """The scores at `POINTS` even times, and the steps taken over those that all four workers could take."""

    curve: list[float]
    goodput: float


def simulate(task: Task, setting: Setting, seed: int, duration: int = DURATION) -> Outcome:
    speeds = [min(SPEEDS) if setting.has_equal_steps else speed for speed in SPEEDS[: setting.workers]]
    count = len(speeds)
    learners = [task.learner(task.train[worker::count], setting.rate, seed, worker) for worker in range(count)]
    stream = Stream([learner.weights for learner in learners], setting)
    starts = pass_starts(setting, duration)
    length = len(starts) * setting.period
    steps = np.zeros(count, int)
    curve: list[float] = []

    for index, start in enumerate(starts):
        before = steps.copy()
        for tick in range(setting.period):
            while start + tick >= (len(curve) + 1) * duration / POINTS:
                curve.append(task.score(learners[0], stream.mean()))
            trained = index * setting.period + tick
            for worker, speed in enumerate(speeds):
                while steps[worker] < math.floor((trained + 1) * speed + 1e-9):
                    learners[worker].step(trained / length)
                    steps[worker] += 1
        stream.exchange(steps - before)

    stream.drain()
    curve += [task.score(learners[0], stream.mean())] * (POINTS - len(curve))
    return Outcome(curve, float(steps.sum() / (duration * sum(SPEEDS))))
