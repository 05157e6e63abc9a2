"""The contract of boards on every backend: the newest complete round in a range, and never a torn one."""

import itertools
import threading
import time

import pytest
import redis
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from peers.bus.redis.bus import RedisBus
from peers.bus.redis.client import BLOCK_S, REPLY_BYTES
from peers.bus.redis.keys import Keys
from peers.bus.redis.resp import ReplyParser
from peers.errors import BusError, UnreachableError
from peers.types import Lease, RoundQuery
from tests.support.clocks import count_readings_only
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryHub
from tests.support.servers import redis_server

ANY = RoundQuery("a0", 0, None)


def entries(round, count=1):
    return [(b"h%d" % k, b"%d.%d" % (round, k)) for k in range(count)]


def seen(bus, sought=ANY, timeout_s=0.0):
    """Round, headers and payloads on the board of worker 0; None where nothing is found."""
    return shown(bus.poll_rounds({0: sought}, timeout_s).get(0))


def shown(found):
    if found is None or found.entries is None:
        return found and (found.round, None)
    return found.round, [(bytes(entry.header), bytes(entry.payload)) for entry in found.entries]


def test_the_newest_round_in_the_range_is_found_again_and_again(open_buses):
    writer, reader = open_buses(2)
    assert seen(reader) is None
    for round in (0, 3, 4, 7):
        writer.post(round, entries(round, 3), kept=8)
    for _ in range(2):
        assert seen(reader) == (7, entries(7, 3))
        assert seen(reader, RoundQuery("a0", 2, 6)) == (4, entries(4, 3))
        assert seen(reader, RoundQuery("a0", 0, 0)) == (0, entries(0, 3))
    assert seen(reader, RoundQuery("another", 0, None)) is None


def test_rounds_beside_the_range_show_whether_the_range_is_over(open_buses):
    writer, reader = open_buses(2)
    writer.post(5, entries(5), kept=2)
    assert seen(reader, RoundQuery("a0", 6, 8)) is None
    assert seen(reader, RoundQuery("a0", 2, 4)) == (5, None)


def test_a_repeated_or_earlier_round_changes_nothing(open_buses):
    writer, reader = open_buses(2)
    writer.post(2, entries(2), kept=4)
    writer.post(2, [(b"other", b"other")], kept=4)
    writer.post(1, entries(1), kept=4)
    assert seen(reader) == (2, entries(2))
    assert seen(reader, RoundQuery("a0", 1, 1)) == (2, None)


def test_only_the_last_rounds_are_kept(open_buses):
    writer, reader = open_buses(2)
    for round in range(1, 8):
        writer.post(round, entries(round, 2), kept=3)
    assert seen(reader, RoundQuery("a0", 1, 4)) == (5, None)
    assert seen(reader, RoundQuery("a0", 1, 5)) == (5, entries(5, 2))


def test_a_look_waits_for_a_round(open_buses):
    writer, reader = open_buses(2)
    writer.post(1, entries(1), kept=2)
    waiting = threading.Event()

    def wait():
        waiting.set()
        return seen(reader, RoundQuery("a0", 2, 2), 10)

    def write():
        assert waiting.wait(5)
        writer.post(2, entries(2, 4), kept=2)

    assert in_threads([wait, write])[0] == (2, entries(2, 4))


def test_a_look_at_several_boards_gives_those_that_have_something(open_buses):
    first, second, reader = open_buses(3)
    second.post(3, entries(3), kept=2)
    found = reader.poll_rounds({0: RoundQuery("a0", 0, None), 1: RoundQuery("a1", 0, None)}, 5.0)
    assert {peer: posted.round for peer, posted in found.items()} == {1: 3}
    first.post(1, entries(1), kept=2)
    assert reader.poll_rounds({0: RoundQuery("a0", 0, None), 1: RoundQuery("a1", 0, None)}, 5.0).keys() == {0, 1}


def test_an_expected_round_is_found_by_the_next_look(open_buses):
    writer, reader = open_buses(2)
    writer.post(1, entries(1), kept=2)
    for posted, sought, found in ((2, 2, 2), (3, 3, 3), (4, 5, None), (6, 3, 3)):
        reader.prefetch_rounds({0: RoundQuery("a0", posted, posted)})
        writer.post(posted, entries(posted), kept=9)
        assert seen(reader, RoundQuery("a0", sought, sought)) == (found and (found, entries(found)))


