"""Whom a poll awaits while a peer's node is silent, on a scripted clock."""

from functools import partial

import pytest

import degan.settings
from degan.core.runtime.validation_board import ValidationBoard
from degan.storage.runs.choice import BestRoundChoice, ValidationScore
from peers.board import Wait
from peers.errors import BusError
from peers.types import Lease, MembershipView
from tests.support.memory_bus import still_hub

MEMBER = MembershipView((1,), (), False)
RETURNING = MembershipView((), (1,), False, (1,))
LOST = MembershipView((), (1,), False)
ABSENT = MembershipView((), (), False)


@pytest.mark.parametrize(
    ("failing", "outage_s", "view_at", "workers", "waited_s"),
    [
        pytest.param("get_leases", 2, lambda now_s: MEMBER, [0, 1], 2, id="leases"),
        pytest.param("latest_incarnation", 2, lambda now_s: MEMBER, [0, 1], 2, id="incarnation"),
        pytest.param("stream_round", 2, lambda now_s: MEMBER, [0, 1], 2, id="board"),
        pytest.param("get_leases", 2, lambda now_s: RETURNING, [0, 1], 2, id="joiner"),
        pytest.param("get_leases", 99, lambda now_s: MEMBER if now_s < 10 else LOST, [0], 10, id="dropped"),
        pytest.param("get_leases", 99, lambda now_s: ABSENT, [0], 0, id="left"),
        pytest.param("get_leases", 99, lambda now_s: MEMBER, [0], 20, id="unwatched"),
    ],
)
@pytest.mark.parametrize("phase", ["training", "ready"])
def test_a_silent_peer_is_awaited_while_it_is_a_member(
    failing, outage_s, view_at, workers, waited_s, phase, monkeypatch
):
    settings = degan.settings.load("smoke", ["peers=2", "bus.lease_s=10"])
    hub = still_hub()
    own, theirs = hub.bus(0, (1,)), hub.bus(1, (0,))
    own.acquire_lease(Lease(0, "1", "host", 1, "", phase="training"), 10, bool)
    # A joiner has left the rendezvous.
    theirs.acquire_lease(Lease(1, "1", "host", 1, "", phase=phase if view_at(0).live else "training"), 10, bool)
    pauses_s = []
    now = partial(sum, pauses_s)
    monkeypatch.setattr("degan.core.runtime.poll.Wait", partial(Wait, now=now, sleep=pauses_s.append))

    board = ValidationBoard(own, lambda: view_at(now()), settings, pytest.fail, lambda: False)
    board.begin(0, BestRoundChoice())
    # A stopped worker posts its score, and does not wait.
    peer = ValidationBoard(theirs, lambda: ABSENT, settings, pytest.fail, lambda: True)
    peer.begin(0, BestRoundChoice())
    peer.judge(5, BestRoundChoice(), ValidationScore(1, 0.2, 9))

    read = getattr(own, failing)

    def read_after_outage(*arguments):
        if now() < outage_s:
            raise BusError("no answer")
        return read(*arguments)

    monkeypatch.setattr(own, failing, read_after_outage)
    choice = board.judge(5, BestRoundChoice(), ValidationScore(0, 0.7, 4))
    assert [one.worker for one in choice.figures] == workers
    assert now() == pytest.approx(waited_s, abs=0.5)
