"""The Redis bus alone: retries, lifetimes, connections that break, unix sockets, absent servers."""

import threading

import pytest
import redis

from peers.bus.redis.bus import RedisBus
from peers.bus.redis.client import connect
from peers.bus.redis.resp import ReplyError, ReplyParser
from peers.errors import BusError, LeaseExpiredError, UnreachableError
from peers.types import Lease
from tests.peers.bus.test_bus import lease, read
from tests.support.clocks import count_pauses_only, count_readings_only
from tests.support.fleets import in_threads
from tests.support.servers import free_port, redis_server
from tests.support.workers import wait_for


@pytest.mark.slow
def test_a_repeated_entry_changes_nothing(redis_url):
    """P1: Redis refuses a retried XADD with its explicit id, and the bus takes that refusal for success."""
    writer, again = (RedisBus("idem", 0, [redis_url] * 2, "a0", [1], 10, 5) for _ in range(2))
    reader = RedisBus("idem", 1, [redis_url] * 2, "a1", [0], 10, 5)
    try:
        reader.follow(0, "a0")
        writer.publish([(b"h", b"1"), (b"h", b"2")])
        # A writer that has lost the reply begins again.
        again.publish([(b"h", b"1"), (b"h", b"2")])
        again.publish([(b"h", b"3")])
        assert [(e.sequence, bytes(e.payload)) for e in read(reader, 3)] == [(1, b"1"), (2, b"2"), (3, b"3")]
        assert reader.receive(0, 0.01) == []
    finally:
        for bus in (writer, again, reader):
            bus.close()


@pytest.mark.slow
def test_every_key_has_a_lifetime(redis_url):
    """P5: streams have a MAXLEN and expire; leases and states expire."""
    bus = RedisBus("ttl", 0, [redis_url] * 2, "a0", [1], 10, 5)
    try:
        bus.configure(max_entries=10, entry_bytes=10)
        bus.acquire_lease(lease(bus), 20, lambda old: False)
        bus.put_state({"hello": b"x"})
        for _ in range(30):
            bus.publish([(b"h", b"x")])
            bus.send(1, [(b"h", b"x")])
        bus.renew_lease(lease(bus), 20)
        client = connect(redis_url, 5)
        keys = [key.decode() for key in client.keys("degan:ttl:*")]
        assert len(keys) == 5
        assert all(client.ttl(key) > 0 for key in keys)
        assert {client.xlen(key) for key in keys if ":out" in key or ":to:" in key} == {10}
        client.close()
    finally:
        bus.close()


@pytest.mark.slow
def test_a_new_incarnation_leaves_the_entries_of_the_last_one_only_for_a_while(redis_url):
    """Otherwise a worker that is started again and again would fill its Redis within the hour that a key may live."""
    incarnations, client = [], redis.Redis.from_url(redis_url)
    try:
        for number in range(3):
            incarnation = RedisBus("incarnations", 0, [redis_url] * 2, f"a{number}", [1], 10, 5)
            incarnations.append(incarnation)
            for _ in range(2):  # The second claim stands for a retry after a lost reply.
                incarnation.acquire_lease(lease(incarnation), 5.0, lambda old: True)
            incarnation.publish([(b"h", b"1")])
            incarnation.send(1, [(b"h", b"1")])
            incarnation.put_state({"x": b"1"})
            for board in ("", "round_end"):
                incarnation.post(1, [(b"h", b"1")], 2, board)
        for name in ("out", "to:1", "state", "board", "board:round_end"):
            times = [client.ttl(f"degan:incarnations:0:a{number}:{name}") for number in range(3)]
            assert 0 < times[0] <= times[1] <= 60 < 3000 < times[2] <= 3600, name
        assert 3000 < client.ttl("degan:incarnations:0:incarnation") <= 3600
    finally:
        client.close()
        for incarnation in incarnations:
            incarnation.close()


@pytest.mark.slow
def test_a_board_stays_for_as_long_as_a_worker_asks(redis_url):
    bus, client = RedisBus("kept", 0, [redis_url] * 2, "a0", [1], 10, 5), redis.Redis.from_url(redis_url)
    long, usual = ("a0:board:bundle", "incarnation"), ("a0:out", "a0:state")

    def seconds(names):
        return [client.ttl(f"degan:kept:0:{name}") for name in names]

    try:
        bus.acquire_lease(lease(bus), 20, lambda old: False)
        bus.publish([(b"h", b"x")])
        bus.post(0, [(b"h", b"x")], 1, "bundle")
        bus.put_state({"hello": b"x"})
        bus.retain_board("bundle", 86_400)
        assert min(seconds(long)) > 86_300
        for name in (*long, *usual):
            client.expire(f"degan:kept:0:{name}", 50)
        bus.renew_lease(lease(bus, step=1), 30)
        assert min(seconds(long)) > 86_300 and all(3_500 < left <= 3_600 for left in seconds(usual))
    finally:
        client.close()
        bus.close()


