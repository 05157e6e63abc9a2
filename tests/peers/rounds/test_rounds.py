"""Rounds over the bus: deadlines, the leader, the kept messages, and gathers that always end."""

import itertools
import threading

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.codecs.exact import RAW_CHUNK_BYTES
from peers.codecs.registry import CODECS
from peers.errors import BusError, MessageError, StalledError
from peers.membership.roster import Roster
from peers.membership.start import Start
from peers.options import Options
from peers.rounds.layout import RoundLayout
from peers.rounds.leadership import Leadership
from peers.rounds.messages import MAX_KEPT_MESSAGES, RoundMailbox
from peers.rounds.rounds import LeaderRounds
from peers.types import Lease, PostedRound, Slice, StreamEntry
from peers.wire.encode import encode_fields, encode_vector
from tests.support.feeds import Feed
from tests.support.fleets import HANG_S, in_threads, memory_buses, redis_buses
from tests.support.gathers import gather

RUNS = itertools.count()
SIZE = RAW_CHUNK_BYTES // 4 + 1000  # A vector of this size has more than one entry.


# --- the leader -----------------------------------------------------------------------------------


def test_the_first_live_one_leads_and_stays():
    leadership = Leadership([2, 0, 1])
    assert leadership.leader({0, 1}) == 0 and leadership.leader({0, 1, 2}) == 2 and leadership.leader({3}) is None
    assert leadership.claim(0) == 1 and leadership.claim(0) == 1
    # The first worker of the list comes back.
    assert leadership.leader({0, 1, 2}) == 0
    assert leadership.leader({1, 2}) == 2


def test_a_stranger_or_an_older_term_is_not_followed():
    leadership = Leadership([0, 1])
    assert leadership.note(1, 3) and leadership.leader({0, 1}) == 1
    assert not leadership.note(0, 2) and not leadership.note(5, 9)
    assert leadership.leader({0, 1}) == 1
    # At the same term the first worker of the list leads.
    assert leadership.note(0, 3) and leadership.leader({0, 1}) == 0
    assert not leadership.note(1, 3)


@pytest.mark.slow
@given(st.lists(st.integers(0, 20), min_size=4, max_size=4, unique=True), st.data())
def test_workers_that_have_heard_all_claims_follow_the_same_leader(leaders, data):
    """The order of the claims and the number of leaders make no difference."""
    claims = data.draw(st.lists(st.tuples(st.sampled_from(leaders), st.integers(1, 5)), min_size=1, max_size=12))
    followers = []
    for _ in range(3):
        follower = Leadership(leaders)
        for sender, term in data.draw(st.permutations(claims)):
            follower.note(sender, term)
        followers.append(follower)
    assert len({(f.term, f.leader(set(leaders))) for f in followers}) == 1
    best = max(term for _, term in claims)
    assert followers[0].term == best
    assert followers[0].leader(set(leaders)) == min(
        (sender for sender, term in claims if term == best), key=leaders.index
    )


# --- kept messages --------------------------------------------------------------------------------


def layout(codec="raw", fingerprint=b"testtest", states=()):
    return RoundLayout(fingerprint, {"result": (SIZE, CODECS[codec])}, frozenset({"stop"}), dict(states))


class Sender:
    """A writer of entries as a reader would read them, from one peer's outbox and direct stream."""

    def __init__(self, box, sender=1, incarnation="a"):
        self.feed, self.sender, self.incarnation = box.feed_entry, sender, incarnation
        self.sequences = {False: 0, True: 0}

    def publish(self, entries, is_direct=False, skip=0):
        for header, payload in entries:
            self.sequences[is_direct] += 1 + skip
            number = self.sequences[is_direct]
            self.feed(StreamEntry(self.sender, self.incarnation, number, not skip, header, payload, is_direct))
            skip = 0


def message_box():
    """The messages of a worker with two peers, their offences, and where entries go in."""
    offenders = []
    box = RoundMailbox(Roster((1, 2), Options()), lambda *sender: offenders.append(sender))
    box.feed_entry, box.offenders = Feed(layout(), box), offenders
    return box


def fields(kind, round, **content):
    return encode_fields(layout(), kind, round, content)


def vector(round, value=1.0):
    values = np.full(SIZE, value, np.float32)
    return encode_vector(layout(), "result", round, Slice(0, SIZE), values, extras={"d_loss": 0.5})


