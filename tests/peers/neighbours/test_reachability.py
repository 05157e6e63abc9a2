"""Which workers are silent, from the times that travel from lease to lease."""

from peers.membership.lease import EXIT_HEARTBEAT
from peers.neighbours.reachability import Reachability


def test_the_other_side_of_a_cut_is_named_with_this_one_and_named_again_when_it_is_back():
    sides = Reachability(0, limit_s=10.0)
    assert sides.note([100, 100, 100, 100], 0.0) is None
    assert sides.note([109, 109, 100, 100], 9.0) is None
    line = sides.note([112, 112, 100, 100], 12.0)
    assert line == "worker 2, 3 has been unreachable for 10 s; reachable workers: 0, 1"
    assert sides.note([113, 113, 100, 100], 13.0) is None, "said once"
    assert sides.note([114, 114, 114, 100], 14.0) == "worker 2 is reachable again"
    assert sides.note([115, 115, 115, 115], 15.0) == "worker 3 is reachable again"


def test_a_worker_that_has_ended_or_never_came_is_not_silent():
    sides = Reachability(0, limit_s=10.0)
    sides.note([1, EXIT_HEARTBEAT, 0, 1], 0.0)
    assert (
        sides.note([99, EXIT_HEARTBEAT, 0, 1], 99.0)
        == "worker 3 has been unreachable for 10 s; reachable workers: 0, 1"
    )