@pytest.mark.slow
def test_an_expected_round_is_on_its_way_before_the_look(redis_url):
    writer, reader = (RedisBus("early", k, [redis_url] * 2, f"a{k}", (1 - k,), 10, 5) for k in (0, 1))
    client = redis.Redis.from_url(redis_url)

    def asked():
        return client.info("commandstats").get("cmdstat_xread", {"calls": 0})["calls"]

    for round in range(1, 4):
        before, sought = asked(), RoundQuery("a0", round, round)
        reader.prefetch_rounds({0: sought})
        writer.post(round, entries(round), kept=2)
        assert seen(reader, sought) == (round, entries(round)) and asked() == before + 1
    # It comes after the time of the question.
    reader.prefetch_rounds({0: RoundQuery("a0", 4, 4)})
    time.sleep(BLOCK_S + 0.2)
    writer.post(4, entries(4), kept=2)
    assert seen(reader, RoundQuery("a0", 4, 4)) == (4, entries(4))
    # Somebody ends all connections meanwhile.
    reader.prefetch_rounds({0: RoundQuery("a0", 5, 5)})
    client.client_kill_filter(_type="normal", skipme=True)
    writer.post(5, entries(5), kept=2)
    with pytest.raises(BusError):
        seen(reader, RoundQuery("a0", 5, 5))
    assert seen(reader, RoundQuery("a0", 5, 5)) == (5, entries(5))
    writer.close()
    reader.close()


@pytest.mark.slow
def test_a_round_over_a_slow_wire_is_read_to_its_end_or_in_several_looks(redis_url, monkeypatch):
    writer, reader = (RedisBus("slow", k, [redis_url] * 2, f"a{k}", (1 - k,), 10, 5) for k in (0, 1))
    reader.configure(100, REPLY_BYTES)
    writer.post(1, entries(1, 9), kept=2)
    read = ReplyParser.read
    monkeypatch.setattr(ReplyParser, "read", lambda replies: time.sleep(0.03) or read(replies))
    sought = RoundQuery("a0", 1, 1)
    # Two entries come in an answer. The last states of a peer that is gone depend on this.
    assert seen(reader, sought, 0.01) == (1, entries(1, 9))
    before, looks = reader.received_bytes, 1
    while not (found := reader.poll_rounds({0: sought}, 0.01, reads_on=False)):
        looks += 1
    assert looks > 1 and shown(found[0]) == (1, entries(1, 9))
    assert reader.received_bytes - before == sum(len(part) for entry in entries(1, 9) for part in entry)
    writer.close()
    reader.close()


def test_a_round_that_came_in_part_is_not_read_twice(open_buses):
    """Two boards on one server: while the first is whole, the second one's entries that have come stay."""
    first, second, reader = open_buses(3)
    for bus in (first, second, reader):
        bus.configure(100, 200_000)
    first.post(1, [(b"h", bytes(200_000))], kept=2)
    second.post(1, [(b"h", bytes(200_000))] * 10, kept=2)
    sought, found = {0: RoundQuery("a0", 1, 1), 1: RoundQuery("a1", 1, 1)}, {}
    while sought:
        found |= reader.poll_rounds(sought, 10.0)
        sought = {peer: one for peer, one in sought.items() if peer not in found}
    assert len(found[1].entries) == 10
    assert reader.received_bytes <= 11 * 200_100


def test_an_empty_round_is_a_round(open_buses):
    writer, reader = open_buses(2)
    writer.post(1, [], kept=2)
    assert seen(reader) == (1, [])


def test_boards_have_names(open_buses):
    writer, reader = open_buses(2)
    writer.post(4, entries(4), kept=2, board="1")
    assert seen(reader) is None
    assert seen(reader, RoundQuery("a0", 0, None, "1")) == (4, entries(4))


def test_a_large_round_comes_whole(open_buses):
    writer, reader = open_buses(2)
    for bus in (writer, reader):
        bus.configure(100, 50_000)
    payloads = [bytes([k]) * 50_000 for k in range(20)]
    writer.post(1, ((b"h", payload) for payload in payloads), kept=2)
    (found,) = reader.poll_rounds({0: RoundQuery("a0", 1, 1)}, 5.0).values()
    assert [bytes(entry.payload) for entry in found.entries] == payloads
    assert reader.received_bytes >= 1_000_000 <= writer.sent_bytes