@pytest.mark.slow
def test_each_renewal_extends_every_key_of_an_incarnation(redis_url):
    bus, client = RedisBus("renewed", 0, [redis_url] * 2, "a0", [1], 10, 5), redis.Redis.from_url(redis_url)
    try:
        bus.acquire_lease(lease(bus), 20, lambda old: False)
        bus.publish([(b"h", b"x")])
        bus.send(1, [(b"h", b"x")])
        bus.put_state({"hello": b"x"})
        names = [f"degan:renewed:0:{rest}" for rest in ("a0:out", "a0:to:1", "a0:state", "incarnation")]
        for name in names:
            assert client.expire(name, 50)
        assert bus.renew_lease(lease(bus, step=1), 30) == "held"
        assert all(3_590 < client.ttl(name) <= 3_600 for name in names)
        assert 20_000 < client.pttl("degan:renewed:0:lease") <= 30_000
        again = RedisBus("renewed", 0, [redis_url] * 2, "b0", [1], 10, 5)
        again.acquire_lease(lease(again), 100, lambda old: True)
        assert all(190 < client.ttl(name) <= 200 for name in names[:3]), "for two leases of it"
        again.close()
    finally:
        client.close()
        bus.close()


@pytest.mark.slow
def test_the_stream_keeps_as_much_as_there_is_room_for(redis_url):
    bus, client = RedisBus("room", 0, [redis_url] * 2, "a0", [1], 10, 5), redis.Redis.from_url(redis_url)
    bus.configure(30, 100, least_entries=5)

    def expires():
        return client.info("commandstats")["cmdstat_expire"]["calls"]

    bus.publish([(b"h", b"1")])
    before = expires()
    bus.publish([(b"h", b"%d" % k) for k in range(2, 51)])
    assert expires() == before, "a stream is given its end once, and then by the heartbeat"
    assert [number for number, _ in client.xrange("degan:room:0:a0:out")] == [b"%d-0" % k for k in range(21, 51)]
    client.close()
    bus.close()


@pytest.mark.costly
def test_connections_that_break_are_made_anew_as_often_as_they_break():
    """A client's pool allows 100 connections at once; each cut takes those of the writer and of the reader."""
    with redis_server() as url:
        cutter = redis.Redis.from_url(url)
        writer, reader = (RedisBus("cuts", worker, [url] * 2, "a", [1 - worker], 5) for worker in (0, 1))
        try:
            reader.follow(0, "a")
            for number in range(1, 131):
                writer.publish([(b"h", b"%d" % number)])
                found: list = []
                while not found:
                    try:
                        found = reader.receive(0, 1.0)
                    except BusError as error:
                        assert "Too many connections" not in str(error)
                assert [entry.sequence for entry in found] == [number]
                cutter.client_kill_filter(_type="normal", skipme=True)
        finally:
            writer.close()
            reader.close()
            cutter.close()


@pytest.mark.slow
def test_a_connection_that_breaks_is_made_anew(redis_url):
    writer = RedisBus("broken", 0, [redis_url] * 2, "a0", [1], 10, 5)
    reader = RedisBus("broken", 1, [redis_url] * 2, "a1", [0], 10, 5)
    try:
        reader.follow(0, "a0")
        client = connect(redis_url, 5)
        for k in range(3):
            writer.publish([(b"h", b"%d" % k)])
            entries = read(reader, 1)
            assert [(e.sequence, e.is_contiguous, bytes(e.payload)) for e in entries] == [(k + 1, True, b"%d" % k)]
            client.client_kill_filter(_type="normal", skipme=True)
            with pytest.raises(BusError, match="127.0.0.1"):
                reader.receive(0, 1.0)
        client.close()
    finally:
        writer.close()
        reader.close()


