"""Partial exchange by all-reduce. It has the methods of `peers.exchange.exchange.Exchange`, which describes them.

    round t:  wait for the result of round t - slack -> apply it -> submit part t mod parts

One round's transfer runs behind the next `slack` steps. A round that admits a joiner is synchronous, so that the
helper's state includes everything that was sent before; in a stream (`Options.outer`) it is not, see `Group`.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any

import numpy as np

from peers.all_reduce.checkpoint import group_state, load_group_state
from peers.all_reduce.gradients import GradientTerms
from peers.all_reduce.group import Group, Load, MakeState
from peers.all_reduce.layout import Plan, ReduceLayout
from peers.all_reduce.mean import unweighted
from peers.all_reduce.reducer import Result
from peers.all_reduce.rules import Rule, Values, WeightChunks
from peers.all_reduce.transfer import Term, WeightedReduce
from peers.bus.interface import Bus
from peers.bus.states import Vectors
from peers.exchange.options import Options
from peers.membership.start import Start
from peers.rules.contributions import Contributions
from peers.rules.gradients import GradientRule
from peers.rules.remote import Remote
from peers.rules.weights import Sent, WeightRule
from peers.vectors.buffers import BufferPool
from peers.vectors.reduce import weighted_mean

# The prefix of the rule's vectors, beside the caller's.
RULE = "rule."


def sends_differences(plans: Sequence[Plan], slack: int) -> bool:
    """Whether weights are sent as differences from a reference; see `peers.all_reduce.rules`."""
    return slack > len(plans) or not all(plan.is_exact for plan in plans)


def differs_after_round(plans: Sequence[Plan], slack: int) -> bool:
    """Whether the workers' weights may differ after a synchronous round, so that a joiner needs the shared ones."""
    return sends_differences(plans, slack) or len(plans) > 1


