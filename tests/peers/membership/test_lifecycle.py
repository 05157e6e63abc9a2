"""What an incarnation passes from its worker's history to its pattern, and that it leaves no thread."""

import contextlib
from types import SimpleNamespace

import pytest

from peers.errors import DisagreementError
from peers.membership.arrival import Arrival
from peers.membership.lifecycle import Lifecycle
from peers.membership.rendezvous import Policy
from peers.membership.roster import Roster
from peers.membership.sides import History
from peers.options import Options
from peers.types import Lease, Slice
from peers.vectors.divergence import DivergenceWatch, Growth
from tests.support import hang_watches
from tests.support.fleets import memory_buses


@pytest.mark.parametrize(("slack", "norm"), [(1, 3.0), (None, 0.0)])
def test_updates_are_measured_only_with_a_history(slack, norm):
    history, roster, watch = History(growth=Growth(5.0)), Roster([1], Options()), DivergenceWatch(print)
    policy = Policy(history=history, slack=slack)
    with contextlib.closing(Lifecycle(memory_buses(1)[0], {}, Options(), print, policy)) as life:
        life.meet([])
        life.pattern = SimpleNamespace(roster=roster, divergence=watch, close=lambda: None)
        life.attach()
        assert watch.growth.measure(Slice(0, 9), 3.0).norm == norm
        history.health.condemn()
        assert watch.health.is_ruined


def test_a_peer_that_shows_no_side_is_refused():
    arrival = Arrival(0, "a", History(), may_replay=False)
    with pytest.raises(DisagreementError, match="worker 1 has another version"):
        arrival.note({1: Lease(1, "b", "elsewhere", 1, "")})


def test_an_incarnation_that_is_closed_during_its_rendezvous_leaves_no_hang_watch():
    class ClosedByAnotherThread(Lifecycle):
        def _await_peers(self, *arguments):
            start = super()._await_peers(*arguments)
            self.close()
            return start

    ClosedByAnotherThread(memory_buses(1)[0], {}, Options(), print, Policy()).meet([])
    assert not hang_watches.running()