@pytest.mark.slow
@pytest.mark.parametrize("number", [b"7-0", b"2-0"])
def test_an_entry_whose_number_changed_on_its_way_is_asked_for_again(redis_url, monkeypatch, number):
    """No checksum covers the number. A reader that skipped beyond the end would wait there for ever."""
    writer = RedisBus(f"number{number[0]}", 0, [redis_url] * 2, "a0", [1], 10, 5)
    reader = RedisBus(f"number{number[0]}", 1, [redis_url] * 2, "a1", [0], 10, 5)
    reader.follow(0, "a0")
    for k in range(3):
        writer.publish([(b"h", b"%d" % k)])
    plain, changes = ReplyParser.read, [number]

    def read_changed(link):
        answer = plain(link)
        if answer and changes:
            answer[0][1][-1][0] = changes.pop()
        return answer

    monkeypatch.setattr(ReplyParser, "read", read_changed)
    with pytest.raises(BusError, match="not valid Redis"):
        reader.receive(0, 1.0)
    assert [(e.sequence, e.is_contiguous, bytes(e.payload)) for e in read(reader, 3)] == [
        (k + 1, True, b"%d" % k) for k in range(3)
    ]
    writer.close()
    reader.close()


@pytest.mark.slow
def test_a_refusal_of_the_server_is_an_error_with_its_words():
    with redis_server() as url:
        writer = RedisBus("refused", 0, [url] * 2, "a0", [1], 10, patience_s=0.2, full_patience_s=0.2)
        reader = RedisBus("refused", 1, [url] * 2, "a1", [0], 10, 5)
        reader.follow(0, "a0")
        client = connect(url, 5)
        key = "degan:refused:0:a0:out"
        client.set(key, "no stream")
        with pytest.raises(UnreachableError, match="WRONGTYPE.*choose another `run`"):
            writer.publish([(b"h", b"1")])
        with pytest.raises(BusError, match="WRONGTYPE"):
            reader.receive(0, 0.1)
        client.delete(key)
        writer.publish([(b"h", b"2")])
        assert [bytes(e.payload) for e in read(reader, 1)] == [b"2"]
        client.config_set("maxmemory", "1")
        with pytest.raises(BusError, match="worker 0 cannot publish.*OOM"):
            writer.publish([(b"h", b"3")])
        for bus in (writer, reader, client):
            bus.close()


@pytest.mark.slow
def test_a_worker_reaches_its_own_node_by_a_unix_socket(tmp_path):
    """The query `?socket=PATH` of a node's URL is for the worker of that node; all other workers connect by TCP."""
    path, port = tmp_path / "redis.sock", free_port()
    with redis_server(port, ("--unixsocket", str(path))):
        url = f"redis://127.0.0.1:{port}/3?socket={path}"
        far = f"redis://127.0.0.1:{port}/3"
        writer = RedisBus("near", 0, [url, far], "a0", [1], 10, 5)
        reader = RedisBus("near", 1, [url, far], "a1", [0], 10, 5)
        reader.follow(0, "a0")
        writer.publish([(b"h", bytes(300_000))])
        assert len(read(reader, 1)[0].payload) == 300_000
        both = RedisBus("near", 2, [url, far, url], "a2", [0], 10, 5)
        client = redis.Redis.from_url(far)
        # The flag U stands for a unix socket.
        links = {(one["name"], "U" in one["flags"]) for one in client.client_list() if one["name"]}
        assert links == {("degan:near:0", True), ("degan:near:1", False), ("degan:near:2", True)}
        for bus in (writer, reader, both, client):
            bus.close()
        alone = RedisBus("near", 0, [f"unix://{path}"], "b0", [], 10, 5)
        alone.publish([(b"h", b"x")])
        alone.close()
    with pytest.raises(UnreachableError, match=f"{path}.none.*socket"):
        RedisBus("near", 0, [f"{url}.none"], "a0", [], 0.2, 5)


def test_an_absent_redis_is_named_with_host_port_and_reason(monkeypatch):
    count_pauses_only(monkeypatch, "peers.bus.redis.client")
    port, lines = free_port(), []
    with pytest.raises(UnreachableError, match=rf"127\.0\.0\.1:{port} \(connection refused.* 0.3 s"):
        connect(f"redis://user:secret@127.0.0.1:{port}", 0.3, lines.append)
    assert len(lines) == 1 and "secret" not in lines[0]
    with pytest.raises(UnreachableError, match="not a Redis URL"):
        connect("http://nowhere", 0.3)


def on_disk(folder):
    """Options of a server that forgets nothing when it ends."""
    return "--appendonly", "yes", "--appendfsync", "always", "--dir", str(folder)


