"""The rehearsal: a dry run of a few steps of an algorithm, without networks or data, to find out what it sends.

An algorithm does not declare its vectors. A stand-in learner has the real sizes and returns constants, so the rehearsal
is fast, has no side effects, and finds errors in user code before the workers meet.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import numpy as np

from degan.algorithms import AllExchange, GraphExchange, OnAll, OnEnd, OnGraph, Received, Vectors
from degan.core.runtime.driver import Driver
from degan.core.runtime.training import check_vector
from degan.data.base import Batch
from degan.errors import UsageError
from degan.settings.schema.modes import RoundSettings
from degan.settings.schema.modes.base import ModeSettings

Sizes = dict[str, int]
# Turns the only answer of a round into the argument of `merge`.
Alone = Callable[[Vectors], Received]


class Rehearsal(NamedTuple):
    """The vectors that an algorithm sends.

    Attributes:
        given: the sizes, by name, of the vectors of an exchange, the shared vectors of rounds, or the final bundle.
        exchanges: the number of exchanges per step.
        is_direct: whether each neighbour is sent different vectors.
        is_offered: whether a vector is sent only when it has changed.
        asked: the vectors that a cohort gets; None if it gets the shared vectors.
        answer: the vectors of an answer.
        leader_trains: whether the leader takes steps of its own optimiser as it merges the answers.
    """

    given: Sizes
    exchanges: int = 1
    is_direct: bool = False
    is_offered: bool = False
    asked: Sizes | None = None
    answer: Sizes = {}
    leader_trains: bool = False


# For workers that train alone.
NO_EXCHANGE = Rehearsal({}, exchanges=0)


class NoPeers(AllExchange, GraphExchange):
    """The other workers in a rehearsal: each exchange is noted, and returns the worker's own vectors."""

    def __init__(self) -> None:
        self.exchanges: list[Rehearsal] = []

    def combine(self, gradient: np.ndarray) -> np.ndarray:
        self.exchanges.append(Rehearsal(sizes_of({"gradients": gradient})))
        return gradient.copy()

    def agree(self, model: np.ndarray) -> np.ndarray:
        self.exchanges.append(Rehearsal(sizes_of({"parameters": model})))
        return model.copy()

    def exchange(self, each: Callable[[int], Vectors] | None, vectors: Vectors) -> Received:
        if each is None:
            self.exchanges.append(Rehearsal(sizes_of(vectors)))
            return received_from_self(vectors).with_flows(
                lambda received, name: np.zeros_like(received.mean(name)), lambda: 0
            )

        if not callable(each):
            raise ValueError("each vector needs a name, as in exchange(model=self.model)")
        # As in a real run, the neighbours' vectors come first, and then our own.
        sizes_of(each(1))
        own = each(0)
        self.exchanges.append(Rehearsal(sizes_of(own), is_direct=True))
        return received_from_self(own)

    def degrees(self) -> tuple[int, int]:
        return 1, 1

    def offer(self, vectors: Vectors) -> Received:
        self.exchanges.append(Rehearsal(sizes_of(vectors), is_offered=True))
        return received_from_self(vectors)


def run(
    driver: Driver, mode: ModeSettings, no_peers: NoPeers, next_batch: Callable[[], Batch], steps: int, alone: Alone
) -> Rehearsal:
    """Rehearse an algorithm that trains a `StandIn`, and exchanges with `no_peers`. Raises UsageError."""
    with np.errstate(all="ignore"):
        shared = driver.start({})
        driver.state()
        if isinstance(driver.algorithm, OnEnd):
            return _rehearse_end(driver, mode, next_batch, steps)
        if isinstance(mode, RoundSettings):
            return _rehearse_rounds(driver, mode.algorithm, shared, next_batch, steps, alone)
        per_step = []
        for step in range(1, steps + 1):
            no_peers.exchanges.clear()
            driver.step(step, next_batch)
            driver.state()
            per_step.append(list(no_peers.exchanges))
    rehearsal = _check_same_exchanges(mode.algorithm, per_step)
    if rehearsal == NO_EXCHANGE and isinstance(driver.algorithm, OnGraph | OnAll):
        raise UsageError(
            f"{mode.algorithm}: a step exchanges nothing; add an exchange, or subclass Algorithm directly to train "
            "without communication"
        )
    return rehearsal


