"""The checks on answers that a test cannot bring about, and on unexpected ones."""

import socket
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import redis
from hypothesis import given
from hypothesis import strategies as st

from peers.bus.redis.diagnosis import diagnose
from peers.bus.redis.tls import Access
from peers.doctor import checks, goodput, traces
from peers.doctor.checkup import CHECKS, unreachable_finding
from peers.doctor.findings import FAIL, OK, WARN, Finding
from peers.doctor.node import InspectedNode
from peers.errors import NotReportedError, UnreachableError
from tests.support.checkups import findings, visit

MIB = 2**20


class Told(InspectedNode):
    """A node whose server gives these answers, by command, and refuses every other command.

    Args:
        refused: by command, the words of the refusal when rights are looked at.
        user, password: those of the client.
    """

    may_configure = True

    def __init__(
        self,
        answers: dict[str, Any] | None = None,
        refused: dict[str, str] | None = None,
        user: str = "w0",
        password: str = "",
        **changes: Any,
    ):
        login = {"username": user, "password": password}
        client: Any = SimpleNamespace(connection_pool=SimpleNamespace(connection_kwargs=login))
        super().__init__(client, visit("redis://none", **changes))
        self._told, self._refusals = answers or {}, refused or {}

    def ask(self, *words: str) -> Any:
        if words[0] not in self._told:
            raise NotReportedError("it does not answer that")
        answer = self._told[words[0]]
        return answer() if callable(answer) else answer

    def refusals(self, commands: Any) -> dict[str, str]:
        return {name: self._refusals[name] for name, *_ in commands if name in self._refusals}


def with_info(**info: Any) -> Told:
    return Told({"INFO": info})


def with_version(name: str, number: str) -> Told:
    return Told({"HELLO": [b"server", name.encode(), b"version", number.encode()]})


def with_mode(name: str, role: str) -> Told:
    return Told({"HELLO": [b"mode", name.encode(), b"role", role.encode()]})


def with_memory(limit: int, used: int, own: int, system: int, needed: int) -> Told:
    node = with_info(maxmemory=limit, used_memory=used, total_system_memory=system)
    node.visit = visit("redis://none", needed_bytes=needed)
    node.run_bytes = own
    return node


def with_disk(info: dict[str, Any], save: str = "900 1", appendfsync: str = "no", stops: str = "yes") -> Told:
    config = {"save": save, "appendfsync": appendfsync, "stop-writes-on-bgsave-error": stops}
    return Told({"INFO": info, "CONFIG GET": config})


def with_buffer(setting: str) -> Told:
    return Told({"CONFIG GET": {"client-output-buffer-limit": setting}})


def with_clients(limit: int, others: int, needed: int) -> Told:
    there = [{"age": "9", "name": "another"}] * others
    node = Told({"INFO": {"maxclients": limit, "connected_clients": others}, "CLIENT LIST": there})
    node.visit = SimpleNamespace(run="r", connections=needed, is_secured=False)  # type: ignore[assignment]
    return node


def error_of(cause: BaseException) -> UnreachableError:
    """The error that `peers.bus.redis.client.connect` raises where redis-py's error has this cause."""
    try:
        try:
            raise cause
        except Exception as one:
            raise redis.ConnectionError(f"Error connecting to host:1. {one}") from one
    except redis.ConnectionError as error:
        found = diagnose(error, "unix:///none", Access())
        return UnreachableError("host:1", found.seen, found.fix)


@pytest.mark.slow
def test_each_check_bears_the_name_of_its_findings(redis_url):
    names = [check.__name__.replace("_", " ") for check in CHECKS]
    assert list(findings(redis_url)) == ["reachable", *names]


@pytest.mark.parametrize(
    ("cause", "seen"),
    [
        (socket.gaierror(-2, "Name or service not known"), "resolved"),
        (ConnectionRefusedError(111, "Connection refused"), "nothing listens on that port"),
        (OSError(113, "No route to host"), "no route to that host"),
        (TimeoutError(110, "Connection timed out"), "no answer in time"),
        (RuntimeError("LOADING Redis is loading the dataset in memory"), "still loading"),
        (RuntimeError("max number of clients reached"), "its client limit"),
        (RuntimeError("something\nelse"), "something else"),
    ],
)
def test_the_reason_for_no_answer(cause, seen):
    found = unreachable_finding("reachable", error_of(cause), "host:1")
    assert found.state == FAIL and seen in found.seen and found.seen.startswith("host:1: ") and found.fix


