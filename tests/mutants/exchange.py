"""Bugs of the exchange: sharers of a mean, parts that leave, the size of an outbox, and applied rounds."""

from tests.mutants.mutant import Mutant

EXCHANGE, INBOX = "peers/exchange/exchange.py", "peers/exchange/inbox.py"
OPTIONS, BACKEND = (
    "degan/core/runtime/partial_exchange/exchange_options.py",
    "degan/core/runtime/partial_exchange/backend.py",
)
GRADIENTS, PARAMETERS = "peers/exchange/gradients.py", "peers/exchange/parameters.py"
RULE, INCARNATIONS = "tests/peers/exchange/test_gradient_rule.py", "tests/peers/exchange/test_gradient_incarnations.py"
WEIGHTS, WEIGHTS_INCARNATIONS = (
    "tests/peers/exchange/test_parameter_rule.py",
    "tests/peers/exchange/test_parameter_incarnations.py",
)
JOINTS = "tests/peers/exchange/test_exchange_joints.py"

RUNNER_TEST = "tests/degan/modes/test_partial_exchange_runner.py::test_"
JOINER_TEST = "tests/peers/exchange/test_exchange_incarnations.py::test_a_joiner_"

MUTANTS = (
    Mutant(
        "a joiner skips its helper's latest admissions",
        EXCHANGE,
        "self._sent.ends.get(progress.applied, 0)",
        "self._sent.ends.get(progress.applied + 1, self._bus.sequence + 1) - 1",
        f"{JOINER_TEST}awaits_another_that_its_helper_has_just_admitted",
    ),
    Mutant(
        "a joiner reads a lost incarnation",
        EXCHANGE,
        " and (p, at.incarnation) not in lost",
        "",
        f"{JOINER_TEST}does_not_apply_the_last_part_of_an_incarnation_that_its_helper_has_lost",
    ),
    Mutant(
        "an attacker keeps its runaway weights",
        "degan/core/runtime/partial_exchange/backend.py",
        "np.copyto(weights, honest, where=~(np.abs(weights) < MAX_HONEST_WEIGHT))",
        "pass",
        f"{RUNNER_TEST}an_attacker_sends_the_attack_in_place_of_its_step_and_does_not_run_away",
    ),
    Mutant(
        "a worker's own failure counts as a failed join",
        "peers/membership/lifecycle.py",
        "self.check()",
        "pass",
        f"{RUNNER_TEST}a_failure_of_the_heartbeat_ends_every_wait_and_is_no_failed_join",
    ),
    Mutant(
        "own delayed: the mean is over n - 1",
        GRADIENTS,
        "scale = np.float32(1 / self._rule.divisor(len(terms)))",
        "scale = np.float32(1 / self._rule.divisor(len(terms) - 1))",
        f"{RULE}::test_with_own_delayed_everyone_gets_the_rounds_of_slack_rounds_ago",
    ),
    Mutant(
        "after a change of parts at the last step the last part never leaves",
        GRADIENTS,
        "if self._newest - self._schedule.since >= parts:",
        "if True:",
        f"{JOINTS}::test_everything_leaves_wherever_in_a_run_the_parts_change",
    ),
    Mutant(
        "references that differ are counted and never made alike",
        PARAMETERS,
        "                self._diverged.add(part)\n",
        "",
        f"{WEIGHTS_INCARNATIONS}::test_references_that_differ_are_seen_and_made_alike",
    ),
    Mutant(
        "without a bound a difference of weights is shared among n - 1",
        PARAMETERS,
        "/ np.float32(1 + max(1, peer_count))",
        "/ np.float32(max(1, peer_count))",
        f"{WEIGHTS}::test_without_a_bound_each_difference_is_shared_among_all",
    ),
    Mutant(
        "weights whose sum overflows become infinite",
        PARAMETERS,
        "if average is None or _has_overflowed(average, max_norm * len(terms)):",
        "if average is None:",
        f"{WEIGHTS_INCARNATIONS}::test_weights_whose_sum_overflows_stay_unchanged",
    ),
    Mutant(
        "a round that a cursor covers is applied once more",
        INBOX,
        "        if message.round <= peer.clock:\n",
        "        if message.round < peer.clock:\n",
        "tests/peers/exchange/test_inbox.py::test_after_a_cursor_covered_rounds_are_replayed_and_missing_ones_counted",
    ),
    Mutant(
        "an outbox has no room for the parts after the last step",
        OPTIONS,
        "return 2 * mode.slack + 3 + parts",
        "return 2 * mode.slack + 3",
        f"{JOINTS}::test_a_worker_that_reads_nothing_for_as_long_as_possible_loses_nothing",
    ),
    Mutant(
        "staleness is always 0",
        EXCHANGE,
        "self._staleness.append(max(0, self._round - item.round))",
        "self._staleness.append(0)",
        f"{JOINTS}::test_staleness_is_in_steps_and_since_the_last_look",
    ),
    Mutant(
        "a correction since a part left happens once more",
        "peers/rules/weights.py",
        "own -= made[0]",
        "pass",
        f"{WEIGHTS}::test_the_weights_are_the_last_average_and_the_own_changes_since",
    ),
    Mutant(
        "a peer dropped while a checkpoint waits shares its mean",
        EXCHANGE,
        "            contributors = self.bound.wait(round, slack=0)\n",
        "            self.bound.wait(round, slack=0)\n",
        f"{INCARNATIONS}::test_a_peer_dropped_while_a_checkpoint_awaits_it_shares_nothing",
    ),
    Mutant(
        "own lookahead: an applied part stays pending",
        GRADIENTS,
        "self._rule.note_applied(own.slice, own.values.view)",
        "pass",
        f"{RULE}::test_the_pending_gradients_are_the_unsent_ones_and_those_in_flight",
    ),
    Mutant(
        "own lookahead: the trial step changes the optimiser",
        "degan/training/optim/optimisers.py",
        "self.moments, self.steps = moments, steps",
        "pass",
        "tests/degan/modes/test_lookahead.py::test_each_gradient_is_taken_after_a_trial_step_with_the_pending_ones",
    ),
    Mutant(
        "own lookahead: alternating updates are simultaneous",
        "degan/core/runtime/training.py",
        "if self._alternates_by_trial:",
        "if False:",
        "tests/degan/modes/test_lookahead.py::test_alternating_updates_of_one_worker_are_those_of_the_local_mode",
    ),
    Mutant(
        "own delayed: our own gradient decides whether a step is applied",
        BACKEND,
        'self._training.has_usable_gradient &= self._mode.own == "immediate"',
        "pass",
        "tests/degan/modes/test_partial_exchange_mode.py::test_gradients_step_by_step",
    ),
)
