"""The address of a host for all hosts: found where ssh has been, or the reason why there is none."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator

import pytest

from config import UsageError
from launch.hosts import reach
from launch.hosts.listing import parse_hosts
from launch.hosts.ssh import Host


@contextlib.contextmanager
def server(*answers: bytes) -> Iterator[int]:
    """The port of a server that gives one answer to each message of one connection, and then is silent."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve():
            with contextlib.suppress(OSError):
                connection, _ = listener.accept()
                with connection:
                    for answer in answers:
                        connection.recv(100)
                        connection.sendall(answer)
                    while connection.recv(100_000):
                        pass

        thread = threading.Thread(target=serve)
        thread.start()
        yield listener.getsockname()[1]
        listener.shutdown(socket.SHUT_RDWR)
        thread.join(10)


@pytest.mark.parametrize(
    ("answers", "problem"),
    [
        ((b"+OK\r\n", b"$20000\r\n" + bytes(20_002)), ""),
        ((b"+OK\r\n",), "large"),
        ((b"-WRONGPASS\r\n",), "stranger"),
        ((), "silent"),
    ],
)
def test_the_problem_with_a_port(monkeypatch, answers, problem):
    monkeypatch.setattr(reach, "TIMEOUT_S", 0.5)
    with server(*answers) as port:
        assert reach.reach("127.0.0.1", port, "secret") == {"problem": problem}


def test_the_problem_with_an_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    assert reach.reach("127.0.0.1", port, "secret") == {"problem": "refused"}
    assert reach.reach("host.invalid", port, "secret") == {"problem": "unknown"}


class Seen(Host):
    """A host that reaches some addresses; `problems` has those of the others."""

    problems: dict[str, str]

    def ask(self, do, address, port, password):
        return {"problem": self.problems.get(address, "")}


def address(problems: dict[str, str], name: str = "a", **words) -> str:
    """The address of host `name` for itself and for host b, which has the problems."""
    both = [Seen(name, name, **words), Seen("b", "b")]
    both[0].problems, both[1].problems = {}, problems
    facts = {name: {"reached_at": "10.0.0.1", "reached_from": "10.0.0.9"}}
    if name == "localhost":
        facts[name]["reached_at"] = "127.0.0.1"
    facts["b"] = {"reached_at": "10.0.0.2", "reached_from": "10.0.0.9"}
    return reach.find_address(both[0], both, facts, 7000, "secret")


def test_an_address_that_all_hosts_reach():
    assert address({}) == "a"
    # A name that only ssh knows.
    assert address({"a": "unknown"}) == "10.0.0.1"
    # This machine, by the address from which the others have been reached.
    assert address({"localhost": "refused", "127.0.0.1": "stranger"}, "localhost") == "10.0.0.9"


@pytest.mark.parametrize(
    ("problems", "words", "line"),
    [
        ({"a": "unknown"}, {"has_address": True}, "b cannot reach the Redis of a at a, port 7000: the host name"),
        (
            {"a": "unknown", "10.0.0.1": "silent"},
            {},
            "at 10.0.0.1, port 7000: no answer within 5 s, .* `a address=ADDRESS:PORT`",
        ),
        ({"a": "large", "10.0.0.1": "refused"}, {}, "at a, port 7000: small messages arrive .* mtu 1280"),
    ],
)
def test_the_problem_is_that_of_the_address_which_comes_furthest(problems, words, line):
    with pytest.raises(UsageError, match=line):
        address(problems, **words)


def test_addresses_and_ports_in_the_list(tmp_path):
    (tmp_path / "hosts").write_text(
        "a address=[::1]:7000\nann@2001:db8::1\nssh://[2001:db8::2]:22\nb:2\n"
        "c address=2001:db8::3\nd address=10.0.0.1:70\n"
    )
    found = parse_hosts(str(tmp_path / "hosts"), "py", "ssh")
    assert [(host.address, host.has_address, host.port) for host in found] == [
        *(("::1", True, 7000), ("2001:db8::1", False, 0), ("2001:db8::2", False, 0), ("b", False, 0)),
        *(("2001:db8::3", True, 0), ("10.0.0.1", True, 70)),
    ]
    (tmp_path / "hosts").write_text("a address=b:x\n")
    with pytest.raises(UsageError, match="hosts, line 1, address: .*65535"):
        parse_hosts(str(tmp_path / "hosts"), "py", "ssh")
