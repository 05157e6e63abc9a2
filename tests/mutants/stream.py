"""Mutants of the stream: weights by work, the outer step, and joins that nobody waits for."""

from tests.mutants.mutant import Mutant

STREAM = "tests/peers/test_streaming.py::"
ROUNDS = f"{STREAM}test_every_round_equals_the_reference_and_all_end_with_the_same_weights"

MUTANTS = (
    Mutant(
        "a term counts by the work of one pass",
        "peers/rules/contributions.py",
        "weight = float(self._work.sum())",
        "weight = work",
        ROUNDS,
    ),
    Mutant(
        "with slack 1, the steps since sending are lost",
        "peers/exchange/diloco.py",
        "self._newest, self._work = round, work",
        "self._work = work",
        ROUNDS,
    ),
    Mutant(
        "a joiner's helper leaves out the results that it has not applied",
        "peers/all_reduce/exchange.py",
        "stream.shared_after(results)",
        "stream.shared_after([])",
        f"{STREAM}test_a_joiner_with_a_quick_download_voids_no_round",
    ),
    Mutant(
        "alignments that begin in different rounds never meet",
        "peers/rules/contributions.py",
        "if labels[0].check or labels[0].sent is not self._ordinary:",
        "if labels:",
        "tests/peers/test_alignment.py",
    ),
    Mutant(
        "workers with different shared weights are never aligned",
        "peers/rules/contributions.py",
        " or len(checks) > 1",
        "",
        f"{STREAM}test_workers_that_begin_apart_come_to_share_their_weights",
    ),
    Mutant(
        "work replaces a worker's weight",
        "peers/averaging.py",
        "self._method.weight * work",
        "self._method.weight if work == 1 else work",
        "tests/peers/test_streaming.py::test_every_round_equals_the_reference_and_all_end_with_the_same_weights",
    ),
    Mutant(
        "a resumed stream forgets its work",
        "peers/exchange/diloco.py",
        '{"stream": self',
        '{"streams": self',
        "tests/degan/modes/test_streaming_diloco.py::test_a_stream_of_unequal_work_resumes_bitwise",
    ),
    Mutant(
        "a leaving worker's transfer counts as a hang",
        "peers/membership/hangs.py",
        "is not None and not self._lease.is_leaving",
        "is not None",
        "tests/peers/membership/test_hangs.py::test_a_transfer_is_progress_except_during_the_margin_of_a_training_worker",
    ),
    Mutant(
        "the final mean counts the work of one pass",
        "peers/rules/contributions.py",
        "float(self._work.sum()) or",
        "float(self._work[-1]) or",
        "tests/peers/test_streaming.py::test_every_round_equals_the_reference_and_all_end_with_the_same_weights",
    ),
)
