"""The reader of a server passes over nothing, and drops no peer unread or twice."""

import pytest

from peers.errors import BusError, LeaseExpiredError, MessageError, NodeEndedError, PeersError
from peers.membership.roster import Roster
from peers.options import Options
from peers.session import reader as reader_module
from peers.session.reader import MAX_DRAIN_READS, ServerReader
from peers.types import Lease, StreamEntry


class Notes:
    """A bus, a decoder and a mailbox in one: all of their calls in order, and the lines of the roster among them."""

    servers = ((1, 2),)
    unlocated_peers = ()

    def __init__(self):
        self.told, self.lines = [], []
        self.entries: list = []
        self.damaged: set = set()
        self.served: set = set()
        self.roster = self.roster_of(1, 2)

    def roster_of(self, *peers):
        found = Roster(peers, Options(), self.tell)
        for peer in peers:
            found.admit(peer, 0, "a")
        self.told.clear()
        return found

    def tell(self, line):
        self.told.append(line.partition("; continuing")[0])

    # The bus.

    def follow(self, peer, incarnation, after=0):
        self.told.append(("follow", peer, incarnation))

    def receive(self, server, timeout_s):
        self.served.add(server)
        found = self.entries.pop(0) if self.entries else []
        if isinstance(found, Exception):
            raise found
        return found

    def disconnect(self, server):
        pass

    def rewind(self, entry):
        self.told.append(("again", entry.sender, entry.sequence))

    # The decoder.

    def feed(self, entry):
        self.told.append(("feed", entry.sender, entry.sequence))
        if (entry.sender, entry.sequence) in self.damaged:
            error = MessageError("checksum", "changed")
            error.is_damage = True
            raise error

    # The mailbox.

    def refuse(self, sender, incarnation, error):
        self.told.append(("refuse", sender, error.reason))

    def count(self, reason, how_many=1):
        self.told.append((reason, how_many))

    def restarted(self, peer, incarnation):
        self.told.append(("restarted", peer, incarnation))


def entry(sender, sequence, is_direct=False, incarnation="a"):
    return StreamEntry(sender, incarnation, sequence, True, b"", b"", is_direct)


def lease(peer, incarnation="a", host="host7/boot/1"):
    return Lease(peer, incarnation, host, 1, "")


@pytest.fixture
def notes():
    return Notes()


@pytest.fixture
def reader(notes):
    return ServerReader(notes, 0, notes, notes, 20.0, {1: "a", 2: "a"}, notes.lines.append)


class Script:
    """The time, and the answer of the server at each turn."""

    def __init__(self, notes, turns):
        """The pairs `turns` hold the time and the leases, or an error."""
        self.notes, self.turns, self.now = notes, list(turns), 0.0
        notes.get_leases = self.get_leases

    def get_leases(self, server):
        self.notes.served.add(server)
        _, found = self.turns.pop(0)
        if isinstance(found, Exception):
            raise found
        return found

    def monotonic(self):
        return self.now


def play(reader, notes, turns, monkeypatch):
    script = Script(notes, turns)
    monkeypatch.setattr(reader_module, "time", script)
    for now, _ in turns:
        script.now = now
        reader.serve(0.2)
    assert not script.turns, "the leases are looked at in each of these turns"
    return script


HERE = {1: lease(1), 2: lease(2)}
ONE_GONE = {1: None, 2: lease(2)}
ONE_ANEW = {1: lease(1, "b"), 2: lease(2)}


