"""Gathers of workers in one process: valid answers, awaited workers, the leader, and the reading of answers."""

import threading

import numpy as np
import pytest

from peers.codecs.registry import CODECS
from peers.errors import PeersError
from peers.membership.start import Start
from peers.options import Options
from peers.rounds.layout import RoundLayout
from peers.rounds.leadership import Leadership
from peers.rounds.pace import ENDED, ENDED_SLOWLY, READING, ReadPace
from peers.rounds.rounds import LeaderRounds, kept_entries, term_of
from peers.types import Lease, Slice, StreamEntry
from peers.wire.encode import encode_fields
from tests.support.feeds import Feed
from tests.support.fleets import in_threads, memory_buses
from tests.support.gathers import gather

SIZE = 4
LAYOUT = RoundLayout(b"testtest", {"result": (SIZE, CODECS["raw"])})
LONG_S = 30.0


def ones(value=1.0):
    return np.full(SIZE, value, np.float32)


@pytest.fixture
def buses():
    """The buses of the workers that `make` has made."""
    return []


@pytest.fixture
def make(buses):
    """A function that makes workers that have met; the first two may lead."""
    opened = []

    def new(workers, joining=(), lines=None, **limits):
        buses.extend(memory_buses(workers))
        incarnations = {bus.worker: bus.incarnation for bus in buses}
        for bus in buses:
            bus.acquire_lease(Lease(bus.worker, bus.incarnation, "host", 1, ""), 60.0, lambda old: True)
        for bus in buses:
            log = (lambda line: None) if lines is None else lines.append
            options = Options(lease_s=5.0, stall_timeout_s=LONG_S, finish_timeout_s=LONG_S, **limits)
            rounds = LeaderRounds(bus, LAYOUT, Leadership([0, 1]), options, log)
            opened.append(rounds)
            kind = "join" if bus.worker in joining else "together"
            rounds.start(
                Start(kind, 0, {p: incarnation for p, incarnation in incarnations.items() if p != bus.worker}), 0
            )
        return list(opened)

    yield new
    in_threads([rounds.session.close for rounds in opened])
    for bus in buses:
        bus.close()


def wait(rounds, is_done):
    rounds.roster.until(is_done, lambda: "what the test waits for", LONG_S)


def tell(rounds, sender, kind, round, incarnation=None, **content):
    """Feed a message as if the sender had published it, in this or another incarnation."""
    ((header, payload),) = encode_fields(LAYOUT, kind, round, content)
    incarnation = incarnation or rounds.roster.incarnations()[sender]
    Feed(LAYOUT, rounds.messages)(StreamEntry(sender, incarnation, 10**6, False, header, payload))


def answer(sender, leader, round, value=1.0, **extras):
    """Send an answer, and wait for its arrival."""
    before = leader.messages.arrivals
    sender.session.send(0, "result", round, ones(value), extras)
    wait(leader, lambda: leader.messages.arrivals > before)


# --- awaited workers ------------------------------------------------------------------------------


def test_an_answer_that_names_another_term_is_none(make):
    first, *others = make(4)
    first.leadership.term = 3
    for sender, extras in zip(others, ({"term": 2.0}, {"term": 4.0}, {"term": 3.0}), strict=True):
        answer(sender, first, 1, **extras)
    gathered = gather(first, 1, [1, 2, 3], 0.0)
    assert list(gathered) == [3]


def test_a_worker_that_left_after_a_round_has_answered_it_and_one_that_left_before_has_not(make):
    """The goodbye comes on another stream, so a leader may read it before the answer."""
    first, second, third = make(3)
    for sender, last in ((second, 4), (third, 5)):
        sender.session.publish("goodbye", last, {})
    wait(first, lambda: not first.roster.live())
    seen = []

    def leader():
        # The gather calls this first: it still waits for the answer of worker 2, and for no other.
        if not seen:
            seen.append(True)
            third.session.send(0, "result", 5, ones(), {})
        return 0

    first.leader = leader
    assert list(gather(first, 5, [1, 2], LONG_S)) == [2]


def test_a_gather_is_over_at_once_when_somebody_else_leads(make):
    first, *_ = make(2)
    first.leadership.note(1, 5)
    assert not gather(first, 1, [1], LONG_S) and first.roster.wait_s < LONG_S / 2


def test_only_those_that_were_asked_are_gathered(make):
    first, second, third = make(3)
    answer(second, first, 1)
    answer(third, first, 1)
    assert list(gather(first, 1, [2], LONG_S)) == [2]


# --- valid answers --------------------------------------------------------------------------------


