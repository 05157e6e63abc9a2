"""An `OnRounds` algorithm without a leader: what `merge` gets, how answers are sent, and what is refused."""

from collections.abc import Iterable, Iterator, Mapping
from typing import NoReturn

import numpy as np

from degan.algorithms import OnRounds, Received, Vectors
from degan.core.runtime.carry import Carry
from degan.core.runtime.driver import Driver
from degan.core.runtime.program import Program
from degan.core.runtime.rehearsal import Rehearsal, Sizes
from degan.core.runtime.requirements import Requirements, float_bytes
from degan.errors import UsageError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.federated import Federated
from degan.training.learner.codecs import build_codec, model_codec
from degan.training.learner.protocol import Learner
from degan.training.optim import names
from degan.utils.integer_vectors import holds_integers
from peers.all_reduce.layout import Plan, Segment
from peers.types import Slice

FIX = "set mode.route: leader"


class Means(Received):
    """The answers of a round, of which only the means exist.

    Args:
        means: by name; they belong to this object.
        may_share: whether the algorithm asks for each mean once, so that it needs no copy.
    """

    def __init__(self, settings: Experiment, weights: Mapping[int, float], means: Vectors, may_share: bool = False):
        super().__init__(weights, dict.fromkeys(weights, 0), self._refuse, self._refuse)
        self._mode, self._means, self._may_share = settings.mode_as(Federated), means, may_share

    def _refuse(self, _: object) -> NoReturn:
        raise UsageError(
            f"{self._mode.algorithm}.merge reads single answers, which no worker has with mode.route: all_reduce; use "
            f"only answers.mean(name), or with mode.weighting: uniform answers.sum(name), or {FIX}"
        )

    def mean(self, name: str) -> np.ndarray:
        return self._means[name] if self._may_share else self._means[name].copy()

    def sum(self, name: str, workers: Iterable[int] | None = None) -> np.ndarray:
        is_weighted = self._mode.weighting != "uniform" and self._mode.reduce == "mean"
        if is_weighted or (workers is not None and sorted(workers) != list(self.weights)):
            self._refuse(name)
        return self._means[name] * np.float32(len(self.weights))

    def __contains__(self, worker: object) -> bool:
        return worker in self.weights

    def keep(self) -> None:
        """Their memory is never reused."""


class ReducedProgram(Program):
    """See `Program`. Every worker runs `ask` and `merge`."""

    def _rehearsed_answers(self, answer: Vectors) -> Received:
        self._check_floats("answer", answer)
        return Means(self.settings, {0: 1.0}, answer)

    def _check(self, driver: Driver, found: Rehearsal) -> None:
        algorithm, name = driver.algorithm, self.settings.mode.algorithm
        assert isinstance(algorithm, OnRounds), "the settings have this route only in rounds"
        self._check_floats("start", found.given)
        conflicts = {
            "choose selects a cohort": type(algorithm).choose is not OnRounds.choose,
            "swapped passes a network on": bool(algorithm.swapped),
            "merge takes steps of a leader's optimiser": found.leader_trains,
        }
        for conflict, is_given in conflicts.items():
            if is_given:
                raise UsageError(f"{name}.{conflict}, which mode.route: all_reduce cannot do; {FIX}")

    def _check_floats(self, method: str, vectors: Iterable[str]) -> None:
        if any(map(holds_integers, vectors)):
            name = self.settings.mode.algorithm
            raise UsageError(f"{name}.{method} returns integers, and mode.route: all_reduce averages float32; {FIX}")

    def plan(self, learner: Learner, sizes: Sizes, is_exact: bool = False) -> Plan:
        """The chunks of concatenated vectors. Running statistics and optimiser state are always sent exactly."""
        raw, codec = build_codec("raw"), model_codec(self.settings, learner)
        codec = raw if is_exact else codec
        segments: list[Segment] = []
        for size, is_state in self._spans(learner, sizes):
            start = segments[-1].span.stop if segments else 0
            if size:
                segments.append(
                    Segment(Slice(start, start + size), raw if is_state and not codec.is_exact else codec, is_state)
                )
        return Plan(segments, self.settings.workers)

    def _spans(self, learner: Learner, sizes: Sizes) -> Iterator[tuple[int, bool]]:
        """The size of each consecutive span, and whether it holds a network's state instead of its weights."""
        has_moments = self.settings.mode_as(Federated).optimiser_state == "average"
        for name, size in sizes.items():
            if name == names.MODEL:
                inner = names.model_vectors(learner.sizes, has_moments)
            else:
                inner = names.network_vectors(learner.sizes, name, has_moments=False)
            if names.size_of(learner.sizes, inner) == size:
                yield from ((learner.sizes[one], one != names.network_of(one)) for one in inner)
            else:
                yield size, False

    def requirements(self, learner: Learner) -> Requirements:
        """What a worker needs: one round's chunks, and the state for one joiner. Raises as `rehearse`."""
        found = self.rehearse(learner)
        round_bytes = self.plan(learner, found.answer).payload_bytes
        averages = {name: learner.sizes[name] for name in names.ema_vectors(learner.sizes)}
        return Requirements(
            outbox_bytes=round_bytes,
            state_bytes=float_bytes(found.given) + float_bytes(averages | Carry(self.settings, learner).sizes),
            step_bytes=-(-2 * round_bytes // self.settings.workers),
        )
