"""Mutants of averaging in a loop of one's own: the tensors of a network, the company, and checkpoints."""

from tests.mutants.mutant import Mutant

TENSORS, AVERAGING = "peers/vectors/tensors.py", "peers/averaging.py"
OF_TENSORS = "tests/peers/vectors/test_tensors.py::"
TESTS = "tests/peers/test_averaging.py::"
HANGS, OF_HANGS = "peers/membership/hangs.py", "tests/peers/membership/test_hangs.py::"

MUTANTS = (
    Mutant(
        "a worker for which nobody waits is left out",
        HANGS,
        "live_leases(self._bus).items() if lease.is_blocked",
        "live_leases(self._bus).items()",
        f"{OF_HANGS}test_a_worker_is_left_out_only_once_a_peer_is_blocked",
    ),
    Mutant(
        "long work does not extend the peers' timeouts",
        HANGS,
        "show_activity(own.is_blocked, is_busy)",
        "show_activity(own.is_blocked, False)",
        f"{OF_HANGS}test_a_worker_that_advances_stays_and_extends_the_timeouts_of_its_peers",
    ),
    Mutant(
        "a tensor with two names travels twice",
        TENSORS,
        "tensor.is_floating_point() and id(tensor) not in seen_ids",
        "tensor.is_floating_point()",
        f"{OF_TENSORS}test_shared_weights_travel_once",
    ),
    Mutant(
        "the tensors of the start are kept",
        TENSORS,
        "        tensors = self._tensors()\n        for name in sorted",
        "        tensors = self.__dict__.setdefault('kept', self._tensors())\n        for name in sorted",
        f"{OF_TENSORS}test_new_buffers_of_a_module_are_found",
    ),
    Mutant(
        "a write is hidden from autograd",
        TENSORS,
        "name: tensor.detach() for",
        "name: tensor.data for",
        f"{OF_TENSORS}test_a_write_between_forward_and_backward_is_seen_by_autograd",
    ),
    Mutant(
        "the average stays out of the module",
        AVERAGING,
        "self._tensors.write(average)",
        "pass",
        f"{TESTS}test_the_average_is_written_into_the_module",
    ),
    Mutant(
        "nobody waits for company",
        AVERAGING,
        "min_peers=min_peers,",
        "min_peers=0,",
        f"{TESTS}test_a_worker_without_company_waits_for_min_peers",
    ),
    Mutant(
        "a worker has its newest checkpoint alone",
        AVERAGING,
        "[*self._saved_rounds, self.round][-SAVED:]",
        "[self.round]",
        f"{TESTS}test_all_workers_go_on_from_their_own_checkpoints",
    ),
    Mutant(
        "one member suffices to admit a newcomer",
        "peers/membership/enrolment.py",
        "ready == listings.keys()",
        "ready",
        "tests/peers/membership/test_drawn_enrolment.py::test_a_newcomer_is_admitted_as_soon_as_all_live_members_reach_it",
    ),
)