@pytest.mark.slow
def test_a_small_round_comes_in_one_answer(redis_url, monkeypatch):
    """Each further answer would wake the server and the reader once more."""
    answers, read = [], ReplyParser.read
    monkeypatch.setattr(ReplyParser, "read", lambda replies: answers.append(read(replies)) or answers[-1])
    writer, reader = (RedisBus("whole", k, [redis_url] * 2, f"a{k}", (1 - k,), 10, 5) for k in (0, 1))
    reader.configure(100, 100)
    assert seen(reader) is None, "now there is a connection"
    for round in (1, 2):
        sought = RoundQuery("a0", round, round)
        reader.prefetch_rounds({0: sought})
        writer.post(round, entries(round, 3), kept=2)
        answers.clear()
        assert seen(reader, sought, 10.0) == (round, entries(round, 3))
        assert len(answers) == 1
    writer.close()
    reader.close()


@pytest.mark.slow
def test_a_round_that_redis_refuses_is_posted_whole_once_there_is_room(monkeypatch):
    count_readings_only(monkeypatch, "peers.bus.redis.own_node", 0.04)
    with redis_server() as url:
        writer, again, reader = (
            RedisBus("full", k, [url] * 2, f"a{k}", (1 - k,), 10, 5, full_patience_s=0.1) for k in (0, 0, 1)
        )
        writer.post(1, entries(1, 2), kept=2)
        client = redis.Redis.from_url(url)
        client.config_set("maxmemory", "1")
        with pytest.raises(BusError, match="worker 0 .*publish.*maxmemory"):
            writer.post(2, entries(2, 2), kept=2)
        assert writer.retries and seen(reader) == (1, entries(1, 2))
        client.config_set("maxmemory", "0")
        client.set(Keys("full").board(0, "a0", "odd"), "no stream")
        with pytest.raises(UnreachableError, match="WRONGTYPE"):
            writer.post(2, entries(2, 2), kept=2, board="odd")
        writer.post(2, entries(2, 2), kept=2)
        # A writer that has lost the reply begins again.
        again.post(2, entries(2, 2), kept=2)
        assert seen(reader) == (2, entries(2, 2))
        for bus in (writer, again, reader, client):
            bus.close()


def test_a_whole_round_is_fetched_by_several_threads_while_another_one_looks(open_buses):
    writer, reader = open_buses(2)
    reader.configure(100, 30_000)
    payloads = [bytes([k]) * 30_000 for k in range(40)]
    for round in (3, 5):
        writer.post(round, ((b"h", payload) for payload in payloads), kept=9, board="large")
    exact, newest = RoundQuery("a0", 3, 3, "large"), RoundQuery("a0", 0, None, "large")

    def fetch(sought):
        found = reader.fetch_round(0, sought, 2_000_000)
        return found.round, [bytes(entry.payload) for entry in found.entries]

    def look():
        return seen(reader, RoundQuery("a0", 1, 1), 10.0)

    def post():
        writer.post(1, entries(1), kept=2)

    found = in_threads([look, *[lambda: fetch(exact)] * 3, lambda: fetch(newest), post])
    assert found[:-1] == [(1, entries(1)), *[(3, payloads)] * 3, (5, payloads)]
    assert reader.received_bytes >= 4 * 40 * 30_000


def test_a_fetch_does_not_wait_and_gives_nothing_for_another_round(open_buses):
    writer, reader = open_buses(2)
    assert reader.fetch_round(0, ANY, 1000) is None
    writer.post(4, entries(4, 2), kept=2)
    assert shown(reader.fetch_round(0, ANY, 1000)) == (4, entries(4, 2))
    for low, high in ((0, 3), (5, None), (5, 9)):
        assert reader.fetch_round(0, RoundQuery("a0", low, high), 1000) is None
    assert reader.fetch_round(0, RoundQuery("another", 0, None), 1000) is None
    writer.post(5, [], kept=2)
    assert shown(reader.fetch_round(0, ANY, 1000)) == (5, [])


@pytest.mark.slow
def test_a_fetched_round_has_at_most_as_many_bytes_as_the_reader_allows(redis_url):
    hub = MemoryHub()
    for writer, reader in (
        [hub.bus(k, (1 - k,), f"a{k}") for k in (0, 1)],
        [RedisBus("most", k, [redis_url] * 2, f"a{k}", (1 - k,), 10, 5) for k in (0, 1)],
    ):
        writer.post(1, [(b"h", bytes(99))] * 10, kept=2)
        assert len(reader.fetch_round(0, ANY, 1000).entries) == 10
        assert shown(reader.fetch_round(0, ANY, 999)) == (1, [])
        writer.close()
        reader.close()
    assert reader.rejection_counts() == {"oversized": 1}


