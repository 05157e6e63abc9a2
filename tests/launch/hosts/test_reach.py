"""The address of a host for all hosts: found where ssh has been, or the reason why there is none."""

import contextlib
import datetime
import socket
import threading
from collections.abc import Iterator

import pytest

from degan.errors import UsageError
from launch.hosts import reach
from launch.hosts.certificates import Authority
from launch.hosts.listing import parse_hosts
from launch.hosts.ssh import Host
from tests.support import secured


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


def problem_at(address: str, port: int) -> str:
    return reach.reach([{"address": address, "port": port, "password": "secret"}])["problems"][0]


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
        assert problem_at("127.0.0.1", port) == problem


def test_the_problem_with_an_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    assert problem_at("127.0.0.1", port) == "refused"
    assert problem_at("host.invalid", port) == "unknown"


@pytest.mark.slow
def test_the_problem_with_a_node_that_has_tls(tmp_path):
    made = secured.secure_folder(tmp_path, "probed", 2)

    def problem(port, worker=0, address="localhost"):
        return reach.reach([{"address": address, "port": port, "worker": worker}], f"{made}/w1", 1)["problems"][0]

    with secured.server(made / "w0") as port:
        assert problem(port) == ""
        # Another node of the same run, which would accept the login.
        assert problem(port, worker=1) == "stranger"
    with server(b"-ERR unknown command\r\n") as port:
        assert problem(port) == "stranger"

    tomorrow = Authority("ahead", 10, datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=3))
    certificate, key = tomorrow.issue("worker-0", ["localhost"])
    for name, content in {
        "w0/worker.crt": certificate,
        "w0/worker.key": key,
        "w1/ca.crt": tomorrow.certificate,
    }.items():
        (made / name).write_bytes(content)
    (made / "w0" / "log.txt").unlink()
    with secured.server(made / "w0") as port:
        assert problem(port) == "clock"


def test_a_host_probes_all_nodes_at_once(monkeypatch):
    together = threading.Barrier(3, timeout=20)
    monkeypatch.setattr(reach, "_probe", lambda login, port: (together.wait(), str(port))[1])
    assert reach.reach([{"port": port} for port in range(3)]) == {"problems": ["0", "1", "2"]}


class Seen(Host):
    """A host that reaches some addresses; `problems` has those of the others."""

    problems: dict[str, str]

    def ask(self, do, nodes, secrets, worker):
        self.asked = [*getattr(self, "asked", []), [node["address"] for node in nodes]]
        return {"problems": [self.problems.get(node["address"], "") for node in nodes]}


def address(problems: dict[str, str], name: str = "a", **words) -> str:
    """The address of host `name` for itself and for host b, which has the problems."""
    both = [Seen(name, name, **words), Seen("b", "b")]
    both[0].problems, both[1].problems = {}, problems
    facts = {name: {"reached_at": "10.0.0.1", "reached_from": "10.0.0.9"}}
    if name == "localhost":
        facts[name]["reached_at"] = "127.0.0.1"
    facts["b"] = {"reached_at": "10.0.0.2", "reached_from": "10.0.0.9"}
    return reach.find_addresses(both, facts, {name: {"port": 7000}, "b": {"port": 7001}}, {})[name]


def test_all_nodes_are_probed_together_and_a_host_without_a_redis_only_probes():
    hosts = [Seen("a", "a"), Seen("b", "b"), Seen("c", "c", publishes_on="a")]
    for host in hosts:
        host.problems = {"b": "silent", "c": "silent"}
    facts = {name: {"reached_at": f"{name}.lan", "reached_from": ""} for name in "abc"}
    assert reach.find_addresses(hosts, facts, {"a": {"port": 1}, "b": {"port": 2}}, {}) == {"a": "a", "b": "b.lan"}
    assert [host.asked for host in hosts] == [[["a", "b"], ["b.lan"]]] * 3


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
            "at 10.0.0.1, port 7000: no answer within 5 s, .* `a address=ADDRESS:PORT`.* `a redis=HOST`",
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
