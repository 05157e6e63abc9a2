"""What a reader makes of a damaged board, and of a server that is silent."""

from types import SimpleNamespace

import numpy as np
import pytest

from peers.errors import BusError
from peers.membership.roster import Roster
from peers.neighbours.options import Options
from peers.neighbours.reachability import Reachability
from peers.neighbours.reader import NeighbourReader
from peers.neighbours.states import NeighbourMailbox
from peers.types import PostedRound, RoundQuery, Slice, StreamEntry
from peers.vectors.buffers import BufferPool
from peers.wire.assembler import Decoder
from peers.wire.encode import encode_fields, encode_vector
from tests.support.averages import SIZE, layout


class Reading:
    """The boards of neighbour 1, which begins after round 0, as worker 0 reads them."""

    def __init__(self, is_direct: bool = False, slack: int = 0, **bus):
        self.refused: list[tuple[int, str]] = []
        self.lines: list[str] = []
        options = Options(slack=slack, is_direct=is_direct)
        self.roster = Roster([1], options, self.lines.append)
        self.states = NeighbourMailbox(0, self.roster, options, 4, lambda *who: self.refused.append(who))
        self.admit("a")
        self.states.seek(1, (1,))
        self.posted: dict[int, PostedRound] = {}
        bus = {"poll_rounds": lambda sought, timeout_s: self.posted, "get_leases": lambda server, peers: {}, **bus}
        door, lease = (
            SimpleNamespace(servers=((1,),), unlocated_peers=(), **bus),
            SimpleNamespace(heard=[1, 1], merge_heartbeats=list),
        )
        decoder = Decoder(layout(), BufferPool())
        more = door, 0, decoder, self.states, 0.0, {1: "a"}, self.lines.append
        self.reader = NeighbourReader(self.states, lease, Reachability(0, 10.0), [1], *more)

    def admit(self, incarnation: str) -> None:
        self.roster.admit(1, 0, incarnation, clock=-1)

    def read(self, posted: PostedRound) -> None:
        """One turn in which the board has this round."""
        self.posted = {1: posted}
        assert self.reader.serve(0.0)


def test_a_state_that_is_damaged_on_its_way_again_is_counted_and_no_offence():
    reading = Reading()
    ((header, payload),) = encode_vector(layout(), "model", 1, Slice(0, SIZE), np.ones(SIZE, np.float32))
    broken = bytearray(payload)
    broken[3] ^= 1
    posted = PostedRound(1, [StreamEntry(1, "a", 1, True, bytes(header), bytes(broken))])
    reading.read(posted)
    assert reading.states.counts() == {"damaged": 1} and reading.states.missing() == [1], "it is looked at again"
    reading.read(posted)
    assert reading.states.counts() == {"damaged": 1, "checksum": 1} and reading.refused == []
    assert reading.states.missing() == [] and reading.states.take_states() == {}


def state(round: int) -> PostedRound:
    """That of worker 1, which consists of its round."""
    ((header, payload),) = encode_vector(layout(), "model", round, Slice(0, SIZE), np.full(SIZE, round, np.float32))
    return PostedRound(round, [StreamEntry(1, "a", 1, True, bytes(header), bytes(payload))])


def test_the_next_state_is_read_before_this_round_is_over_and_counts_after_it():
    """So the reader sleeps once a round, until the state comes, and needs no call of the main thread."""
    reading = Reading()
    states = reading.states
    states.seek(1, (1,), (1,))
    reading.read(state(1))
    for round in (1, 2, 3):
        assert states.missing() == [] and states.sought((1,), 0.0) == {1: RoundQuery("a", round + 1, round + 1)}
        reading.read(state(round + 1))
        assert states.sought((1,), 0.0) == {}, "one round is read ahead, and no more"
        (found,) = states.take_states().values()
        assert found.round == round and found.vectors["model"][0] == round
        states.seek(round + 1, (1,), (1,))


@pytest.mark.parametrize("change", ["other neighbours", "slack", "incarnation"])
def test_no_state_is_read_ahead_that_may_not_serve(change):
    reading = Reading(slack=int(change == "slack"))
    states = reading.states
    states.seek(1, (1,), () if change == "other neighbours" else (1,))
    reading.read(state(1))
    if change == "incarnation":
        reading.read(state(2))
        states.restarted(1, "b")
        reading.admit("b")
        states.seek(2, (1,), (1,))
        assert states.missing() == [1]
    else:
        # Under a slack any later state serves this round too, and is the next round's to look for.
        assert states.sought((1,), 0.0) == {}


def test_a_board_that_has_only_later_rounds_counts_in_the_round_that_needs_it():
    reading = Reading()
    states = reading.states
    states.seek(1, (1,), (1,))
    reading.read(state(1))
    reading.read(PostedRound(9, None))
    assert states.sought((1,), 0.0) == {} and len(states.take_states()) == 1
    states.seek(2, (1,), (1,))
    assert states.sought((1,), 0.0) == {1: RoundQuery("a", 2, 2)}
    reading.read(PostedRound(9, None))
    assert states.is_behind and states.sought((1,), 0.0) == {1: RoundQuery("a", 2, None)}


def test_a_server_that_is_silent_is_not_asked_for_a_goodbye():
    def fails(*arguments, **more):
        raise BusError("no answer in time")

    reading = Reading(get_leases=fails, poll_rounds=fails)
    assert not reading.reader.serve(0.0) and not reading.reader.serve(0.0)
    assert any(line.startswith("worker 1 is gone: its Redis has not answered") for line in reading.lines)
    assert reading.states.missing() == []


@pytest.mark.parametrize("is_direct", [False, True])
def test_the_goodbye_is_on_the_board_that_the_neighbour_has_for_this_worker(is_direct):
    ((header, payload),) = encode_fields(layout(), "goodbye", 1, {})
    posted = PostedRound(1, [StreamEntry(1, "a", 1, True, bytes(header), bytes(payload))])

    def look(sought, timeout_s):
        # The goodbye is beyond the round that is sought until the lease has ended.
        return {1: posted} if sought[1].high is None and sought[1].board == ("0" if is_direct else "") else {}

    reading = Reading(is_direct, poll_rounds=look, get_leases=lambda server, peers: {1: None})
    assert reading.reader.serve(0.0)
    assert not any("is gone" in line for line in reading.lines)
    assert reading.roster.company(0).lost == ()