@pytest.mark.slow
def test_an_outage_of_the_own_node_is_waited_out_and_is_then_an_error(tmp_path):
    port, lines = free_port(), []
    with redis_server(port, on_disk(tmp_path)) as url:
        bus = RedisBus("outage", 0, [url] * 2, "a0", [1], 10, 20, lines.append)
        hasty = RedisBus("outage", 1, [url] * 2, "a1", [0], 10, patience_s=0.2)
        bus.publish([(b"h", b"1")])
    back, found = threading.Event(), []

    def restart():
        wait_for(lambda: lines, "the first try")
        with redis_server(port, on_disk(tmp_path)) as url:
            assert back.wait(30)
            reader = RedisBus("outage", 1, [url] * 2, "a1", [0], 10, 5)
            reader.follow(0, "a0")
            found.extend((e.sequence, e.is_contiguous, bytes(e.payload)) for e in read(reader, 2))
            reader.close()

    def publish():
        bus.publish([(b"h", b"2")])
        back.set()

    in_threads([restart, publish])
    assert found == [(1, True, b"1"), (2, True, b"2")]
    assert len(lines) == 2 and bus.retries >= 1
    assert "own Redis fails to publish" in lines[0] and lines[1].startswith("own Redis answers again, after ")
    with pytest.raises(BusError, match="worker 1 cannot publish"):
        hasty.publish([(b"h", b"3")])
    for one in (bus, hasty):
        one.close()


@pytest.mark.slow
@pytest.mark.parametrize("what", ["publish", "renew"])
def test_a_redis_that_has_lost_everything_is_noticed(what):
    """A reader without the last entries would wait for them for ever. So this incarnation of the worker is over."""
    port = free_port()
    lease = Lease(0, "a0", "here", 1, "")
    with redis_server(port) as url:
        bus = RedisBus("lost", 0, [url] * 2, "a0", [1], 10, patience_s=20)
        bus.acquire_lease(lease, 60, lambda old: True)
        bus.publish([(b"h", b"1")])
        bus.send(1, [(b"h", b"2")])
    with redis_server(port) as url:
        with pytest.raises(LeaseExpiredError, match="worker 0 has lost"):
            if what == "publish":
                bus.publish([(b"h", b"3")])
            else:
                bus.renew_lease(lease, 60)
        client = connect(url, 5)
        assert client.keys("*") == [], "nothing of that incarnation is left behind"
        client.close()
    bus.close()


@pytest.mark.slow
def test_an_entry_that_was_taken_after_a_refused_one_ends_this_incarnation(redis_url, monkeypatch):
    """The refused entry can never be added later, and a reader that goes on would not know of it."""
    writer = RedisBus("hole", 0, [redis_url] * 2, "a0", [1], 10, 5)
    answers = [b"1-0", ReplyError("OOM command not allowed"), b"3-0", 1]
    monkeypatch.setattr(ReplyParser, "expect", lambda link, text: False)
    monkeypatch.setattr(ReplyParser, "read", lambda link: answers.pop(0))
    with pytest.raises(LeaseExpiredError, match="worker 0 .*OOM"):
        writer.publish([(b"h", b"x")] * 3)
    assert not answers
    writer.close()


@pytest.mark.slow
def test_a_full_redis_gives_up_the_entries_kept_for_replay_and_takes_new_ones():
    with redis_server() as url:
        lines, waiting = [], threading.Event()

        def log(line):
            lines.append(line)
            waiting.set()

        writer = RedisBus("full", 0, [url] * 2, "a0", [1], 10, 0.2, log, full_patience_s=20)
        writer.configure(100, 100_000, least_entries=5)
        client = connect(url, 5)
        for k in range(50):
            writer.publish([(b"h", b"%06d" % k + bytes(100_000))])
        client.config_set("maxmemory", str(client.info("memory")["used_memory"] + 10_000))
        # The bus makes room by itself, because five entries are enough ...
        writer.publish([(b"h", b"050050" + bytes(100_000))])
        assert client.xlen("degan:full:0:a0:out") == 5 + 1 and writer.retries >= 1
        assert any("is full: discarded" in line for line in lines)
        # ... and goes on with less room once a person has raised the limit.
        client.config_set("maxmemory", "1")
        waiting.clear()

        def make_room():
            assert waiting.wait(20)
            client.config_set("maxmemory", "0")

        in_threads([lambda: writer.publish([(b"h", b"000051")]), make_room])
        assert client.xlen("degan:full:0:a0:out") == 5, "from then on no more than is needed is kept"
        reader = RedisBus("full", 1, [url] * 2, "a1", [0], 10, 5)
        reader.follow(0, "a0", 47)
        assert [bytes(e.payload)[:6] for e in read(reader, 5)] == [
            b"000047",
            b"000048",
            b"000049",
            b"050050",
            b"000051",
        ]
        for bus in (writer, reader, client):
            bus.close()