def test_only_the_newest_messages_of_a_kind_and_sender_are_kept():
    box = message_box()
    sender = Sender(box)
    for round in range(1, 20):
        sender.publish(fields("round_start", round, term=1))
    assert [received.round for received in box.messages_by_sender("round_start")[1]] == list(
        range(20 - MAX_KEPT_MESSAGES, 20)
    )
    assert box.get("round_start", 1).round == 19
    assert box.get("round_start", 1, 3) is None and box.get("round_start", 2) is None


def test_a_message_of_a_closed_round_is_late():
    box = message_box()
    sender = Sender(box)
    sender.publish(vector(3), True)
    box.close_round("result", 2)
    assert box.get("result", 1, 3) is not None
    box.close_round("result", 3)
    assert box.get("result", 1, 3) is None
    sender.publish(vector(3), True)
    assert box.counts() == {"late": 1} and box.get("result", 1) is None


def test_membership_follows_the_messages_and_the_leases_of_the_readers():
    box = message_box()
    one, two = Sender(box, 1), Sender(box, 2)
    one.publish(fields("hello", 0, is_joining=False, is_replaying=False))
    two.publish(fields("hello", 0, is_joining=True, is_replaying=False))
    assert box.roster.live() == (1, 2) and box.roster.members() == (1,)
    two.publish(fields("hello", 4, is_joining=False, is_replaying=False))
    assert box.roster.members() == (1, 2)
    box.roster.drop(1, "its lease has expired")
    assert box.roster.live() == (2,)
    two.publish(fields("goodbye", 9))
    assert (
        box.roster.live() == () and box.roster.live_or_finished(9) == {2} and box.roster.live_or_finished(10) == set()
    )
    # The reader still sees the lease for a while, and its end later: the worker has left all the same.
    box.roster.back(2)
    assert box.roster.live() == ()
    Sender(box, 2, "b").publish(fields("hello", 9, is_joining=True, is_replaying=False))
    assert box.roster.live() == (2,) and box.roster.incarnations()[2] == "b"


def test_a_misfit_is_counted_and_a_torn_beginning_is_no_offence():
    box = message_box()
    other = RoundLayout(b"otherrun", {"result": (SIZE, CODECS["raw"])})
    one = Sender(box)
    one.publish(encode_fields(other, "round_start", 1, {}))
    one.publish(fields("hello", 0))
    assert box.counts() == {"fingerprint": 1, "malformed": 1}
    # The reader begins in the middle: with the end of a message whose beginning was trimmed.
    late = Sender(box, 2)
    late.publish(list(vector(5))[1:], skip=7)
    late.publish(vector(6))
    # The torn message is counted, and no offence of its sender.
    assert box.counts() == {"fingerprint": 1, "malformed": 1, "incomplete": 1} and (2, "a") not in box.offenders
    assert box.get("result", 2).round == 6
    # A torn message in the middle of a stream is an offence.
    late.publish(list(vector(7))[1:])
    assert box.counts()["incomplete"] == 2 and (2, "a") in box.offenders


@given(st.binary(max_size=200), st.binary(max_size=200))
def test_nothing_that_a_peer_sends_gets_through_as_an_error(header, payload):
    box = message_box()
    box.feed_entry(StreamEntry(1, "a", 1, True, header, payload))
    assert not box.messages_by_sender("round_start") and sum(box.counts().values()) == 1


# --- rounds ---------------------------------------------------------------------------------------


@pytest.fixture
def buses():
    """The buses of the workers that `make_rounds` has made."""
    return []


@pytest.fixture(params=["memory", "redis"])
def make_rounds(request, buses):
    opened = []

    def make(workers, states=(), stall_timeout_s=20.0):
        if request.param == "redis":
            buses.extend(redis_buses(workers, request.getfixturevalue("redis_url"), f"rounds{next(RUNS)}"))
        else:
            buses.extend(memory_buses(workers))
        incarnations = {bus.worker: bus.incarnation for bus in buses}
        for bus in buses:
            # A worker without a lease counts as dead.
            bus.acquire_lease(Lease(bus.worker, bus.incarnation, "host", 1, ""), 60.0, lambda old: True)
        for bus in buses:
            limits = Options(stall_timeout_s=stall_timeout_s, finish_timeout_s=20.0)
            leadership = Leadership([0, 1])
            rounds = LeaderRounds(bus, layout(states=states), leadership, limits, lambda line: None)
            opened.append(rounds)
            rounds.start(
                Start("together", 0, {p: incarnation for p, incarnation in incarnations.items() if p != bus.worker}), 0
            )
        return list(opened)

    yield make
    for thing in (*(rounds.session for rounds in opened), *buses):
        thing.close()