@pytest.mark.parametrize(
    ("check", "node", "state"),
    [
        (checks.version, with_version("redis", "7.0.15"), OK),
        (checks.version, with_info(redis_version="7.2.4", valkey_version="8.1.0"), OK),
        (checks.version, with_version("redis", "6.2.14"), WARN),
        (checks.version, with_info(redis_version="4.0.9"), FAIL),
        (checks.version, with_version("fakeredis", "2.40.0"), WARN),
        (checks.mode, with_mode("standalone", "master"), OK),
        (checks.mode, with_mode("standalone", "slave"), FAIL),
        (checks.mode, with_info(redis_mode="standalone", role="slave"), FAIL),
        (checks.output_buffer, with_buffer("normal 67108864 33554432 5 slave 0 0 0"), OK),
        (checks.output_buffer, with_buffer("normal 1000000 0 0"), WARN),
        (checks.output_buffer, with_buffer("normal 700000 0 0"), FAIL),
        (checks.access, Told(password="p"), OK),
        (checks.access, Told({"EVAL": 1}, password="p"), WARN),
        (checks.access, Told(), WARN),
        (checks.writing, Told(), OK),
        (checks.writing, Told(refused={"XADD": "MISCONF Redis is configured to save"}), FAIL),
        (checks.writing, Told(refused={"XADD": "NOPERM"}, is_own=False), OK),
        (checks.reading, Told(refused={"XREAD": "NOPERM"}, is_own=False), FAIL),
        (checks.maxmemory, with_memory(512 * MIB, MIB, 0, 0, 100 * MIB), OK),
        (checks.maxmemory, with_memory(130 * MIB, MIB, 0, 0, 100 * MIB), WARN),
        (checks.maxmemory, with_memory(99 * MIB, MIB, 0, 0, 100 * MIB), FAIL),
        (checks.maxmemory, with_memory(0, MIB, 0, 64 * MIB, 100 * MIB), FAIL),
        (checks.persistence, with_disk({"aof_enabled": 1}, appendfsync="always"), OK),
        (checks.persistence, with_disk({"aof_enabled": 1, "aof_last_write_status": "err"}), FAIL),
        (checks.persistence, with_disk({"rdb_last_bgsave_status": "err"}), FAIL),
        (checks.persistence, with_disk({}, stops="no"), OK),
    ],
)
def test_states(check: Callable[[InspectedNode], Finding], node: Told, state: str):
    found = check(node)
    assert found.state == state
    # A failed check has a fix.
    assert found.fix or found.state != FAIL


@pytest.mark.parametrize(
    ("ahead_s", "state", "seen"),
    [
        (0.5, OK, "0.500 s ahead of this host"),
        (-0.75, WARN, "0.750 s behind this host"),
        (2.0, WARN, "2.000 s ahead of this host"),
    ],
)
def test_a_clock_that_is_ahead_or_behind(monkeypatch, ahead_s, state, seen):
    monkeypatch.setattr(checks.time, "time", lambda: 1000.0)
    seconds, part = divmod(1000.0 + ahead_s, 1)
    found = checks.clock(Told({"TIME": (int(seconds), int(part * 1e6))}))
    assert (found.state, found.seen) == (state, seen)


@pytest.mark.parametrize(("times_s", "state"), [([0.09] * 20, OK), ([0.01, 0.2, 2.0], WARN)])
def test_the_median_of_the_round_trips_counts(monkeypatch, times_s, state):
    now, waits = [50.0], iter(times_s)
    monkeypatch.setattr(checks.time, "perf_counter", lambda: now[0])

    def ping() -> bool:
        now[0] += next(waits)
        return True

    found = checks.round_trip(Told({"PING": ping}))
    assert found.state == state and f"median of {len(times_s)}" in found.seen


