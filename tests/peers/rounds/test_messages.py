"""The message store with damaged entries, entries of another incarnation, late ones, and peers that are gone."""

import time

import numpy as np
import pytest

from peers.codecs.exact import Raw
from peers.membership.roster import Roster
from peers.options import Options
from peers.rounds.layout import RoundLayout
from peers.rounds.messages import RoundMailbox
from peers.types import Slice, StreamEntry
from peers.wire.encode import encode_fields, encode_vector
from tests.support.feeds import Feed


class Small(Raw):
    """A codec with chunks of four values."""

    chunk_values = 4


LAYOUT = RoundLayout(b"testtest", {"result": (6, Small()), "feedback": (6, Small())})


class Post:
    """The messages of a worker with three peers, and entries for it as a reader would read them."""

    def __init__(self, now=time.monotonic):
        self.lines, self.offenders, self.sequences = [], [], {}
        self.roster = Roster((1, 2, 3), Options(), self.lines.append)
        self.box = RoundMailbox(self.roster, self.refuse, now)
        self.feed_entry = Feed(LAYOUT, self.box)

    def refuse(self, sender, incarnation):
        self.offenders.append((sender, incarnation))

    def entries(self, pairs, sender=1, incarnation="a", is_direct=False, is_contiguous=True):
        found = []
        for header, payload in pairs:
            number = self.sequences[sender, incarnation, is_direct] = (
                self.sequences.get((sender, incarnation, is_direct), 0) + 1
            )
            found.append(
                StreamEntry(sender, incarnation, number, is_contiguous, bytes(header), bytes(payload), is_direct)
            )
            is_contiguous = True
        return found

    def feed(self, *entries):
        for entry in entries:
            self.feed_entry(entry)

    def publish(self, kind, round=1, sender=1, incarnation="a", **content):
        self.feed(*self.entries(encode_fields(LAYOUT, kind, round, content), sender, incarnation))

    def vector(self, round, value=1.0, kind="result", **where):
        values = np.full(6, value, np.float32)
        return self.entries(encode_vector(LAYOUT, kind, round, Slice(0, 6), values), **where)

    def values(self, round=None, kind="result"):
        received = self.box.get(kind, 1, round)
        return received and received.values.tolist()


def spoiled(entry):
    """The entry with one bit changed on its way."""
    return entry._replace(payload=bytes([entry.payload[0] ^ 1]) + entry.payload[1:])


# --- entries --------------------------------------------------------------------------------------


def test_an_entry_that_changed_on_its_way_is_no_offence_of_its_sender_nor_are_the_next_ones():
    post = Post()
    post.feed(*post.vector(2))
    first, second = post.vector(3)
    post.feed(spoiled(first), second)
    assert post.box.counts() == {"checksum": 1, "incomplete": 1} and post.offenders == []
    # The next message is whole. After it, a chunk without those before it is an offence of the sender.
    post.feed(*post.vector(4))
    assert post.values(4) == [1.0] * 6
    post.feed(post.vector(5)[1])
    assert post.box.counts() == {"checksum": 1, "incomplete": 2} and post.offenders == [(1, "a")]


def test_a_malformed_or_foreign_message_is_an_offence_of_that_incarnation():
    post = Post()
    post.publish("hello", incarnation="b", is_replaying=False)
    assert post.box.counts() == {"malformed": 1} and post.offenders == [(1, "b")]
    other = RoundLayout(b"otherrun", LAYOUT.kinds)
    post.feed(*post.entries(encode_fields(other, "stop", 1, {}), incarnation="b"))
    assert post.box.counts() == {"malformed": 1, "fingerprint": 1} and post.offenders == [(1, "b")] * 2


def test_a_stream_that_was_cut_off_is_read_from_its_next_whole_message_on():
    post = Post()
    post.feed(*post.vector(1), post.vector(2)[0])
    # The reader was too slow, and the stream goes on in the middle of a message. The gap is counted, and no offence.
    tail = post.vector(3)[1]
    post.feed(tail._replace(is_contiguous=False))
    assert post.box.counts() == {"incomplete": 1} and post.values(3) is None
    post.feed(*post.vector(4, 2.0))
    assert post.values(4) == [2.0] * 6 and post.offenders == []
    post.feed(post.vector(5)[1])
    assert post.box.counts() == {"incomplete": 2} and post.offenders == [(1, "a")]


@pytest.mark.parametrize("is_direct", [False, True])
def test_a_new_incarnation_finishes_no_message_of_the_one_before(is_direct):
    post = Post()
    post.feed(post.vector(1, is_direct=is_direct)[0])
    later = post.vector(1, 2.0, incarnation="b", is_direct=is_direct)
    post.feed(later[1])
    assert post.values() is None
    # The beginning of the message may lie before the first entry that was read.
    assert post.box.counts() == {"incomplete": 1} and post.offenders == []
    post.feed(*later)
    assert post.values(1) == [2.0] * 6 and post.box.get("result", 1).incarnation == "b"


def test_streams_of_one_sender_do_not_mix():
    post = Post()
    to_all, to_me = post.vector(1, 1.0), post.vector(2, 2.0, "feedback", is_direct=True)
    post.feed(to_all[0], to_me[0], to_all[1], to_me[1])
    assert post.values(1) == [1.0] * 6 and post.values(2, "feedback") == [2.0] * 6


# --- kept messages --------------------------------------------------------------------------------


def test_the_newest_message_of_a_round_or_of_all_rounds_counts():
    post = Post()
    for round, value in ((1, 1.0), (2, 2.0), (2, 3.0)):
        post.feed(*post.vector(round, value))
    assert post.values() == post.values(2) == [3.0] * 6 and post.values(1) == [1.0] * 6
    taken = post.box.take_newest("result", 1)
    assert taken.values.tolist() == [3.0] * 6
    assert post.box.take_newest("result", 1) is None and post.values() is None


def test_closing_a_round_closes_those_before_it_and_no_other_kind():
    post = Post()
    for round in (1, 2, 3, 4):
        post.feed(*post.vector(round))
    post.feed(*post.vector(2, kind="feedback"))
    post.box.close_round("result", 3)
    assert [post.values(round) is None for round in (1, 2, 3, 4)] == [True, True, True, False]
    assert post.values(2, "feedback") == [1.0] * 6
    # A closed round stays closed.
    post.box.close_round("result", 1)
    for round in (2, 3, 5):
        post.feed(*post.vector(round))
    assert post.box.counts() == {"late": 2} and post.values(2) is None and post.values(5) is not None


def test_a_restarted_peer_neither_leads_nor_can_be_asked_until_its_hello():
    post = Post()
    post.publish("hello", is_joining=False, is_replaying=False)
    assert post.roster.members() == (1,)
    post.box.restarted(1, "b")
    assert post.roster.live() == (1,) and post.roster.members() == () and post.roster.incarnations() == {1: "b"}
    post.publish("hello", incarnation="b", is_joining=True, is_replaying=False)
    assert post.roster.members() == ()
    post.publish("hello", incarnation="b", is_joining=False, is_replaying=False)
    assert post.roster.members() == (1,)