def hold(bus):
    """Keep back what a bus publishes until the returned event is set."""
    goes_on, publish = threading.Event(), bus.publish

    def publish_later(entries):
        assert goes_on.wait(HANG_S)
        publish(entries)

    bus.publish = publish_later
    return goes_on


def drop(roster, peer):
    """Drop a peer whose lease the reader still sees; returns the function that alone brings it back."""
    back, roster.back = roster.back, lambda peer: None
    roster.drop(peer, "its lease has expired")
    return back


def test_answers_are_gathered_by_sender(make_rounds):
    first, *others = make_rounds(4)
    values = [np.full(SIZE, worker, np.float32) for worker in range(4)]

    def answer(worker):
        rounds = others[worker - 1]
        rounds.roster.until(lambda: rounds.newest(), lambda: "the round")
        sender, received = rounds.newest()
        assert sender == 0 and received.fields["cohort"] == [1, 2, 3]
        rounds.session.send(0, "result", 1, values[worker], {"d_loss": 0.25 * worker})

    def lead():
        first.messages.open_round("result", 1)
        first.session.publish("round_start", 1, {"term": 1, "cohort": [1, 2, 3]})
        return gather(first, 1, [1, 2, 3], 20.0)

    gathered, *_ = in_threads([lead, *(lambda w=w: answer(w) for w in (1, 2, 3))])
    assert list(gathered) == [1, 2, 3]
    for worker, message in gathered.items():
        np.testing.assert_array_equal(message.values, values[worker])
        assert message.extras == {"d_loss": 0.25 * worker}


def test_a_gather_ends_when_the_missing_are_gone_or_at_its_deadline(make_rounds):
    first, second, third = make_rounds(3)
    third.session.publish("stop", 0, {})
    first.roster.until(lambda: first.messages.messages_by_sender("stop"), lambda: "the hello before it")
    second.session.send(0, "result", 1, np.ones(SIZE, np.float32))
    first.roster.until(lambda: first.messages.get("result", 1), lambda: "the answer")
    back = drop(first.roster, 2)
    gathered = gather(first, 1, [1, 2], 20.0)
    assert list(gathered) == [1]
    # The deadline ends the gather as well; a later answer is late.
    back(2)
    first.messages.open_round("result", 2)
    second.session.send(0, "result", 2, np.ones(SIZE, np.float32))
    first.roster.until(lambda: first.messages.get("result", 1, 2), lambda: "the answer")
    gathered = gather(first, 2, [1, 2], 0.05)
    assert list(gathered) == [1]
    third.session.send(0, "result", 2, np.ones(SIZE, np.float32))
    first.roster.until(lambda: first.messages.counts().get("late"), lambda: "the late answer")


def test_a_worker_that_repeats_its_answer_keeps_no_gather_from_its_end(make_rounds):
    first, second = make_rounds(2)
    measured = []

    def add(answer):
        """Each time an answer is read, the next one of the same worker is there."""
        measured.append(answer.values[0])
        if len(measured) < 20:
            second.session.send(0, "result", 1, np.full(SIZE, 1 + len(measured), np.float32))
            first.roster.until(lambda: newest() > len(measured), lambda: "the answer")

    def newest():
        return first.messages.get("result", 1).values[0]

    second.session.send(0, "result", 1, np.ones(SIZE, np.float32))
    gathered = gather(first, 1, [1], 20.0, add)
    assert measured == [1] and gathered[1].values[0] == 1


def test_a_worker_restarted_since_it_was_asked_is_not_awaited(make_rounds, buses):
    first, second, third = make_rounds(3)
    incarnations = first.roster.incarnations()
    assert incarnations == {bus.worker: bus.incarnation for bus in buses[1:]}
    second.session.send(0, "result", 1, np.ones(SIZE, np.float32))
    third.session.publish("stop", 0, {})
    first.roster.until(lambda: first.messages.messages_by_sender("stop"), lambda: "the last words of that incarnation")
    # The worker is live in an incarnation that nobody has asked.
    ((header, payload),) = fields("hello", 7, is_joining=False, is_replaying=False)
    Feed(layout(), first.messages)(StreamEntry(2, "another", 1, True, header, payload))
    assert 2 in first.roster.live()
    gathered = gather(first, 1, [1, 2], 20.0, incarnations=incarnations)
    assert list(gathered) == [1]
    assert first.roster.wait_s < 10