def test_a_changed_entry_is_read_again_and_later_ones_wait(reader, notes):
    notes.damaged = {(1, 2)}
    batch = [entry(1, 1), entry(1, 2), entry(1, 3), entry(2, 7), entry(1, 5, is_direct=True)]
    notes.get_leases = lambda server: HERE
    notes.entries = [batch, [entry(1, 2), entry(1, 3)], [entry(1, 2, incarnation="b")]]
    reader.serve(0.0)
    feeds = [("feed", 1, 1), ("feed", 1, 2), ("damaged", 1), ("again", 1, 2), ("feed", 2, 7), ("feed", 1, 5)]
    assert notes.told == feeds
    # The reader reads the entry again once and no more, because it may have been published like that.
    notes.told.clear()
    reader.serve(0.0)
    assert notes.told == [("feed", 1, 2), ("refuse", 1, "checksum"), ("feed", 1, 3)]
    # The entry of that number in another incarnation has not been read again yet.
    notes.told.clear()
    reader.serve(0.0)
    assert notes.told == [("feed", 1, 2), ("damaged", 1), ("again", 1, 2)]


def test_a_peer_without_a_lease_is_dropped_once_after_all_its_entries(reader, notes, monkeypatch):
    notes.entries = [[entry(1, 1)], [entry(1, 2)], [], [entry(2, 1)]]
    play(reader, notes, [(100.0, ONE_GONE), (102.0, ONE_GONE)], monkeypatch)
    assert notes.told == [("feed", 1, 1), ("feed", 1, 2), "worker 1 is gone: its lease has expired", ("feed", 2, 1)]


@pytest.mark.parametrize("call", ["get_leases", "receive"])
def test_a_missing_lease_does_not_drop_an_incarnation_that_is_admitted_after_the_poll(reader, notes, monkeypatch, call):
    notes.get_leases = lambda server: ONE_GONE
    answer = getattr(notes, call)

    def admit_meanwhile(*arguments):
        notes.roster.admit(1, 5, "b", is_late=True)
        return answer(*arguments)

    setattr(notes, call, admit_meanwhile)
    reader.serve(0.2)
    assert notes.roster.members() == (1, 2) and notes.told == []

    # The next poll is about the new incarnation.
    setattr(notes, call, answer)
    play(reader, notes, [(1e12, ONE_GONE)], monkeypatch)
    assert notes.roster.members() == (2,)


def test_a_peer_that_has_said_goodbye_is_not_dropped(reader, notes, monkeypatch):
    notes.roster.leave(1, 7)
    notes.told.clear()
    play(reader, notes, [(100.0, ONE_GONE)], monkeypatch)
    assert notes.told == []


def test_the_same_incarnation_is_back_where_it_was(reader, notes, monkeypatch):
    play(reader, notes, [(100.0, ONE_GONE)], monkeypatch)
    notes.told.clear()
    play(reader, notes, [(102.0, HERE), (104.0, HERE)], monkeypatch)
    assert notes.roster.members() == (1, 2) and notes.told == []
    notes.roster.note(1, 3)
    assert notes.told == ["worker 1 is back"]
    # The peer may go again.
    play(reader, notes, [(106.0, ONE_GONE)], monkeypatch)
    assert notes.told[1:] == ["worker 1 is gone: its lease has expired"]


@pytest.mark.parametrize(("is_heard", "step", "is_back"), [(True, 9, False), (False, 5, False), (False, 6, True)])
def test_a_peer_that_contributes_only_to_others_is_back_after_a_step(
    reader, notes, monkeypatch, is_heard, step, is_back
):
    notes.hears = lambda sender: is_heard
    training = HERE | {1: Lease(1, "a", "host", 1, "", phase="training", step=step, since=4)}
    play(reader, notes, [(100.0, ONE_GONE), (102.0, training)], monkeypatch)
    assert (1 in notes.roster.company(99).live) == is_back


def test_another_incarnation_is_followed_from_its_beginning_after_the_rest_of_the_first(reader, notes, monkeypatch):
    notes.entries = [[entry(1, 9)]]
    play(reader, notes, [(100.0, ONE_ANEW), (102.0, ONE_ANEW)], monkeypatch)
    assert notes.told == [("feed", 1, 9), ("restarted", 1, "b"), ("follow", 1, "b")]
    assert notes.lines == ["worker 1 was restarted on host7"]