def test_an_answer_with_another_tag_is_none_and_a_sender_that_refuses_is_not_awaited(make):
    first, *others = make(4)
    answer(others[0], first, 1, attempt=7.0)
    answer(others[1], first, 1, attempt=6.0)
    for sender in (2, 3):
        tell(first, sender, "round_end", 1)
    assert list(gather(first, 1, [1, 2, 3], LONG_S, tag={"attempt": 7.0}, refusal="round_end")) == [1]
    assert first.roster.wait_s < LONG_S / 2


def test_a_gather_is_over_when_too_few_answers_can_still_come(make):
    first, _, third = make(3)
    third.session.publish("goodbye", 0, {})
    assert not gather(first, 1, [1, 2], LONG_S, least=2) and first.roster.wait_s < LONG_S / 2


@pytest.mark.slow
def test_a_message_that_does_not_fit_is_an_offence(make, buses):
    first, second = make(2)
    other = RoundLayout(b"otherrun", LAYOUT.kinds)
    buses[1].publish(encode_fields(other, "stop", 1, {}))
    wait(first, lambda: first.messages.counts())
    answer(second, first, 1)
    first.screen.usable(Slice(0, SIZE), [])
    assert first.stats()["offences"] == {"1": 1} and first.stats()["dropped"] == {"fingerprint": 1}


# --- the leader -----------------------------------------------------------------------------------


def test_a_joiner_does_not_lead_before_it_has_caught_up(make):
    first, second, third = make(3, joining=(0,))
    for rounds, other in ((second, 2), (third, 1)):
        wait(rounds, lambda r=rounds, o=other: r.roster.live() == (0, o) and r.roster.members() == (o,))
    assert [rounds.leader() for rounds in (first, second, third)] == [1, 1, 1]
    first.note_caught_up(4)
    for rounds in (second, third):
        wait(rounds, lambda r=rounds: 0 in r.roster.members())
    assert [rounds.leader() for rounds in (first, second, third)] == [0, 0, 0]


def test_with_fewer_peers_than_the_least_nobody_leads_alone(make):
    first, *_ = make(3, min_peers=1)
    assert first.leader() == 0
    # A worker that has said goodbye is not missing; a dropped worker is.
    tell(first, 1, "goodbye", 3)
    first.roster.drop(2, "its lease has expired")
    assert first.leader() == 0
    tell(first, 1, "hello", 3, incarnation="another", is_joining=True, is_replaying=False)
    assert first.leader() == 0
    first.roster.drop(1, "its lease has expired")
    assert first.leader() is None


def test_the_newest_announcement_is_by_term_then_round_then_kind(make):
    first, second, third = make(3)
    said = [("round_start", 5, 1), ("round_end", 4, 1), ("round_start", 4, 1)]
    for kind, round, term in said:
        first.session.publish(kind, round, {"term": term})
    first.session.drain()
    wait(third, lambda: len(third.messages.messages_by_sender("round_start").get(0, [])) == 2)

    def newest():
        sender, received = third.newest()
        return sender, received.kind, received.round, term_of(received)

    assert newest() == (0, "round_start", 5, 1)
    first.session.publish("round_end", 5, {"term": 1})
    wait(third, lambda: newest() == (0, "round_end", 5, 1))
    second.session.publish("round_end", 3, {"term": 2})
    wait(third, lambda: newest() == (1, "round_end", 3, 2))
    # A leader goes on in its term, whatever later rounds others begin in an older term.
    first.session.publish("round_start", 6, {"term": 1})
    wait(third, lambda: len(third.messages.messages_by_sender("round_start").get(0, [])) == 3)
    assert newest() == (1, "round_end", 3, 2) and third.leader() == 1
    # At the same term the first leader of the list counts; a worker that may not lead never does.
    first.session.publish("round_start", 2, {"term": 2})
    wait(third, lambda: newest() == (0, "round_start", 2, 2))
    third.session.publish("round_start", 99, {"term": 9})
    wait(
        second,
        lambda: (
            second.messages.messages_by_sender("round_start").get(2)
            and len(second.messages.messages_by_sender("round_start")[0]) == 4
        ),
    )
    assert second.newest()[1].round == 2 and second.leader() == 0
    second.session.publish("round_end", 3, {"term": 3})
    wait(third, lambda: newest() == (1, "round_end", 3, 3))
    for odd in (-1, 2**48, "7", None, 2.5):
        tell(third, 0, "round_start", 7, term=odd)
        assert newest() == (1, "round_end", 3, 3)


# --- states and failures --------------------------------------------------------------------------


def test_a_stream_keeps_three_vectors_and_some_small_messages():
    entries = {"result": (3 * 262144, CODECS["raw"]), "feedback": (5, CODECS["raw"])}
    assert kept_entries(RoundLayout(b"testtest", entries)) == 3 * 3 + 64
    assert kept_entries(RoundLayout(b"testtest", {})) == 3 + 64


