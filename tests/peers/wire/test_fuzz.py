"""Any bytes of a peer: no exception but ours, bounded time and memory, and every refusal counted once.

The quick tier has a sample; `make release` has 100,000 messages.
"""

import time
import tracemalloc
from collections import Counter

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peers.bus.redis.cipher import Cipher, ReplayDetector
from peers.codecs.registry import CODECS
from peers.exchange.inbox import Inbox
from peers.membership.roster import Roster
from peers.options import Options
from peers.rounds.layout import RoundLayout
from peers.rounds.messages import RoundMailbox
from peers.types import Slice, StreamEntry
from peers.wire.encode import encode_vector
from tests.support.byzantine import Corpus
from tests.support.feeds import Feed
from tests.support.fleets import make_layout

PART = Slice(0, 600)
MOST_BYTES, MOST_S = 16e6, 0.050
# The receivers and codecs below make 100,000 messages with this number.
CODEC_NAMES = ("raw", "float16", "int8", "topk", "sign")
QUICK, WHOLE = 300, 100_000 // (2 * len(CODEC_NAMES))

counts = pytest.mark.parametrize("count", [QUICK, pytest.param(WHOLE, marks=pytest.mark.release)])


def quiet(_):
    pass


class Partial:
    """The receiver in a partial exchange: worker 0, with peers 1 and 2."""

    kind = "part"

    def __init__(self, codec):
        self.layout = make_layout(PART.size, 1, codec)
        self.roster = Roster((1, 2), Options())
        self.inbox = Inbox(0, self.roster)
        self.feed, self.counts = Feed(self.layout, self.inbox), self.inbox.counts

    def check(self, rounds):
        """Check that exactly the genuine messages have got through."""
        found = self.inbox.take("part", rounds)
        assert [(item.sender, item.round) for item in found] == [(1, round) for round in range(1, rounds + 1)]
        assert self.inbox.take("part", 2**60) == []
        assert self.roster.members() == (1,) and self.roster.stop_at is None and not self.inbox.take_requests()


class LeaderBased:
    """The receiver in rounds with a leader."""

    kind = "result"

    def __init__(self, codec):
        self.layout = RoundLayout(b"testtest", {"result": (PART.size, CODECS[codec])})
        self.roster = Roster((1, 2), Options())
        self.messages = RoundMailbox(self.roster, lambda sender, incarnation: None)
        self.feed, self.counts = Feed(self.layout, self.messages), self.messages.counts

    def check(self, rounds):
        assert self.messages.get("result", 1).round == rounds
        assert self.messages.get("result", 2) is None and not self.roster.live()


@pytest.mark.slow
@counts
@pytest.mark.parametrize("codec", CODEC_NAMES)
@pytest.mark.parametrize("receiver", [Partial, LeaderBased])
def test_every_spoiled_message_is_refused_and_counted_once(receiver, codec, count):
    one = receiver(codec)
    corpus = Corpus(one.layout, one.kind, PART, seed=count)
    sequence, rounds, most_bytes, counted = 0, 0, 0, Counter()
    header = payload = b""
    tracemalloc.start()
    began = time.thread_time()
    try:
        for number in range(count):
            if number % 50 == 0:
                rounds, sequence = rounds + 1, sequence + 1
                header, payload = corpus.genuine(rounds)
                one.feed(StreamEntry(1, "a", sequence, True, header, payload))
                assert one.counts() == counted, "what is genuine is taken, whatever came before it"
            bad_header, bad_payload, reasons = corpus.spoil(header, payload)
            sequence += 1
            entry = StreamEntry(1, "a", sequence, True, bad_header, bad_payload)
            before = tracemalloc.get_traced_memory()[0]
            tracemalloc.reset_peak()
            one.feed(entry)
            most_bytes = max(most_bytes, tracemalloc.get_traced_memory()[1] - before)
            now = Counter(one.counts())
            (reason,) = (now - counted).elements()
            assert reason in reasons, (reason, reasons, bad_header[:200])
            counted = now
    finally:
        tracemalloc.stop()
    took_s = time.thread_time() - began
    assert counted.total() == count
    assert most_bytes < MOST_BYTES
    assert took_s < MOST_S * count
    one.check(rounds)