@pytest.mark.parametrize(
    ("pid", "birth", "how"), [(1, "", "has reconnected"), (2, "", "was restarted"), (1, "later", "was restarted")]
)
def test_a_worker_that_wakes_is_not_reported_as_restarted(reader, notes, monkeypatch, pid, birth, how):
    returned = HERE | {1: Lease(1, "b", "host7/boot/1", pid, birth)}
    play(reader, notes, [(100.0, HERE), (102.0, ONE_GONE), (104.0, returned)], monkeypatch)
    assert notes.lines == [f"worker 1 {how} on host7"]


def test_another_incarnation_after_an_absence_is_followed_and_not_taken_for_the_first(reader, notes, monkeypatch):
    play(reader, notes, [(100.0, ONE_GONE)], monkeypatch)
    notes.told.clear()
    play(reader, notes, [(102.0, ONE_ANEW)], monkeypatch)
    assert notes.told == [("restarted", 1, "b"), ("follow", 1, "b")]


def test_a_peer_that_was_never_there_is_followed_without_a_word(notes, monkeypatch):
    reader = ServerReader(notes, 0, notes, notes, 20.0, {2: "a"}, notes.lines.append)
    play(reader, notes, [(100.0, ONE_ANEW)], monkeypatch)
    assert notes.told == [("follow", 1, "b")] and notes.lines == []


def test_the_remaining_entries_are_read_to_their_end_but_not_for_ever(reader, notes, monkeypatch):
    notes.entries = [[entry(1, k)] for k in range(10 * MAX_DRAIN_READS)]
    play(reader, notes, [(100.0, ONE_GONE)], monkeypatch)
    assert notes.told.index("worker 1 is gone: its lease has expired") == MAX_DRAIN_READS


# --- a server that is away -------------------------------------------------------------------------


GONE = BusError("Redis at host:1: refused")


def test_a_server_that_is_away_for_a_lease_drops_all_its_peers(reader, notes, monkeypatch):
    play(reader, notes, [(100.0, HERE), (105.0, GONE), (119.9, GONE)], monkeypatch)
    assert notes.told == [] and notes.lines == ["Redis at host:1: refused; trying again"]
    turns = [(200.0, HERE), (205.0, GONE), (220.1, GONE), (221.0, GONE), (230.0, HERE)]
    notes.lines.clear()
    play(reader, notes, turns, monkeypatch)
    for peer in (1, 2):
        notes.roster.note(peer, 1)
    reason = "its Redis has not answered for 20 s"
    assert notes.told == [
        *(f"worker {peer} is gone: {reason}" for peer in (1, 2)),
        "worker 1 is back",
        "worker 2 is back",
    ]
    assert notes.lines == [
        "the Redis of workers 1, 2 answers again, after 95.0 s",
        "Redis at host:1: refused; trying again",
        "the Redis of workers 1, 2 answers again, after 25.0 s",
    ]


def test_a_server_that_has_ended_drops_all_its_peers_at_once(reader, notes, monkeypatch):
    play(reader, notes, [(100.0, HERE), (101.0, NodeEndedError("refused"))], monkeypatch)
    assert notes.told == [f"worker {peer} is gone: its Redis has ended" for peer in (1, 2)]


def test_an_outage_that_each_connection_meets_is_one_outage(reader, notes, monkeypatch):
    # The leases are there again, but the connection for the entries is still the old one.
    notes.entries = [[], GONE, []]
    play(reader, notes, [(100.0, HERE), (105.0, GONE), (106.0, HERE), (107.0, HERE)], monkeypatch)
    assert notes.lines == [
        "Redis at host:1: refused; trying again",
        "the Redis of workers 1, 2 answers again, after 2.0 s",
    ]


