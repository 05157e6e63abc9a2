"""Mutants of the modes with a leader: federated rounds, MD-GAN, and the needs of both."""

from tests.mutants.mutant import Mutant

LEADER = "degan/core/runtime/rounds/leader.py"
STATE = "degan/core/runtime/rounds/leader_state.py"
SHARED = "degan/core/runtime/rounds/shared_vectors.py"
COHORT = "degan/core/runtime/rounds/selection.py"
LAYOUT = "degan/core/runtime/rounds/layout.py"
DISCRIMINATORS = "degan/modes/multi_discriminator.py"
BY_HAND = "tests/degan/modes/test_federated_by_hand.py::test_"
PARTS = "tests/degan/modes/test_leader_based.py::test_"
MD_BY_HAND = "tests/degan/modes/test_multi_discriminator_by_hand.py::test_"

MUTANTS = (
    # --- federated rounds ---
    Mutant(
        "the quorum is rounded down: one of three answers is the model",
        "degan/core/runtime/rounds/selection.py",
        "return math.ceil(round(",
        "return math.floor(round(",
        f"{BY_HAND}a_void_round_leaves_model_average_and_steps_as_they_were",
    ),
    Mutant(
        "the moving average takes a round as one step",
        SHARED,
        "self._learner.average((0, self._learner.size), new_steps)",
        "self._learner.average((0, self._learner.size))",
        f"{BY_HAND}rounds_are_the_weighted_mean_of_plain_adam_steps",
    ),
    Mutant(
        "a worker outside of a cohort goes on with its own count of Adam's steps",
        SHARED,
        "new_steps, self.steps = max(0, steps - self.steps), steps",
        "new_steps = self._training.steps\n        self.steps += new_steps",
        f"{BY_HAND}a_worker_outside_the_cohort_goes_on_where_the_model_is",
    ),
    Mutant(
        "a successor goes on from the model that it happens to have",
        SHARED,
        "newest is None or version_of(newest) <= self.version else",
        "True else",
        "tests/degan/modes/test_leader_based.py::test_a_successor_that_reads_no_models_gets_the_newest_one_when_it_begins_to_lead",
    ),
    Mutant(
        "a successor takes any model that a member gives",
        "degan/core/runtime/rounds/recovery.py",
        "received is not None and digest_of(received.values) == digest",
        "received is not None",
        "tests/degan/modes/test_leader_based.py::test_a_model_of_another_digest_is_not_taken_and_the_loss_is_said",
    ),
    Mutant(
        "with half precision the model never changes",
        "degan/core/runtime/rounds/shared_vectors.py",
        "return merged",
        "return merged if self.encoding.reference is None else self.model",
        f"{BY_HAND}with_half_precision_the_rounds_are_nearly_those_of_float32",
    ),
    Mutant(
        "divergence is from those that answered, not from everybody",
        COHORT,
        "self._histograms(sorted(self._peer_infos)) if",
        "self._histograms(workers) if",
        f"{BY_HAND}answers_weigh_by_their_divergence_from_everybodys_histogram",
    ),
    Mutant(
        "a slow worker finds no model of the round before",
        LAYOUT,
        'KEPT_ROUNDS = {"round_start": 2,',
        'KEPT_ROUNDS = {"round_start": 1,',
        f"{PARTS}models_are_kept_as_long_as_somebody_may_read_them",
    ),
    # --- both modes ---
    Mutant(
        "workers that still catch up are asked",
        LEADER,
        "{*self._rounds.roster.members(), *mine}",
        "{*self._rounds.roster.live(), *mine}",
        f"{PARTS}a_worker_that_catches_up_is_not_asked_and_its_new_incarnation_claims_anew_what_it_holds",
    ),
    Mutant(
        "a leader whose last peer leaves as a round begins trains it alone",
        LEADER,
        "or (self._needs_a_peer and set(live) <= {self._me})",
        "or self._needs_a_peer and not live",
        f"{PARTS}a_leader_whose_last_peer_leaves_as_a_round_begins_does_not_train_alone",
    ),
    Mutant(
        "a withdrawn round is led again in the same term",
        STATE,
        "raise_term(self.term + 1)",
        "raise_term(self.term)",
        "tests/degan/core/runtime/test_leader_state.py::test_a_withdrawn_round_is_led_again_in_the_next_term",
    ),
    Mutant(
        "the claims of a peer count unchecked",
        COHORT,
        "self._peer_infos[peer] = valid_peer_info(peer_info)",
        "self._peer_infos[peer] = peer_info",
        f"{PARTS}the_claims_of_a_peer_are_checked_before_they_count",
    ),
    Mutant(
        "void rounds are forgotten by the next leader",
        STATE,
        '"void": self.void_rounds}',
        '"void": 0}',
        f"{PARTS}void_rounds_are_shared_and_each_step_names_its_leader",
    ),
    Mutant(
        "an answer to an earlier term counts",
        "peers/rounds/rounds.py",
        'values.get("term", term) == term',
        'values.get("term", term) <= term',
        "tests/peers/rounds/test_gathers.py::test_an_answer_that_names_another_term_is_none",
    ),
    Mutant(
        "a round has a deadline by default",
        "degan/core/runtime/rounds/link.py",
        "deadline.limit_s + training_s if deadline.is_set else math.inf",
        "deadline.floor_s + training_s",
        "tests/simulator/test_workers.py::test_rounds_wait_for_a_slow_worker_by_default",
    ),
    Mutant(
        "a new incarnation finishes a message of the one before",
        "peers/wire/assembler.py",
        "if stream is None or stream.incarnation != entry.incarnation:",
        "if stream is None:",
        "tests/peers/rounds/test_messages.py::test_a_new_incarnation_finishes_no_message_of_the_one_before",
    ),
    # --- MD-GAN ---
    Mutant(
        "D learns from the batch of its feedback",
        DISCRIMINATORS,
        "fakes[(position + 1) % self.k]",
        "fakes[position % self.k]",
        f"{MD_BY_HAND}the_generator_follows_the_mean_over_those_that_answered",
    ),
    Mutant(
        "feedbacks are divided by all that were asked",
        DISCRIMINATORS,
        "/ np.float32(len(answers))",
        "/ np.float32(len(self.cohort))",
        f"{MD_BY_HAND}the_generator_follows_the_mean_over_those_that_answered",
    ),
    Mutant(
        "an epoch is one of the largest shard",
        COHORT,
        "sum(samples) / len(samples) / (",
        "max(samples) / (",
        f"{MD_BY_HAND}discriminators_change_hands_every_so_many_epochs_of_the_mean_shard",
    ),
    Mutant(
        "a state of G is put one round late",
        SHARED,
        "self._standby) == 0:\n            self._post_for_successors()",
        "self._standby) == 1:\n            self._post_for_successors()",
        f"{MD_BY_HAND}the_next_leader_goes_on_from_the_newest_state_of_the_generator",
    ),
)