@pytest.mark.slow
def test_a_question_for_a_round_that_is_still_written_costs_no_payload(monkeypatch):
    monkeypatch.setattr("peers.bus.redis.writer.SEND_BYTES", 1)
    with redis_server() as url, redis.Redis.from_url(url) as client:
        writer, reader = [RedisBus("torn", k, [url] * 2, f"a{k}", (1 - k,), 10, 5) for k in (0, 1)]
        with pytest.raises(_Stop):
            writer.post(2, _torn([(b"h", bytes(200_000))] * 4, 3), kept=2)
        # The server may have the last bytes still before it.
        writer.put_state({"hello": b""})
        before = client.info("stats")["total_net_output_bytes"]
        assert reader.fetch_round(0, RoundQuery("a0", 2, 2), 1_000_000) is None
        assert client.info("stats")["total_net_output_bytes"] - before < 20_000
        writer.close()
        reader.close()


@pytest.mark.slow
def test_a_fetched_round_with_an_entry_of_another_writer_is_none(redis_url):
    run_key = bytes(32)
    writer, reader = [
        RedisBus("changed", k, [redis_url] * 2, f"a{k}", (1 - k,), 10, 5, run_key=run_key) for k in (0, 1)
    ]
    writer.post(1, entries(1, 2), kept=4)
    writer.post(2, entries(2, 2), kept=4)
    with redis.Redis.from_url(redis_url) as client:
        key = Keys("changed").board(0, "a0")
        (_, fields), (_, end) = client.xrange(key, "2-2", "2")
        client.xtrim(key, maxlen=0)
        client.xadd(key, fields, id="3-1")
        client.xadd(key, end, id=f"3-{(1 << 15) + 1}")
    assert reader.fetch_round(0, ANY, 1000) is None
    assert reader.rejection_counts() == {"mac": 1}
    writer.close()
    reader.close()


@pytest.mark.slow
def test_a_cleared_board_is_no_loss_when_the_lease_is_restored(redis_url):
    bus = RedisBus("cleared", 0, [redis_url], "a0", (), 10, 5)
    for board in ("", "1"):
        bus.post(1, entries(1), kept=2, board=board)
    bus.delete_board("1")
    own = Lease(worker=0, incarnation="a0", host="h", pid=1, birth="")
    assert bus.renew_lease(own, 20) == "restored"
    with redis.Redis.from_url(redis_url) as client:
        assert not client.exists(Keys("cleared").board(0, "a0", "1"))
    bus.close()


@pytest.mark.slow
def test_a_torn_round_is_cleared_too(redis_url, monkeypatch):
    monkeypatch.setattr("peers.bus.redis.writer.SEND_BYTES", 1)
    bus = RedisBus("torn and cleared", 0, [redis_url], "a0", (), 10, 5)
    with pytest.raises(_Stop):
        bus.post(1, _torn(entries(1, 3), 2), kept=2)
    with redis.Redis.from_url(redis_url) as client:
        key, deadline = Keys("torn and cleared").board(0, "a0"), time.monotonic() + 10
        while client.xlen(key) < 2:
            assert time.monotonic() < deadline, "the entries that were sent do not come"
        bus.delete_board()
        assert not client.exists(key)
    bus.close()


def test_a_board_that_is_cleared_is_gone_and_can_begin_anew(open_buses):
    writer, reader = open_buses(2)
    writer.delete_board("never posted")
    for board in ("", "1"):
        writer.post(7, entries(7), kept=2, board=board)
    writer.delete_board("1")
    assert reader.fetch_round(0, RoundQuery("a0", 0, None, "1"), 1000) is None
    assert shown(reader.fetch_round(0, ANY, 1000)) == (7, entries(7))
    writer.post(1, entries(1), kept=2, board="1")
    assert shown(reader.fetch_round(0, RoundQuery("a0", 0, None, "1"), 1000)) == (1, entries(1))