def test_a_worker_that_leaves_or_finishes_has_published_everything(make, buses):
    """The next event is the end of its process."""
    first, second, third = make(3)
    for peer in (0, 1):
        tell(third, peer, "goodbye", 4)
    for rounds, bus, end in ((second, buses[1], second.session.leave), (third, buses[2], third.finish)):
        # The hello of the start may still be on its way, and would be counted.
        rounds.session.drain()
        hold, publish, published = threading.Event(), bus.publish, []

        def slowly(entries, hold=hold, publish=publish, published=published):
            hold.wait(LONG_S)
            publish(entries)
            published.append(True)

        bus.publish = slowly
        threading.Timer(0.2, hold.set).start()
        end(4)
        assert published == [True]
    wait(first, lambda: first.roster.live_or_finished(4) == {1, 2} and not first.roster.live())


def test_a_failed_publication_is_raised_by_the_next_wait(make, buses):
    first, _ = make(2)
    buses[0].publish = lambda entries: 1 / 0
    first.session.publish("stop", 1, {})
    with pytest.raises(PeersError, match="publishing: ZeroDivisionError"):
        first.session.drain()


def test_the_time_that_a_worker_waits_is_counted(make):
    first, _ = make(2)
    gather(first, 1, [1], 0.05)
    gather(first, 2, [1], 0.07)
    assert 0.12 <= first.roster.wait_s == first.stats()["wait_s"] < LONG_S


# --- slow transfers -------------------------------------------------------------------------------


def report_reading(leader, sender, round, is_joining=False):
    tell(leader, sender, "hello", round, is_joining=is_joining, is_replaying=False, reads=READING)


def on_long_wait(rounds, act):
    """Call `act` when the worker begins a wait of over a second."""
    plain = rounds.roster.until

    def until(is_done, describe, timeout_s=None, progress=None):
        if (timeout_s is None or timeout_s > 1.0) and not is_done():
            act()
        plain(is_done, describe, timeout_s, progress)

    rounds.roster.until = until


@pytest.mark.parametrize(
    ("others", "is_reading", "is_returning", "is_awaited"),
    [([], True, False, True), ([], False, True, False), ([2], True, False, False), ([2], True, True, True)],
)
def test_the_deadline_spares_only_the_transfers_of_a_majority_and_of_a_returning_worker(
    make, others, is_reading, is_returning, is_awaited
):
    first, slow, quick = make(3)
    for sender in (slow, quick):
        answer(sender, first, 0)
    first.messages.open_round("result", 1)
    if others:
        answer(quick, first, 1)
    if is_returning:
        first.roster.drop(1, "its lease has expired")
        first.roster.back(1)
    if is_reading:
        report_reading(first, 1, 1)

    on_long_wait(first, lambda: slow.session.send(0, "result", 1, ones()))
    assert sorted(gather(first, 1, [1, *others], 0.01)) == [1] * is_awaited + others
    assert first.roster.is_returning(1) == (is_returning and not is_awaited)


@pytest.mark.parametrize(("round", "waits"), [(4, False), (5, True), (None, True)])
def test_a_leader_deletes_no_state_that_a_joiner_is_reading(make, round, waits):
    first, joiner = make(2, joining=(1,))
    wait(first, lambda: first.roster.peers[1].is_joining)
    report_reading(first, 1, 4, is_joining=True)
    waited = []
    on_long_wait(first, lambda: waited.append(joiner.note_caught_up(4)))
    first.clear("model") if round is None else first.post("model", round, {}, 1)
    assert bool(waited) == waits


def test_a_download_is_reported_while_it_is_slow_and_from_the_start_of_the_next():
    now_s, reports = 0.0, []
    pace = ReadPace(lambda round, report: reports.append((now_s, round, report)), 2.0, lambda: now_s)
    for round, times_s in {1: (0.0, 0.1), 2: (1.0, 2.0, 3.0, 4.0, 5.0), 3: (5.0, 5.1), 4: (6.0,), 5: (30.0,)}.items():
        pace.begin(round, may_be_slow=False)
        for now_s in times_s:  # noqa: B007 (the clock reads it)
            pace.note(10**6)
        pace.end(is_lost=False)
    assert reports == [
        *((2.0, 2, READING), (4.0, 2, READING), (5.0, 2, ENDED_SLOWLY)),
        *((5.0, 3, READING), (5.1, 3, ENDED)),
        *((30.0, 5, READING), (30.0, 5, ENDED_SLOWLY)),
    ]