def test_a_reader_serves_its_own_server_and_no_other(notes, monkeypatch):
    notes.servers, notes.roster = ((1, 2), (3, 5)), notes.roster_of(1, 2, 3, 5)
    reader = ServerReader(notes, 1, notes, notes, 20.0, {3: "a", 5: "a"}, notes.lines.append)
    here = {3: lease(3), 5: None}
    play(reader, notes, [(100.0, here), (105.0, GONE), (121.0, GONE), (122.0, here)], monkeypatch)
    notes.roster.note(3, 1)
    assert notes.served == {1}
    assert notes.told == [
        "worker 5 is gone: its lease has expired",
        "worker 3 is gone: its Redis has not answered for 20 s",
        "worker 3 is back",
    ]
    assert notes.lines[-1] == "the Redis of workers 3, 5 answers again, after 17.0 s"


def test_a_server_that_is_back_may_have_lost_the_leases_for_a_moment(reader, notes, monkeypatch):
    """The heartbeats, every five seconds, write them anew."""
    lost = {1: None, 2: None}
    play(reader, notes, [(100.0, HERE), (103.0, GONE), (104.0, lost), (109.9, lost)], monkeypatch)
    assert notes.told == []
    play(reader, notes, [(111.0, lost)], monkeypatch)
    reason = "its lease has expired"
    assert notes.told == [f"worker {peer} is gone: {reason}" for peer in (1, 2)]


@pytest.mark.parametrize(
    ("entries", "expected"), [([entry(1, 1)], [0.25, 1.25, 2.25, 3.25]), ([], [0.25 + k / 2 for k in range(8)])]
)
def test_the_leases_are_looked_at_every_second_or_twice_while_nothing_arrives(
    reader, notes, monkeypatch, entries, expected
):
    looked, notes.entries = [], [entries] * 16

    def look(server):
        looked.append(script.now)
        return HERE

    script = Script(notes, [])
    notes.get_leases = look
    monkeypatch.setattr(reader_module, "time", script)
    for turn in range(1, 17):
        script.now = turn / 4
        assert reader.serve(0.0)
    assert looked == expected


def test_a_failure_of_a_closed_bus_is_no_outage(reader, notes, monkeypatch):
    reader.stop()
    play(reader, notes, [(100.0, GONE), (200.0, GONE)], monkeypatch)
    assert notes.told == [] and notes.lines == []


def test_an_error_that_ends_this_worker_names_the_server(reader, notes):
    notes.get_leases = lambda server: HERE
    notes.entries = [LeaseExpiredError("over"), ZeroDivisionError("by zero")]
    with pytest.raises(LeaseExpiredError, match="^over$"):
        reader.serve(0.0)
    with pytest.raises(PeersError, match="^reading server 0: ZeroDivisionError: by zero$"):
        reader.serve(0.0)


def test_only_peers_of_a_server_that_fails_are_dropped_for_its_silence(reader, notes, monkeypatch):
    script = play(reader, notes, [(100.0, HERE)], monkeypatch)
    script.now = 150.0
    script.turns = [(150.0, HERE), (160.0, GONE), (171.0, GONE), (171.0, GONE)]
    assert reader.serve(0.0)
    script.now = 160.0
    assert not reader.serve(0.0) and notes.told == []
    script.now = 171.0
    assert not reader.serve(0.0) and not reader.serve(0.0)
    assert [told[:16] for told in notes.told] == ["worker 1 is gone", "worker 2 is gone"]


def test_a_message_was_sent_a_round_trip_before_its_first_entry_began_to_arrive(reader, notes, monkeypatch):
    script = Script(notes, [])
    monkeypatch.setattr(reader_module, "time", script)
    monkeypatch.setattr(reader_module, "busy_since", script.monotonic)

    def leases(server):
        script.now += 0.25
        return HERE

    notes.get_leases = leases
    for script.now, sequence in ((10.0, 1), (20.0, 2)):
        notes.entries = [[entry(1, sequence)]]
        reader.serve(0.2)
    assert notes.roster.sent_at == {1: 10.0}

    # An invalid entry ends the message.
    notes.damaged = {(1, 3)}
    notes.entries = [[entry(1, 3)], [entry(1, 3)]]
    reader.serve(0.2)
    reader.serve(0.2)
    assert notes.roster.sent_at == {}