def announce(first, followers, kind, round):
    """Publish an announcement of worker 0; returns it as each follower has received it."""
    first.session.publish(kind, round, {"term": 1})
    for rounds in followers:
        rounds.roster.until(lambda r=rounds: r.messages.get(kind, 0, round), lambda: f"{kind} {round}")
    return [rounds.messages.get(kind, 0, round) for rounds in followers]


@pytest.mark.parametrize("codec", ["raw", "float16", "int8"])
def test_a_state_is_looked_up_and_trimmed(make_rounds, codec):
    states = {"model": (SIZE, CODECS[codec]), "small": (3, CODECS[codec])}
    first, second = make_rounds(2, states)
    values, small = np.linspace(-1, 1, SIZE, dtype=np.float32), np.array([1, 2, 3], np.float32)
    first.post("round_end", 4, {"model": values, "small": small}, 1, {"note": 7.0})
    (announced,) = announce(first, [second], "round_end", 4)
    vectors, extras = second.look_up(announced, "round_end", 4, ["small", "model"])
    assert extras == {"note": 7.0}
    np.testing.assert_allclose(vectors["model"], values, atol=0 if codec == "raw" else 0.01)
    np.testing.assert_allclose(vectors["small"], small, atol=0 if codec == "raw" else 0.02)
    expected = sum(map(layout(states=states).board_layout.payload_bytes, states))
    assert 0 <= second.stats()["received_bytes"] - expected < 2048
    with pytest.raises(MessageError, match="^layout: .*model, got model, small"):
        second.look_up(announced, "round_end", 4, ["model"])
    first.post("round_end", 9, {"model": values}, 1)
    first.session.drain()
    with pytest.raises(StalledError, match="worker 0 .*round 4"):
        second.look_up(announced, "round_end", 4, ["model"])


def look_up(rounds, announced, round=None):
    round = announced.round if round is None else round
    return rounds.look_up(announced, announced.kind, round, ["small"])[0]["small"].tolist()


def test_a_state_may_come_after_its_announcement_and_not_after_the_next_one(make_rounds):
    first, second, third = make_rounds(3, {"small": (3, CODECS["raw"])})
    followers, small = [second, third], np.array([1, 2, 3], np.float32)
    found = announce(first, followers, "round_start", 5)
    jobs = [lambda: look_up(second, found[0]), lambda: look_up(third, found[1])]
    assert in_threads([*jobs, lambda: first.post("round_start", 5, {"small": small}, 2)])[:2] == [[1, 2, 3]] * 2
    found = announce(first, followers, "round_start", 6)
    with pytest.raises(StalledError, match="worker 0 .*round 6"):
        in_threads([lambda: look_up(second, found[0]), lambda: announce(first, followers, "round_end", 6)])
    # An older state was there before its announcement.
    found = announce(first, followers, "round_start", 8)
    with pytest.raises(StalledError, match="^worker .*round 7"):
        look_up(second, found[0], 7)
    # Nobody waits for a worker that is gone.
    drop(third.roster, 0)
    with pytest.raises(StalledError, match="^worker .*round 8"):
        look_up(third, found[1])


def test_an_expected_state_is_looked_up(make_rounds):
    first, second = make_rounds(2, {"small": (3, CODECS["raw"])})
    (announced,) = announce(first, [second], "round_start", 5)
    for round in (6, 7):
        second.expect(announced, "round_start", round)
        first.post("round_start", round, {"small": np.full(3, round, np.float32)}, 2)
        (announced,) = announce(first, [second], "round_start", round)
        assert look_up(second, announced) == [round] * 3


def test_another_state_than_the_expected_one_is_looked_up_as_well(make_rounds):
    first, second = make_rounds(2, {"small": (3, CODECS["raw"])})
    (announced,) = announce(first, [second], "round_start", 1)
    second.expect(announced, "round_start", 7)
    first.post("round_end", 1, {"small": np.ones(3, np.float32)}, 1)
    (announced,) = announce(first, [second], "round_end", 1)
    assert look_up(second, announced) == [1, 1, 1]
    # The expected one is announced, and never posted.
    second.expect(announced, "round_start", 7)
    (announced,) = announce(first, [second], "round_start", 7)
    announce(first, [second], "round_end", 7)
    with pytest.raises(StalledError, match="worker 0 .*round 7"):
        look_up(second, announced)