@pytest.mark.slow
def test_a_full_redis_also_gives_up_the_replay_of_the_previous_incarnation():
    with redis_server() as url, redis.Redis.from_url(url) as client:
        first, second = (RedisBus("again", 0, [url] * 2, f"a{k}", [1], 10, 5, full_patience_s=5) for k in (0, 1))
        for bus in (first, second):
            bus.configure(50, 100_000, least_entries=5)
            bus.acquire_lease(lease(bus), 100, lambda old: True)
            for k in range(50):
                bus.publish([(b"h", b"%06d" % k + bytes(100_000))])
            client.config_set("maxmemory", str(client.info("memory")["used_memory"] + 300_000))

        # A peer that is behind still gets the last entries.
        reader = RedisBus("again", 1, [url] * 2, "b0", [0], 10, 5)
        reader.follow(0, "a0", 45)
        assert [int(bytes(entry.payload)[:6]) for entry in read(reader, 5)] == [45, 46, 47, 48, 49]
        assert client.xlen("degan:again:0:a0:out") == 5
        for bus in (first, second, reader):
            bus.close()


@pytest.mark.slow
def test_a_full_redis_does_not_answer_again_until_it_takes_an_entry(monkeypatch):
    """Of a large publication the first part is sent, and refused only when its answers are read."""
    count_readings_only(monkeypatch, "peers.bus.redis.own_node", 0.1)
    with redis_server() as url, redis.Redis.from_url(url) as client:
        lines: list[str] = []
        bus = RedisBus("refusing", 0, [url] * 2, "a0", [1], 10, 5, lines.append, full_patience_s=0.3)
        client.config_set("maxmemory", "1")
        large = [(b"h", bytes(600_000))] * 4
        monkeypatch.setattr("random.uniform", lambda *_: pytest.fail("a retry has drawn from the user's generator"))
        for _ in range(2):
            with pytest.raises(BusError, match="OOM .*raise maxmemory"):
                bus.publish(large)
        assert len(lines) == 1 and "own Redis fails to publish (OOM" in lines[0]
        client.config_set("maxmemory", "0")
        bus.publish(large)
        assert len(lines) == 2 and lines[1].startswith("own Redis answers again")
        bus.close()


@pytest.mark.slow
def test_a_full_redis_is_waited_for_whatever_it_refuses():
    """redis-py takes the code off an error: a state that does not fit is refused as an entry is."""
    with redis_server() as url, redis.Redis.from_url(url) as client:
        lines: list[str] = []
        bus = RedisBus("stateful", 0, [url] * 2, "a0", [1], 10, 0.05, lines.append, full_patience_s=30)
        client.config_set("maxmemory", "1")

        def raise_the_limit():
            # The pauses between these tries are longer than the timeout for a server that is away.
            wait_for(lambda: bus.retries >= 3, "three tries")
            client.config_set("maxmemory", "0")

        in_threads([lambda: bus.put_state({"x": b"1"}), raise_the_limit])
        assert "own Redis fails to store its state (OOM" in lines[0] and bus.retries >= 1
        bus.close()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["READONLY", "NOAUTH", "MISCONF"])
def test_a_fault_in_the_middle_of_a_run_is_quoted_as_text(tmp_path, fault):
    options = ("--save", "3600 1000000", "--enable-protected-configs", "yes") if fault == "MISCONF" else ()
    with redis_server(options=options) as url, redis.Redis.from_url(url) as client:
        bus = RedisBus("quoted", 0, [url] * 2, "a0", [1], 10, 0.2, full_patience_s=0.2)
        bus.acquire_lease(lease(bus), 20, lambda old: False)
        if fault == "READONLY":
            client.replicaof("127.0.0.1", free_port())
        elif fault == "NOAUTH":
            client.config_set("requirepass", "changed")
            client.client_kill_filter(_type="normal", skipme=True)
        else:
            gone = tmp_path / "gone"
            gone.mkdir()
            client.config_set("dir", str(gone))
            gone.rmdir()
            client.bgsave()
            wait_for(lambda: client.info("persistence")["rdb_last_bgsave_status"] != "ok", "the snapshot to fail")
        for act in (lambda: bus.publish([(b"h", b"x")]), lambda: bus.put_state({"x": b"\xff\n"})):
            # Only a password is wrong for ever.
            with pytest.raises(UnreachableError if fault == "NOAUTH" else BusError) as caught:
                act()
            text = str(caught.value)
            assert fault in text and text.isprintable() and "b'" not in text and "\\x" not in text, text
        bus.close()
