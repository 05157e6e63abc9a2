"""Mutants of the all-reduce."""

from tests.mutants.mutant import Mutant

AGREEMENT, GROUP, EXCHANGE, AVERAGING, OVERLAP = (
    f"tests/peers/all_reduce/test_{name}.py::" for name in ("agreement", "group", "exchange", "averaging", "overlap")
)
ORDER = f"{AGREEMENT}test_all_survivors_decide_the_same_ballot_and_hold_its_result"

MUTANTS = (
    Mutant(
        "a ballot is decided before all hold its result",
        "peers/all_reduce/agreement.py",
        "self.is_unanimous(votes, has_result=True)",
        "self.is_unanimous(votes)",
        ORDER,
    ),
    Mutant(
        "a peer's decision is not adopted",
        "peers/all_reduce/agreement.py",
        "                return decided.ballot\n",
        "                pass\n",
        ORDER,
    ),
    Mutant(
        "an overlapping round ignores the residuals of the one before",
        "peers/all_reduce/reducer.py",
        "        if before is None:\n            return self.residuals\n",
        "        if True:\n            return self.residuals\n",
        f"{OVERLAP}test_overlap_changes_no_bit_of_a_lossy_mean",
    ),
    Mutant(
        "a worker without a share owns chunks",
        "peers/all_reduce/reducer.py",
        "{worker: shares[worker] for worker in ballot.view}",
        "dict.fromkeys(ballot.view, 1.0)",
        f"{OVERLAP}test_a_worker_moves_the_vector_once_and_its_share_for_each_further_peer",
    ),
    Mutant(
        "an owner forgets what the codec drops",
        "peers/all_reduce/transfer.py",
        "np.zeros_like(mean) if before is None else before.copy()",
        "np.zeros_like(mean)",
        f"{GROUP}test_what_a_codec_drops_stays_with_the_sender_or_the_owner",
    ),
    Mutant(
        "a disagreement in flight is corrected twice",
        "peers/all_reduce/rules.py",
        "self.weights.difference(chunk.span, weights, in_flight)",
        "self.weights.difference(chunk.span, weights)",
        f"{EXCHANGE}test_a_part_moves_by_its_mean_minus_what_was_sent_slack_rounds_later",
    ),
    Mutant(
        "a checkpoint loses the rounds in flight",
        "peers/all_reduce/checkpoint.py",
        "    return pending\n",
        "    return []\n",
        f"{EXCHANGE}test_a_run_that_is_resumed_with_rounds_in_flight_continues_bitwise",
    ),
    Mutant(
        "a variance is sent as a difference",
        "peers/averaging_routes.py",
        "Segment(span, exact if is_buffer else codec, is_buffer)",
        "Segment(span, codec)",
        f"{AVERAGING}test_a_variance_stays_positive",
    ),
    Mutant(
        "all sites count the same in an all-reduce",
        "degan/core/runtime/reduced_rounds/runner.py",
        'if mode.weighting == "size" else 1.0',
        "if False else 1.0",
        "tests/degan/modes/test_all_reduce.py::test_the_route_changes_no_weight",
    ),
)
