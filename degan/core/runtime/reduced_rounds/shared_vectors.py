"""The shared vectors of rounds without a leader. Each worker holds them, and merges the same means into them.

Invariant: they are bitwise equal at all workers. Each contribution carries their checksum. If the checksums differ, as
after initial weights that were drawn on different processors, the workers average the shared vectors first.
"""

from collections.abc import Callable

import msgspec
import numpy as np

from degan.algorithms import Vectors
from degan.core.runtime.driver import Driver
from degan.core.runtime.program import Program
from degan.core.runtime.reduced_rounds.program import Means, ReducedProgram
from degan.core.runtime.rounds.encoding import RoundEncoding
from degan.core.runtime.rounds.shared_vectors import HeldVectors
from degan.core.runtime.training import Training
from degan.training.optim import names
from peers.all_reduce.group import Group
from peers.all_reduce.layout import Segment
from peers.all_reduce.mean import add_reference, encode_term, measure, reduce_now
from peers.all_reduce.reducer import Result
from peers.codecs.base import as_bytes
from peers.codecs.checksum import checksum
from peers.codecs.feedback import ErrorFeedback


class ReducedVectors(HeldVectors):
    """See `HeldVectors`, except that `merge_means` changes `model` in place.

    Attributes:
        plan: the chunks of an answer.
        feedback: the error feedback of this worker's answers.
    """

    def __init__(self, program: ReducedProgram, training: Training, log: Callable[[str], None]):
        found = program.rehearse(training.learner)
        super().__init__(program, found, training)
        self._settings, self._log = program.settings, log
        self.plan = program.plan(self._learner, found.answer)
        self._shared_plan = program.plan(self._learner, found.given, is_exact=True)
        self.feedback = ErrorFeedback(self.plan.span.size)
        self._repairs = 0

    def new_encoding(self, program: Program) -> RoundEncoding:
        # The shared vectors are not sent, so no codec rounds them.
        mode = msgspec.structs.replace(program.settings.mode, codec="raw")
        return RoundEncoding(msgspec.structs.replace(program.settings, mode=mode), self._learner, self._found)

    def _reference(self, chunk: Segment) -> np.ndarray | None:
        """The shared values from which a chunk of an answer differs little: those of the same name and size."""
        given, start = self._found.given, 0
        for name, size in self._found.answer.items():
            if chunk.span.start < start + size:
                if given.get(name) != size:
                    return None
                return names.split(self.model, given, given)[name][chunk.span.start - start : chunk.span.stop - start]
            start += size
        return None

    def reduce(
        self, group: Group, round: int, answer: np.ndarray, weight: float, note: tuple[int, ...]
    ) -> list[Result]:
        """All-reduce a concatenated answer. The first result has the means. Raises as `Group.collect`."""
        term = encode_term(self.feedback, self.plan, answer, self._reference, weight)
        term.check, term.note = checksum(as_bytes(self.model)), note
        term.measure = measure(group, term, answer, self._reference)
        del answer
        results = [reduce_now(group, round, term)]
        if len({vote.check for vote in results[0].votes.values()}) > 1:
            results.append(self._repair(group, round, term.weight))
        add_reference(results[0], self._reference)
        return results

    def _repair(self, group: Group, round: int, weight: float) -> Result:
        """Average the shared vectors with the weights of the answers, so that the mean of the differences fits them."""
        self._repairs += 1
        if self._repairs == 2:
            self._log(
                f"warning: {self._name}.merge gives different results at different workers, so they average the shared "
                "vectors too, which costs traffic; make it deterministic, or set mode.route: leader"
            )
        term = encode_term(self.feedback, self._shared_plan, self.model, weight=weight)
        result = reduce_now(group, round, term)
        if result.values is not None:
            self.model = result.values
        return result

    def merge_means(self, driver: Driver, result: Result) -> None:
        """Call `merge`, and take the next shared vectors from it. The result's values are given away."""
        assert result.values is not None, "a void round is not merged"
        found, total = self._found, sum(result.weights.values())
        weights = {worker: weight / total for worker, weight in result.weights.items()}
        means = names.split(result.values, found.answer, found.answer)
        result.values = None
        averages = self._round_averages(weights)
        merged = driver.merge(self.by_name(), Means(self._settings, weights, means, driver.needs_only_means))
        self._store(merged)
        if averages is not None:
            averages.correct(self._statistics_in(self.model))

    def _store(self, merged: Vectors) -> None:
        given = self._found.given
        self.check_sizes("merge", merged, given)
        if len(given) == 1 and not self._training.copies:
            (self.model,) = merged.values()
            return

        places = names.split(self.model, given, given)
        # A vector may be a view of another one's place, as when an algorithm keeps the previous model.
        vectors = {
            name: merged[name].copy()
            if any(np.may_share_memory(merged[name], place) for other, place in places.items() if other != name)
            else merged[name]
            for name in given
        }
        for name, place in places.items():
            place[:] = vectors[name]