def test_a_state_does_not_wait_for_what_this_worker_publishes(make_rounds, buses):
    first, second = make_rounds(2, {"small": (3, CODECS["raw"])})
    goes_on = hold(buses[1])
    second.session.publish("stop", 1, {})
    first.post("round_start", 1, {"small": np.ones(3, np.float32)}, 1)
    (announced,) = announce(first, [second], "round_start", 1)
    assert second.look_up(announced, "round_start", 1, ["small"])[0]["small"].tolist() == [1, 1, 1]
    goes_on.set()


def test_a_damaged_state_is_read_once_more(make_rounds, buses):
    first, second = make_rounds(2, {"small": (3, CODECS["raw"])})
    first.post("round_start", 1, {"small": np.ones(3, np.float32)}, 1)
    (announced,) = announce(first, [second], "round_start", 1)
    look, damaged = buses[1].poll_rounds, []

    def changing(sought, timeout_s, **how):
        found = look(sought, timeout_s, **how)
        (entry,) = found[0].entries
        if len(damaged) < spoilt:
            damaged.append(True)
            found = {0: PostedRound(1, [entry._replace(payload=bytes(12))])}
        return found

    buses[1].poll_rounds = changing
    for spoilt in (1, 3):
        if spoilt == 1:
            assert second.look_up(announced, "round_start", 1, ["small"])[0]["small"].tolist() == [1, 1, 1]
        else:
            with pytest.raises(MessageError, match="checksum"):
                second.look_up(announced, "round_start", 1, ["small"])
    assert len(damaged) == 3


def test_a_state_whose_connection_has_ended_is_read_over_another_one(make_rounds, buses):
    first, second = make_rounds(2, {"small": (3, CODECS["raw"])})
    (announced,) = announce(first, [second], "round_start", 1)
    look, ends = buses[1].poll_rounds, [True]

    def ended(sought, timeout_s, **how):
        if ends:
            ends.pop()
            raise BusError("the connection has ended")
        return look(sought, timeout_s, **how)

    buses[1].poll_rounds = ended
    first.post("round_start", 1, {"small": np.ones(3, np.float32)}, 1)
    assert look_up(second, announced) == [1, 1, 1]
    ends += [True, True]
    with pytest.raises(BusError, match="has ended"):
        look_up(second, announced)


def test_memory_is_used_again_once_all_is_published(make_rounds, buses):
    first, _ = make_rounds(2)
    goes_on, vector = hold(buses[0]), np.ones(SIZE, np.float32)
    first.session.publish("result", 1, vector)
    first.recycle([vector])
    assert first.buffers.take(SIZE) is not vector
    goes_on.set()
    first.session.drain()
    assert first.buffers.take(SIZE) is vector


def test_the_newest_announcement_is_of_the_highest_term(make_rounds):
    first, second, third = make_rounds(3)
    first.session.publish("round_start", 9, {"term": 1})
    second.session.publish("round_start", 8, {"term": 2})
    third.session.publish("round_start", 99, {"term": 3})  # Worker 2 may not lead.
    for rounds in (first, third):
        rounds.roster.until(lambda r=rounds: r.messages.get("round_start", 1), lambda: "the second claim")
    third.roster.until(lambda: third.messages.get("round_start", 0), lambda: "the first claim")
    sender, received = third.newest()
    assert (sender, received.round) == (1, 8)
    assert third.leader() == first.leader() == 1


def test_finish_waits_for_everybody(make_rounds):
    fleet = make_rounds(3)
    in_threads([lambda r=r: r.finish(5) for r in fleet])
    for worker, rounds in enumerate(fleet):
        assert rounds.roster.live_or_finished(5) == {0, 1, 2} - {worker}


def test_a_failed_publication_is_not_taken_for_published(make_rounds, buses):
    first, _ = make_rounds(2, stall_timeout_s=0.2)
    goes_on = hold(buses[0])
    first.session.publish("stop", 1, {})
    with pytest.raises(StalledError, match="Redis .*messages"):
        first.session.drain()
    goes_on.set()