# --- the speed of the wire ----------------------------------------------------------------------


@pytest.fixture
def speed(monkeypatch):
    """A function that checks a wire of these rates, in bytes a second."""

    def check(
        write: float | None, read: float | None, step_bytes: int, why_not: str = "", packing: float = 0.0
    ) -> Finding:
        monkeypatch.setattr(goodput, "write_rate", lambda *words: write)
        monkeypatch.setattr(goodput, "read_rate", lambda *words: read)
        monkeypatch.setattr(goodput, "packing_pays_below", lambda: packing)
        node = Told(step_bytes=step_bytes)
        node.refused = {"XADD": why_not} if why_not else {}
        return goodput.goodput(node)

    return check


def test_a_step_may_be_on_the_wire_for_a_quarter_of_a_second(speed):
    assert speed(1e6, 2e6, 240_000).state == OK
    assert speed(1e6, 2e6, 260_000).state == WARN
    found = speed(None, None, 1000, "it is full")
    assert (found.state, found.seen) == (WARN, "nothing to read, and nothing written (it is full)")


def test_a_step_takes_as_long_as_the_slower_way(speed):
    assert "a step's 3.0 kB take 0.003 s on the wire" in speed(1e6, 2e6, 3000).seen
    assert "take 0.002 s" in speed(None, 1.5e6, 3000, "read only").seen
    assert "below 400 Mbit/s the codec int8_zstd" in speed(1e6, 2e6, 3000, "", 50e6).seen
    assert "int8_zstd" not in speed(1e6, 2e6, 3000, "", 0.5e6).seen


# --- any answer -----------------------------------------------------------------------------------


def assert_well_made(found: Finding) -> None:
    assert found.state in (OK, WARN, FAIL)
    for text in (found.seen, found.fix):
        assert text.isprintable(), text


@given(st.text(), st.text(), st.dictionaries(st.text(), st.text(), max_size=3), st.booleans())
def test_any_text_of_a_server_is_one_printable_line(name, number, figures, flag):
    assert_well_made(checks.version(with_info(redis_version=number, server_name=name)))
    assert_well_made(checks.access(Told({"EVAL": 1}, user=name, password=number)))
    refused = dict.fromkeys(("XADD", "GET"), name) if flag else {}
    assert_well_made(checks.writing(Told(refused=refused, user=number, is_own=flag)))
    assert_well_made(checks.policy(with_info(maxmemory_policy=name, maxmemory=int(flag))))
    assert_well_made(checks.mode(with_info(redis_mode=name, role=number)))
    assert_well_made(checks.output_buffer(with_buffer(name)))
    assert_well_made(checks.output_buffer(with_buffer(f"normal {number} 0 0")))
    assert_well_made(checks.persistence(with_disk(figures, save=name, appendfsync=number)))
    keys = {"SCAN": (0, [name.encode()]), "TTL": -1}
    assert_well_made(traces.left_over(Told(keys)))
    node = Told()
    node.refused = {"XADD": name or "no"}
    assert_well_made(goodput.goodput(node))
    assert_well_made(unreachable_finding("reachable", error_of(RuntimeError(name)), "h"))


@given(*[st.integers(0, 20_000)] * 3)
def test_clients_that_are_allowed_as_the_fix_asks_are_enough(limit, others, needed):
    found = checks.clients(with_clients(limit, others, needed))
    assert_well_made(found)
    assert (found.state == FAIL) == (limit < needed + others)
    if found.state != OK:
        raised = int(found.fix.partition("maxclients ")[2].split()[0])
        assert checks.clients(with_clients(raised, others, needed)).state != FAIL


@given(*[st.integers(0, 2**45)] * 5)
def test_memory_that_is_raised_as_the_fix_asks_is_enough(limit, used, own, system, needed):
    found = checks.maxmemory(with_memory(limit, used, own, system, needed))
    assert_well_made(found)
    if "CONFIG SET maxmemory " in found.fix:
        raised = int(found.fix.partition("maxmemory ")[2].partition("mb")[0]) * MIB
        assert checks.maxmemory(with_memory(raised, used, own, system, needed)).state == OK