@pytest.mark.parametrize("codec", CODEC_NAMES)
def test_a_claim_of_a_terabyte_takes_no_memory(codec):
    layout = make_layout(PART.size, 1, codec)
    corpus, one = Corpus(layout, "part", PART, 0), Partial(codec)
    header, payload = corpus.genuine(1)
    for changes in ({"b": 2**40}, {"b": 2**40, "n": 2**22}, {"n": 2**40}, {"a": 2**40, "b": 2**41}):
        lie = corpus.lie(header, payload, changes)
        tracemalloc.start()
        one.feed(StreamEntry(1, "a", 1, True, lie, payload))
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        assert peak < 100_000
    assert one.counts() == {"layout": 4}


@given(st.lists(st.integers(1, 6), max_size=12))
def test_repeated_or_missing_rounds_are_counted(said):
    one, newest, expected = Partial("raw"), None, Counter()
    corpus = Corpus(one.layout, "part", PART, 0)
    for sequence, round in enumerate(said, 1):
        one.feed(StreamEntry(1, "a", sequence, True, *corpus.genuine(round)))
        if newest is not None and round <= newest:
            expected["replayed"] += 1
        elif newest is not None and round > newest + 1:
            expected["overrun"] += round - newest - 1
        newest = max(round, newest or 0)
    assert one.counts() == dict(expected)


@given(st.lists(st.integers(0, 2), max_size=9))
def test_chunks_out_of_order_make_no_message(order):
    size = 600_000
    layout = make_layout(size)
    roster = Roster((1,), Options())
    inbox = Inbox(0, roster)
    feed = Feed(layout, inbox)
    pairs = list(encode_vector(layout, "part", 1, Slice(0, size), np.ones(size, np.float32)))
    assert len(pairs) == 3
    expected, awaited = Counter(), 0
    for sequence, chunk in enumerate(order, 1):
        feed(StreamEntry(1, "a", sequence, True, *pairs[chunk]))
        if chunk and chunk != awaited:
            expected["incomplete"] += 1
            awaited = 0
        else:
            awaited = chunk + 1
        if awaited == 3:
            expected["whole"] += 1
            awaited = 0
    whole = expected.pop("whole", 0)
    if whole > 1:
        expected["replayed"] = whole - 1
    assert inbox.counts() == dict(expected)
    assert len(inbox.take("part", 1)) == min(whole, 1)


@counts
def test_no_spoiled_message_passes_with_the_tag_of_the_genuine_one(count):
    layout = make_layout(PART.size)
    corpus, watch, cipher = Corpus(layout, "part", PART, 5), ReplayDetector(), Cipher(bytes(32), "degan:r:1:a:out")
    found = Counter()
    plain = tuple(map(bytes, corpus.genuine(1)))
    header, payload, counted = cipher.entry(1, *plain)
    assert watch.open(cipher, 1, header, payload, counted) == plain
    for number in range(2, count // 2 + 2):
        at = number % len(payload)
        spoiled = payload[:at] + bytes([payload[at] ^ 1]) + payload[at + 1 :]
        found[watch.open(cipher, 1, header, spoiled, counted)] += 1
        found[watch.open(cipher, number, header, payload, counted)] += 1
    assert found == {"mac": count // 2, "replayed": count // 2}


@pytest.mark.parametrize("codec", CODEC_NAMES)
def test_a_refused_message_does_not_admit_its_sender(codec):
    corpus = Corpus(Partial(codec).layout, "part", PART, 0)
    genuine = corpus.genuine(1)
    for _ in range(100):
        one = Partial(codec)
        header, payload, reasons = corpus.spoil(*genuine)
        # Without the original, a replay is a genuine message.
        if "replayed" not in reasons:
            one.feed(StreamEntry(1, "a", 1, True, header, payload))
            assert one.counts() and one.roster.members() == ()