def _check_same_exchanges(name: str, steps: list[list[Rehearsal]]) -> Rehearsal:
    """Check that all steps make the same exchanges, and summarise them. Raises UsageError."""
    for number, exchanges in enumerate(steps, start=1):
        if len(exchanges) != len(steps[0]):
            raise UsageError(
                f"{name}: step 1 has {len(steps[0])} exchanges, and step {number} has {len(exchanges)}; "
                "each step must have the same number, because the neighbours wait for each of them"
            )
        for one in exchanges:
            if one != steps[0][0]:
                raise UsageError(
                    f"{name}: one exchange has {_listed(steps[0][0].given)}, and another one {_listed(one.given)}; "
                    "each exchange must have the same vectors"
                )
    if not steps[0]:
        return NO_EXCHANGE
    return steps[0][0]._replace(exchanges=len(steps[0]))


def _rehearse_rounds(
    driver: Driver, name: str, shared: Any, next_batch: Callable[[], Batch], steps: int, alone: Alone
) -> Rehearsal:
    """Rehearse rounds with a worker that leads and is its own cohort. Raises UsageError."""
    training = driver.training
    sizes = returned_sizes(name, "start", shared)
    per_round = []
    leader_trains = False
    for step in range(1, steps + 1):
        driver.begin(step, next_batch)
        cohort = driver.choose([0])
        if not isinstance(cohort, Collection) or not set(cohort) <= {0}:
            raise UsageError(f"{name}.choose returns {cohort!r}; expected some of the given workers")
        driver.set_cohort(cohort)
        asked = driver.ask(shared)
        answer = driver.answer(asked)
        asked_sizes = None if asked is shared else returned_sizes(name, "ask", asked)
        per_round.append(Rehearsal(sizes, asked=asked_sizes, answer=returned_sizes(name, "answer", answer)))
        steps_before = training.optimiser_steps.total()
        shared = driver.merge(shared, alone(answer))
        leader_trains = leader_trains or training.optimiser_steps.total() > steps_before
        merged = returned_sizes(name, "merge", shared)
        if step == steps:
            # A mistake here would show only at the first fault.
            driver.on_unmerged()
        if merged != sizes:
            raise UsageError(
                f"{name}: start and merge must return the same vectors, but start returns {_listed(sizes)} and merge "
                f"{_listed(merged)}"
            )
        if per_round[-1] != per_round[0]:
            raise UsageError(f"{name}: ask and answer must return the same names and sizes in each round")
        driver.state()
    return per_round[0]._replace(leader_trains=leader_trains)


def _rehearse_end(driver: Driver, mode: ModeSettings, next_batch: Callable[[], Batch], steps: int) -> Rehearsal:
    """Rehearse a few steps and the final exchange, without vectors from other workers. Raises UsageError."""
    found: list[Sizes] = []
    for step in range(1, steps + 1):
        driver.step(step, next_batch)
        vectors = driver.give()
        found.append(returned_sizes(mode.algorithm, "give", vectors))
        if found[-1] != found[0]:
            raise UsageError(
                f"{mode.algorithm}.give: {_listed(found[0])} after step 1, and {_listed(found[-1])} after step {step}; "
                "the names and sizes must not depend on the step"
            )
    if mode.is_own:
        # A mistake here would show after hours of training. The built-in `finish` methods may be slow.
        driver.begin(steps + 1, next_batch)
        driver.finish(received_from_self(vectors))
        driver.state()
    return Rehearsal(found[0])


def received_from_self(vectors: Vectors) -> Received:
    """The result of an exchange in which nobody else has taken part."""
    copies = copy_vectors(vectors)
    return Received({0: 1.0}, {0: 0}, lambda worker: copy_vectors(copies), lambda name: copies[name].copy())


def copy_vectors(vectors: Vectors) -> dict[str, np.ndarray]:
    return {name: vector.copy() for name, vector in vectors.items()}


def returned_sizes(name: str, method: str, vectors: Any) -> Sizes:
    """The sizes of the vectors that a method has returned. Raises UsageError."""
    try:
        return sizes_of(vectors)
    except ValueError as error:
        raise UsageError(f"{name}.{method} returns an invalid value: {error}") from None


def sizes_of(vectors: Any) -> Sizes:
    """The number of values by name. Raises ValueError: this is not a dict of vectors."""
    if not isinstance(vectors, Mapping) or not vectors:
        raise ValueError(
            f"expected vectors by name, got {'none' if isinstance(vectors, Mapping) else type(vectors).__name__}"
        )
    for name, vector in vectors.items():
        check_vector(vector, name)
        if not vector.size:
            raise ValueError(f"{name} has no values")
    return {name: vector.size for name, vector in vectors.items()}


def _listed(sizes: Sizes) -> str:
    return ", ".join(f"{name} ({size:,} values)" for name, size in sizes.items())
