"""Mutants of averaging and exchange that show only when several options meet."""

from tests.mutants.mutant import Mutant

DRAWS = "tests/peers/draws/test_draws.py::test_every_round_of_a_draw_equals_the_reference"

MUTANTS = (
    Mutant(
        "a joiner's reference is the array that its caller updates",
        "peers/all_reduce/averaging.py",
        'values.copy() if facts["is_reference"]',
        'values if facts["is_reference"]',
        DRAWS,
    ),
    Mutant(
        "after a resume, the terms in flight are sent twice",
        "peers/all_reduce/exchange.py",
        "        self._rule.set_in_flight([term for _, term in self._restored])\n",
        "",
        DRAWS,
    ),
    Mutant(
        "a worker's weight is ignored under a slack",
        "peers/all_reduce/exchange.py",
        "        term.weight *= self.weight\n",
        "",
        DRAWS,
    ),
    Mutant(
        "all parts share one residual",
        "peers/codecs/feedback.py",
        "self.residual[chunk.start : chunk.stop]",
        "self.residual[: chunk.size]",
        DRAWS,
    ),
    Mutant(
        "a gradient that is left out counts in the divisor",
        "peers/all_reduce/gradients.py",
        "self._contributors = len(result.weights)",
        "self._contributors = len(result.votes)",
        DRAWS,
    ),
    Mutant(
        "a joiner corrects one disagreement with each of its helper's rounds in flight",
        "peers/exchange/parameters.py",
        "average -= shift[1]",
        "pass",
        DRAWS,
    ),
    Mutant(
        "error feedback makes a variance negative",
        "peers/codecs/differences.py",
        "np.maximum(residual, lowest)",
        "residual",
        "tests/peers/codecs/test_differences.py::test_a_variance_stays_positive_whatever_is_owed",
    ),
)
