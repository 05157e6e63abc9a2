"""Mutants of the arithmetic and of joining, most of which the simulator's drawn seeds alone must catch."""

from tests.mutants.mutant import Mutant

SEEDS = "tests/simulator/test_simulator.py::test_the_invariants_hold"

MUTANTS = (
    Mutant(
        "a stream's means are zero",
        "peers/exchange/diloco.py",
        "sent, average, term)",
        "sent, 0 * average, term)",
        SEEDS,
    ),
    Mutant(
        "a joiner lacks the outer momentum",
        "peers/exchange/parameters.py",
        "{name: arrays[name].copy() for",
        "{name: arrays[name] * (name != 'velocity') for",
        SEEDS,
    ),
    Mutant(
        "a joiner of an all-reduce lacks the outer momentum",
        "peers/all_reduce/rules.py",
        "return rule.vectors()",
        "return {name: one * (name != 'velocity') for name, one in rule.vectors().items()}",
        SEEDS,
    ),
    Mutant(
        "a joiner skips its helper's last round",
        "peers/exchange/parameters.py",
        "round <= self._joined_after",
        "round < self._joined_after",
        SEEDS,
    ),
    Mutant(
        "a joiner keeps its helper's steps",
        "peers/exchange/parameters.py",
        "self.weights.reset(values)",
        "pass",
        SEEDS,
    ),
    Mutant(
        "a round keeps the corrections of other members",
        "peers/exchange/parameters.py",
        "self._skipped.update(self._shifts)",
        "pass",
        SEEDS,
    ),
    Mutant(
        "a worker of an exchange of weights keeps its helper's steps",
        "degan/core/runtime/partial_exchange/runner.py",
        "self._exchange.catch_up(weights)",
        "pass",
        "tests/simulator/test_workers.py::test_a_helpers_steps_count_no_more_than_a_bystanders",
    ),
    Mutant(
        "the pool's sum includes a rejected part",
        "peers/exchange/early_sums.py",
        "if list(map(id, operands)) != list(map(id, vectors)):",
        "if False:",
        "tests/peers/exchange/test_early_sums.py::test_the_results_are_the_same_also_if_a_part_is_rejected",
    ),
    Mutant(
        "a joiner drops the results of its download",
        "peers/all_reduce/exchange.py",
        "results = self._missed + self",
        "results = self",
        SEEDS,
    ),
    Mutant(
        "a failed join keeps the helper's work",
        "peers/membership/arrival.py",
        "self._history.work, self._history.young_until = self._before",
        "_, self._history.young_until = self._before",
        SEEDS,
    ),
    Mutant("a restart forgets its work", "peers/membership/sides.py", 'float(state["work"])', "0.0", SEEDS),
    Mutant(
        "min_peers counts lost peers",
        "peers/membership/roster.py",
        "min_peers - len(self.live_or_finished(0))",
        "min_peers - len(self.incarnations())",
        SEEDS,
    ),
)