class ReducedExchange:
    """One worker's side of the exchange of a vector.

    Args:
        plans: one for each part of the vector, in order.
        initial: the initial vector of every worker, float32 (size,); used only for parameters.
        options: `slack` must be a number, and `reduce` one of `peers.all_reduce.mean.RULES`.
        reduce: replaces `options.reduce`.

    Attributes:
        weight: the weight of this worker's contributions.
        work: in a stream, that of the pass before the next `exchange`.
        contributors: the workers in the latest result that was applied.
        pending: for `own: lookahead`; else None.
    """

    def __init__(
        self,
        bus: Bus,
        layout: ReduceLayout,
        plans: Sequence[Plan],
        initial: np.ndarray,
        options: Options,
        log: Callable[[str], None],
        reduce: WeightedReduce | None = None,
    ):
        assert options.slack is not None, "an all-reduce needs a staleness bound"
        self._slack, self._plans = options.slack, plans
        self._exact_plans = [plan.exact() for plan in plans]
        is_gradient = options.exchange == "gradients"
        rule = "sum" if is_gradient and options.reduce == "mean" else options.reduce
        is_stream = options.outer is not None
        reduce = reduce or (weighted_mean if is_stream and rule == "mean" else unweighted(rule, options.byzantine))
        self._group = Group(bus, layout, reduce, options, log, self._slack if is_stream else None)
        self.roster = self._group.roster
        self.divergence = self._group.divergence
        self.pending: np.ndarray | None = None
        self._rule = self._gradient_rule(options) if is_gradient else self._weight_rule(initial, options)
        self._stream = self._rule if is_stream and isinstance(self._rule, WeightChunks) else None
        # The results that have arrived during this worker's download.
        self._missed: list[Result] = []
        self.weight = self.work = 1.0
        self.contributors: tuple[int, ...] = ()
        self._round = self._first_members = 0
        self._restored: list[tuple[int, Term]] = []
        self._staleness: list[int] = []

    def _gradient_rule(self, options: Options) -> Rule:
        rule = GradientRule(self._plans[-1].span.stop, options.own, options.reduce == "mean", BufferPool(0))
        self.pending = rule.pending
        return GradientTerms(rule, len(self._plans), lambda: self._first_members)

    def _weight_rule(self, initial: np.ndarray, options: Options) -> Rule:
        is_relative = sends_differences(self._plans, self._slack)
        differs = differs_after_round(self._plans, self._slack)
        rule = WeightRule(initial if differs or options.outer else None, options.outer)
        stream = Contributions(rule, [plan.span for plan in self._plans], is_relative) if options.outer else None
        return WeightChunks(rule, is_relative, differs, stream)

    @property
    def weight_rule(self) -> WeightRule:
        assert self._stream is not None, "only a stream has one"
        return self._stream.weights

    def _plan(self, round: int) -> Plan:
        return self._plans[(round - 1) % len(self._plans)]

    # --- start --------------------------------------------------------------------------------

    def start(
        self,
        start: Start,
        round: int,
        sizes: dict[str, int] | None = None,
        load: Load | None = None,
        unwanted: Collection[str] = (),
    ) -> int:
        def adopt(vectors: Vectors, values: dict[str, Any]) -> None:
            assert load is not None, "a join needs a load function"
            self._rule.load_state(_rule_vectors(vectors))
            load({name: vector for name, vector in vectors.items() if not name.startswith(RULE)}, values)

        rule_sizes = {RULE + name: vector.size for name, vector in self._rule.shared().items()}
        sizes = (sizes or {}) | rule_sizes
        # In a stream, the admission of another joiner may come first.
        delay = 3 * self._slack if self._stream else self._slack
        follow = self._follow if self._stream else None
        self._round = self._group.start(start, round, sizes, adopt, delay, follow, unwanted)
        self._first_members = 1 + len(self._group.members())
        self._rule.set_in_flight([term for _, term in self._restored])
        while self._restored:
            self._group.submit(*self._restored.pop(0))
        return self._round

    def _follow(self) -> None:
        """Pass the rounds that a member has reached, with empty contributions."""
        while self._group.has_begun(round := self._group.started_after + 1):
            self._round = round
            self._group.announce(round, is_following=True)
            self._missed += self._group.collect(round - self._slack)
            self._missed += self._submit(Term(self._plan(round), [], 0.0), is_synchronous=not self._slack)

    def catch_up(self, values: Values) -> None:
        if isinstance(self._rule, WeightChunks):
            self._rule.weights.reset(values)
        if self._stream:
            results = self._missed + self._group.collect(self._group.downloaded)
            self._missed = []
            self._stream.ahead_until = self._group.downloaded + self._slack
            self._stream.apply(values, [one for one in results if one.operation.round > self._group.downloaded])

    def admit_alone(self) -> None:
        """For a worker that runs no round without a peer: admit joiners without one. Call `serve` afterwards."""
        if self._group.admit_alone(self._round):
            self._rule.set_in_flight([])

    def serve(self, make_state: MakeState) -> None:
        def with_rule(shared: Vectors) -> tuple[Vectors, dict[str, Any]]:
            vectors, values = make_state()
            return vectors | {RULE + name: vector for name, vector in shared.items()}, values

        if (stream := self._stream) is not None:
            self._group.serve_stream(lambda results: with_rule(stream.shared_after(results)))
        else:
            self._group.serve(lambda: with_rule(self._rule.shared()))

    def is_held_up(self) -> bool:
        due = self._round + 1 - self._slack
        return any(one.result is None and one.operation.round <= due for one in self._group.pending)

    # --- one round ----------------------------------------------------------------------------

    def exchange[Vector: np.ndarray | Remote](
        self, values: Vector, is_sync_point: Callable[[], bool] = lambda: False
    ) -> Vector:
        """`is_sync_point` marks the last round, which admits nobody; it must give the same answer at all workers."""
        round = self._round = self._round + 1
        if self._stream:
            self._group.announce(round, is_following=False)
            self._stream.turn = round, self.work
        self._rule.growth = self.divergence.growth
        results = self._collect(round - self._slack)
        is_last = is_sync_point()
        has_joiners = any(vote.joiners for result in results for vote in result.votes.values())
        is_synchronous = is_last or (has_joiners and not self._stream) or not self._slack

        def submit(term: Term) -> list[Result]:
            newer = self._submit(term, is_synchronous)
            results.extend(newer)
            return newer

        self._rule.run(values, self._plan(round), list(results), submit, is_synchronous)
        if not is_last:
            self._group.admit(results, round)
        return values

    def align(self, values: np.ndarray) -> bool:
        """Run a synchronous round that sends all weights exactly; returns whether the workers hold the same now."""
        self._round += 1
        self._rule.growth = self.divergence.growth
        results: list[Result] = []

        def submit(term: Term) -> list[Result]:
            newer = self._submit(term, is_synchronous=True)
            results.extend(newer)
            return newer

        self._rule.flush(values, self._exact_plans, submit)
        self._group.admit(results, self._round)
        return bool(results[-1].weights)

    def _submit(self, term: Term, is_synchronous: bool) -> list[Result]:
        term.weight *= self.weight
        self._group.submit(self._round, term)
        return self._collect(self._round) if is_synchronous else []

    def _collect(self, round: int) -> list[Result]:
        results = self._group.collect(round)
        for result in results:
            self.contributors = tuple(result.weights)
            self._staleness.append(self._round - result.operation.round)
        return results

    def complete(self) -> None:
        """Nothing to wait for: `state` has the contributions in flight."""

    def average(self, values: np.ndarray) -> np.ndarray:
        return self._group.average(self._round, values)

    def ask_to_stop(self, step: int) -> None:
        self._group.ask_to_stop(step + 1 + self._slack)

    # --- end ----------------------------------------------------------------------------------

    def finish[Vector: np.ndarray | Remote](self, values: Vector) -> Vector | None:
        needs_flush = self._rule.needs_flush or bool(self._group.pending)
        if needs_flush:
            self._round += 1
            self._rule.flush(values, self._exact_plans, lambda term: self._submit(term, is_synchronous=True))
        self._group.finish(self._round)
        return values if needs_flush else None

    def finish_pending(self, values: np.ndarray) -> None:
        """Apply the rounds in flight to weights, and finish without a further one, which the others might not run."""
        assert isinstance(self._rule, WeightChunks), "gradients are flushed"
        self._rule.apply(values, self._collect(self._round))
        self._group.finish(self._round)

    def finish_anytime(self, values: np.ndarray) -> None:
        """End a stream whose last round nobody knows: as `finish` if all end now, else with the shared weights."""
        assert self._stream is not None, "only a stream has shared weights"
        is_equal = not self._stream.needs_flush and not self._group.pending
        self._stream.apply(values, self._collect(self._round))
        if not is_equal:
            # To a worker that continues, this is an empty contribution of its next round.
            self._round += 1
            (asked,) = self._submit(Term(self._plan(self._round), [], 0.0, note=(Sent.FINAL.value,)), True)
            if all(vote.note == asked.term.note for vote in asked.votes.values()):
                self._stream.flush(values, self._exact_plans, lambda term: self._submit(term, is_synchronous=True))
        values[:] = self._stream.weights.shared
        self._group.finish(self._round)

    def leave(self, is_resumable: bool = False) -> None:
        self._group.leave(self._round)

    def close(self) -> None:
        self._group.close()

    # --- state and statistics -----------------------------------------------------------------

    def state(self) -> tuple[Vectors, dict[str, Any]]:
        arrays, values = group_state(self._group)
        return arrays | self.interim_state()[0], values

    def interim_state(self) -> tuple[Vectors, dict[str, Any]]:
        return {RULE + name: vector for name, vector in self._rule.state().items()}, {"drops_in_flight": True}

    def load_state(self, arrays: Vectors, values: dict[str, Any]) -> None:
        self._rule.load_state(_rule_vectors(arrays))
        if values.get("drops_in_flight") and isinstance(self._rule, GradientTerms):
            self._rule.drop_in_flight()
        self._restored = load_group_state(self._group, arrays, values, self._plan)

    def note_loaded(self, weights: Values) -> None:
        if isinstance(self._rule, WeightChunks):
            self._rule.weights.complete(weights)

    def stats(self) -> dict[str, Any]:
        staleness, self._staleness = self._staleness, []
        peers = self.roster.peers
        stream = self._stream and self._stream.stream
        return {
            **self._group.stats(),
            **({"void_rounds": stream.void_rounds} if stream else {}),
            "staleness_mean": sum(staleness) / len(staleness) if staleness else 0.0,
            "staleness_max": max(staleness, default=0),
            "behind": {str(peer): max(0, self._round - peers[peer].clock) for peer in self._group.members()},
            "parts": len(self._plans),
        }


def _rule_vectors(vectors: Vectors) -> Vectors:
    return {name.removeprefix(RULE): vector for name, vector in vectors.items() if name.startswith(RULE)}
