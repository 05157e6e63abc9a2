"""Mutants of gossip: its averages, the noise, absences, and the norm gate between neighbours."""

from tests.mutants.mutant import Mutant

RUNNER, RELEASE, CHANNEL = (
    f"degan/core/runtime/graph/{name}.py" for name in ("averages", "outgoing_pipeline", "channel")
)
NOISE, CHURN = "peers/vectors/noise.py", "peers/graphs/churn.py"
TESTS = "tests/degan/modes/test_gossip.py::"
OF_NOISE = "tests/peers/vectors/test_noise.py::"
OF_CHURN = "tests/peers/graphs/test_churn.py::"
RETURNS = "tests/peers/neighbours/test_returns.py::"

MUTANTS = (
    Mutant(
        "a worker forgets what its codec drops",
        "peers/neighbours/sharing.py",
        "mixed += np.float32(1 - own)",
        "mixed += np.float32(0)",
        "tests/peers/neighbours/test_sharing.py::test_a_vector_without_a_reference_keeps_what_its_codec_drops",
    ),
    Mutant(
        "chebyshev has one weight for all rounds",
        RUNNER,
        "return 2 / (2 - rho**2) if iteration == 1 else 1 / (1 - rho**2 * weight / 4)",
        "return 2 / (2 - rho**2)",
        f"{TESTS}test_chebyshev_is_the_polynomial_of_the_graphs_weights",
    ),
    Mutant(
        "the noise of a seed is the same in each step",
        RELEASE,
        '(spawn_seed(seed, "noise", self._worker, *extra_keys), step)',
        '(spawn_seed(seed, "noise", self._worker, *extra_keys), 1)',
        "tests/degan/test_golden.py::test_a_kept_run_goes_on_to_the_weights_of_the_undisturbed_one",
    ),
    Mutant(
        "the noise of a step is never taken back",
        RELEASE,
        "            noisy -= self.last_noise\n",
        "            pass\n",
        f"{TESTS}test_the_noise_of_muffliato_is_averaged_away_and_that_of_zip_cancels",
    ),
    Mutant(
        "a long step is not clipped",
        RELEASE,
        "change * np.float32(self._clip / length)",
        "change * np.float32(1)",
        f"{TESTS}test_a_step_is_clipped_to_the_norm",
    ),
    Mutant(
        "running statistics stay with their worker",
        CHANNEL,
        "return VectorParts(mixed, states.mix(accepted, own.statistics, self._statistics))",
        "return VectorParts(mixed, own.statistics)",
        f"{TESTS}test_running_statistics_are_averaged_with_the_weights",
    ),
    Mutant(
        "an absent worker is averaged with those that are here",
        RUNNER,
        "            absent = range(self._workers)\n",
        "            pass\n",
        f"{TESTS}test_workers_that_sit_a_step_out_keep_their_weights_and_the_mean",
    ),
    Mutant(
        "a vector that has not changed travels again",
        "degan/core/runtime/graph/offers.py",
        "if not encoding.update(vectors[name]) and self._versions[name]:",
        "if not encoding.update(vectors[name]) and False:",
        "tests/degan/modes/test_own_on_graph.py::test_an_offered_vector_travels_only_when_it_has_changed",
    ),
    Mutant(
        "a worker that returns forgets its own state",
        "degan/core/runtime/graph/offers.py",
        "rounds, keeps_own = 1, True",
        "rounds, keeps_own = 1, False",
        "tests/degan/modes/test_own_on_graph.py::test_a_worker_that_returns_goes_on_with_its_own_state",
    ),
    Mutant(
        "the vectors of an exchange change with the next one",
        "degan/core/runtime/graph/averages.py",
        "            newest.keep()\n",
        "            pass\n",
        "tests/degan/modes/test_own_on_graph.py::test_results_that_an_author_keeps_stay_as_they_were",
    ),
    Mutant(
        "noises cancel only where all weights are equal",
        NOISE,
        "np.float32(scale / weights[receiver])",
        "np.float32(scale / largest)",
        f"{OF_NOISE}test_the_noises_of_all_workers_leave_the_mean_of_the_network_alone",
    ),
    Mutant(
        "absences depend on the steps that were asked for",
        CHURN,
        "        while self._step < step:\n            self._step += 1\n",
        "        while self._step < step:\n            self._step = step\n",
        f"{OF_CHURN}test_all_workers_know_the_same_absences_whenever_they_ask",
    ),
    Mutant(
        "all rounds of a step are compared with each other",
        "peers/neighbours/weighing.py",
        "round_in_step = round % self._rounds_per_step",
        "round_in_step = 0",
        f"{TESTS}test_a_worker_with_one_neighbour_takes_its_state_in_every_round",
    ),
    Mutant(
        "a neighbour that was away may come back with any state",
        "peers/neighbours/weighing.py",
        "norm <= steps_away * self._update_filter.limit(part, peer)",
        "norm < 1e30",
        f"{RETURNS}test_a_neighbour_whose_state_is_far_too_far_away_is_banned",
    ),
)