def test_a_new_incarnation_has_boards_of_its_own(open_buses):
    writer, reader = open_buses(2)
    writer.post(9, entries(9), kept=2)
    reborn, _ = open_buses(2, incarnation="b")
    reborn.post(1, entries(1), kept=2)
    assert seen(reader, RoundQuery("b0", 0, None)) == (1, entries(1))
    assert seen(reader) == (9, entries(9))


class _Stop(Exception):
    """Ends a post in the middle."""


def _torn(some, after):
    yield from some[:after]
    raise _Stop


NAMES = itertools.count()
STEPS = st.tuples(
    st.integers(1, 3),  # the distance to the round before
    st.integers(1, 4),  # entries
    st.sampled_from(["whole", "whole", "twice", "torn", "torn, then whole", "reborn"]),
)


@pytest.mark.costly(in_ci=1)
@settings(max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    steps=st.lists(STEPS, min_size=1, max_size=8),
    kept=st.integers(1, 4),
    low=st.integers(0, 12),
    span=st.integers(0, 9),
)
def test_any_order_of_posts_retries_trims_and_restarts_gives_the_newest_whole_round(
    open_buses, monkeypatch, steps, kept, low, span
):
    # Every entry travels at once, so that a post that ends in the middle leaves a torn round.
    monkeypatch.setattr("peers.bus.redis.writer.SEND_BYTES", 1)
    incarnation = f"x{next(NAMES)}-"
    writer, reader = open_buses(2, incarnation)
    # The entries of a torn post may have been lost with the connection. Then the rounds up to `doubtful` may still be
    # there, or not.
    model, all_said, round, doubtful = {}, {}, 0, None
    for distance, count, how in steps:
        if how == "reborn":
            incarnation += "y"
            (writer, _), model, all_said, round, doubtful = open_buses(2, incarnation), {}, {}, 0, None
        round += distance
        said = entries(round, count)
        if how.startswith("torn"):
            with pytest.raises(_Stop):
                writer.post(round, _torn(said, count - 1), kept)
            doubtful = 0
        if doubtful is not None:
            doubtful = round - kept
        if how != "torn":
            writer.post(round, said, kept)
            model = {number: some for number, some in model.items() if number > round - kept} | {round: said}
            all_said[round] = said
        if how == "twice":
            writer.post(round, said, kept)
        found = seen(reader, RoundQuery(f"{incarnation}0", low, low + span))
        fitting = [number for number in model if low <= number <= low + span]
        is_none = found is None or (found[0] > low + span and found[1] is None)
        if fitting and (doubtful is None or max(fitting) > doubtful):
            assert found == (max(fitting), model[max(fitting)])
        elif not is_none:
            assert doubtful is not None and found[0] <= doubtful and found == (found[0], all_said[found[0]])


@pytest.mark.slow
def test_an_entry_that_no_worker_of_the_run_wrote_leaves_its_round_out(redis_url):
    """With a run key a changed entry is refused and counted; the rounds beside it are found."""
    buses = [RedisBus("foreign", k, [redis_url] * 2, f"a{k}", (1 - k,), 10, 5, run_key=bytes(32)) for k in (0, 1)]
    writer, reader = buses
    writer.post(1, entries(1, 2), kept=4)
    client = redis.Redis.from_url(redis_url)
    key = Keys("foreign").board(0, "a0")
    client.xadd(key, {"h": b"h", "s": bytes(16), "d": b"false"}, id="2-1")
    client.xadd(key, {"h": b"", "s": bytes(16), "d": b""}, id=f"2-{(1 << 15) + 2}")
    assert seen(reader, RoundQuery("a0", 2, 2)) is None
    assert reader.rejection_counts() == {"mac": 2}
    assert seen(reader, RoundQuery("a0", 0, 1)) == (1, entries(1, 2))
    client.close()
    for bus in buses:
        bus.close()


@pytest.mark.slow
def test_a_round_that_has_lost_an_entry_is_none(redis_url):
    writer, reader = [RedisBus("lost", k, [redis_url] * 2, f"a{k}", (1 - k,), 10, 5) for k in (0, 1)]
    for round in (1, 2):
        writer.post(round, entries(round, 3), kept=4)
    with redis.Redis.from_url(redis_url) as client:
        client.xdel(Keys("lost").board(0, "a0"), "2-1")
    assert seen(reader, RoundQuery("a0", 2, 2)) is None
    assert seen(reader, RoundQuery("a0", 1, 1)) == (1, entries(1, 3))
    for bus in (writer, reader):
        bus.close()


