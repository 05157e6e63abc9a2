"""The transfer of a state to a joining worker, on a scripted clock: it lasts for as long as it makes progress."""

import threading

import numpy as np
import pytest

from peers.bus.states import fetch_state, post_state, state_layout
from peers.codecs.exact import Raw
from peers.errors import BusError, PeersError, StalledError
from peers.membership import join as joining
from peers.membership.join import JoinStates, await_state
from peers.membership.roster import Roster
from peers.options import Options
from peers.types import Lease, RoundQuery
from tests.support.memory_bus import MemoryHub

SIZE, LEASE_S, STALL_S = 200_000, 20.0, 100.0


class Small(Raw):
    chunk_values = SIZE // 20


LAYOUT = state_layout(b"testtest", {"weights": SIZE}, Small())


def weights_of(helper):
    return {"weights": np.arange(SIZE, dtype=np.float32) + helper}


class Scene:
    """Worker 0 joins workers 1 and 2. Each pause takes a second, and `at` has what happens at a time."""

    def __init__(self, monkeypatch):
        self.now_s, self.at, self.asked, self.hub = 0, {}, [], MemoryHub()
        self.buses = [self.hub.bus(worker, tuple({0, 1, 2} - {worker}), f"life{worker}") for worker in range(3)]
        for helper in (1, 2):
            self.show(helper, phase="training")
        self.options = Options(lease_s=LEASE_S, stall_timeout_s=STALL_S)
        self.roster = Roster((1, 2), self.options, now=self.monotonic)
        self.roster.moved_bytes = lambda: self.buses[0].received_bytes
        monkeypatch.setattr(joining, "time", self)

    def monotonic(self):
        return self.now_s

    def sleep(self, _):
        self.now_s += 1
        self.at.pop(self.now_s, lambda: None)()

    def show(self, worker, incarnation=None, **fields):
        lease = Lease(worker, incarnation or f"life{worker}", "elsewhere", 1, "", **fields)
        self.buses[worker].acquire_lease(lease, 600.0, lambda old: True)

    def post(self, helper):
        post_state(self.buses[helper], LAYOUT, "life0", 0, weights_of(helper), {"from": helper})

    def before_each_entry(self, act):
        plain = self.buses[0].stream_round

        def stream(peer, sought, after):
            for item in plain(peer, sought, after):
                act(peer, item.entry.sequence if item.entry else None)
                yield item

        self.buses[0].stream_round = stream

    def join(self, *helpers):
        incarnations = {helper: f"life{helper}" for helper in helpers}
        state = await_state(
            self.buses[0], LAYOUT, self.roster, self.options, incarnations, self.asked.append, lambda line: None
        )
        np.testing.assert_array_equal(state.vectors["weights"], weights_of(state.helper)["weights"])
        assert state.facts == {"from": state.helper}
        return state.helper


@pytest.fixture
def scene(monkeypatch):
    return Scene(monkeypatch)


def test_a_helper_may_take_several_leases_to_finish_its_step(scene):
    scene.at[4 * LEASE_S] = lambda: scene.post(1)
    assert scene.join(1, 2) == 1 and scene.asked == [1]


def test_a_download_may_take_longer_than_every_timeout(scene):
    scene.post(1)
    scene.before_each_entry(lambda peer, number: setattr(scene, "now_s", scene.now_s + 3 * LEASE_S))
    assert scene.join(1, 2) == 1 and scene.now_s > 10 * STALL_S


def test_a_broken_connection_loses_only_the_entry_in_transit(scene):
    seen = []

    def break_once(peer, number):
        seen.append(number)
        if number in (5, 17) and seen.count(number) == 1:
            raise BusError("reset")

    scene.post(1)
    scene.before_each_entry(break_once)
    assert scene.join(1) == 1 and seen == [*sorted([*range(1, 22), 5, 17]), None]


@pytest.mark.parametrize("fate", ["dies with its node", "restarts"])
def test_the_next_helper_serves_if_the_first_is_lost_in_the_download(scene, fate):
    def lose(peer, number):
        if (peer, number) == (1, 9):
            scene.buses[1].delete_board("life0")
            scene.buses[1].release_lease() if fate == "dies with its node" else scene.show(1, "again")

    scene.post(1)
    scene.post(2)
    scene.before_each_entry(lose)
    assert scene.join(1, 2) == 2 and scene.asked == [1, 2]
    assert scene.now_s <= (1 if fate == "restarts" else LEASE_S + 2)


def test_a_complete_state_is_read_after_its_helper_has_exited(scene):
    scene.post(1)
    scene.buses[1].release_lease()
    assert scene.join(1) == 1


def test_a_helper_that_trains_on_without_serving_is_given_up_after_a_lease(scene):
    scene.at = {step: lambda step=step: scene.show(1, phase="training", step=step) for step in range(1, 50)}
    with pytest.raises(StalledError, match="worker 1 has not sent"):
        scene.join(1)
    assert scene.now_s <= LEASE_S + 5


def test_a_hung_helper_is_given_up_after_the_stall_timeout_and_a_dead_one_is_not_asked(scene):
    scene.buses[2].release_lease()
    with pytest.raises(StalledError, match="worker 1"):
        scene.join(1, 2)
    assert scene.now_s == STALL_S and scene.asked == [1]


def test_the_failure_of_another_thread_ends_the_wait(scene):
    scene.at[3] = lambda: scene.roster.fail(PeersError("elsewhere"))
    with pytest.raises(PeersError, match="elsewhere"):
        scene.join(1, 2)


@pytest.mark.parametrize("end", ["has joined", "asks another", "restarts", "dies"])
def test_a_state_stays_for_as_long_as_its_joiner_needs_it(scene, monkeypatch, end):
    monkeypatch.setattr(joining, "LEASE_POLL_S", 0.0)
    helper, is_cleared, cleared_at = scene.buses[1], threading.Event(), []
    plain_leases, plain_clear = helper.get_leases, helper.delete_board
    scene.show(0, phase="joining", helper=1)
    scene.at[10 * LEASE_S] = {
        "has joined": lambda: scene.show(0, phase="training"),
        "asks another": lambda: scene.show(0, phase="joining", helper=2),
        "restarts": lambda: scene.show(0, "again", phase="joining"),
        "dies": scene.buses[0].release_lease,
    }[end]

    def leases(*arguments):
        scene.sleep(1)
        return plain_leases(*arguments)

    def clear(board):
        cleared_at.append(scene.now_s)
        plain_clear(board)
        is_cleared.set()

    helper.get_leases, helper.delete_board = leases, clear
    states = JoinStates(helper, LEASE_S)
    states.put(LAYOUT.fingerprint, 0, "life0", weights_of(1), {})
    assert is_cleared.wait(20.0)
    states.close()

    assert cleared_at == [(11 if end == "dies" else 10) * LEASE_S]
    assert fetch_state(scene.buses[0], LAYOUT, 1, RoundQuery("life1", 0, 0, "life0")) is None