@pytest.mark.slow
@pytest.mark.parametrize("item_id", ["3-70000", "3-0", f"{1 << 50}-1"])
def test_an_id_that_no_worker_writes_is_refused_and_the_other_boards_are_read(redis_url, item_id):
    run = f"ids-{item_id}"
    buses = [RedisBus(run, k, [redis_url] * 3, f"a{k}", [j for j in range(3) if j != k], 10, 5) for k in range(3)]
    buses[0].post(2, entries(2), kept=2)
    buses[1].post(3, entries(3), kept=2)
    with redis.Redis.from_url(redis_url) as client:
        client.xadd(Keys(run).board(0, "a0"), {"h": b"h", "d": b"d"}, id=item_id)
    reader = buses[2]
    assert reader.poll_rounds({0: RoundQuery("a0", 3, None), 1: RoundQuery("a1", 3, None)}, 5.0).keys() == {1}
    assert reader.rejection_counts() == {"malformed": 1}
    assert seen(reader, RoundQuery("a0", 2, 2)) == (2, entries(2))
    for bus in buses:
        bus.close()


@pytest.mark.slow
@pytest.mark.parametrize(("count", "size"), [(4, 1), (1000, 1), (1, 20_000)])
@pytest.mark.parametrize("is_complete", [True, False])
def test_a_round_larger_than_any_state_is_refused_and_not_kept(redis_url, count, size, is_complete):
    """A hostile neighbour could fill its readers' memory with a round that never ends."""
    run = f"large-{count}-{size}-{is_complete}"
    writer, reader = [RedisBus(run, k, [redis_url] * 2, f"a{k}", (1 - k,), 10, 5) for k in (0, 1)]
    reader.configure(100, 10_000, round_entries=3)
    writer.post(1, [(b"h", bytes(10_000))] * 3, kept=9)
    writer.post(2, [(b"h", bytes(size))] * count, kept=9)
    with redis.Redis.from_url(redis_url) as client:
        if not is_complete:
            client.xdel(Keys(run).board(0, "a0"), f"2-{(1 << 15) + count}")
        assert seen(reader, RoundQuery("a0", 1, 1)) == (1, [(b"h", bytes(10_000))] * 3)
        before = reader.received_bytes
        assert seen(reader, RoundQuery("a0", 2, 2)) == (2, [])
        assert reader.rejection_counts() == {"oversized": 1}
        assert reader.received_bytes - before <= size + 120
        writer.post(3, entries(3), kept=9)
        assert seen(reader, RoundQuery("a0", 3, None)) == (3, entries(3))
    for bus in (writer, reader):
        bus.close()


@pytest.mark.slow
def test_the_newest_round_is_found_without_its_payload():
    """Only the look's answer has the state, however many rounds are in the range."""
    with redis_server() as url:
        writer, reader = [RedisBus("newest", k, [url] * 2, f"a{k}", (1 - k,), 10, 5) for k in (0, 1)]
        for round in range(1, 5):
            writer.post(round, [(b"h", bytes(200_000))], kept=9)
        with redis.Redis.from_url(url) as client:
            before = client.info("stats")["total_net_output_bytes"]
            assert seen(reader) == (4, [(b"h", bytes(200_000))])
            sent = client.info("stats")["total_net_output_bytes"] - before
        assert 200_000 < sent < 220_000
        assert reader.received_bytes == 200_001
        for bus in (writer, reader):
            bus.close()


@pytest.mark.slow
def test_a_board_has_a_bounded_size_and_a_time_to_live(redis_url):
    (bus,) = [RedisBus("bounded", 0, [redis_url], "a0", (), 10, 5)]
    client = redis.Redis.from_url(redis_url)
    for round in range(1, 50):
        bus.post(round, entries(round, 3), kept=2)
    key = Keys("bounded").board(0, "a0")
    assert client.xlen(key) == 2 * (3 + 1) and client.ttl(key) > 0
    client.close()
    bus.close()


@pytest.mark.slow
def test_a_round_has_a_number_and_at_most_as_many_entries_as_ids(redis_url):
    bus = RedisBus("limits", 0, [redis_url], "a0", (), 10, 5)
    with pytest.raises(ValueError, match="32767 entries"):
        bus.post(1, ((b"", b"") for _ in range(40_000)), kept=2)
    with pytest.raises(ValueError, match="round.* -1"):
        bus.post(-1, [], kept=2)
    bus.close()
