"""Finds, before any worker starts, an address for each host's Redis that all hosts can reach, or explains why not.

Every host sends every Redis of the run a small and a large authenticated request. A host without an explicit address
has several candidates: its name in the list, the address at which SSH reached it and, if it is this machine, the source
address of its connections to the other hosts. The first one that works for all hosts is used.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import Any, TypeVar

from degan.errors import UsageError
from launch import processes
from launch.hosts.ssh import Host

T = TypeVar("T")
TIMEOUT_S = 5.0
# Larger than any network's MTU.
LARGE_PROBE_BYTES = 20_000
LOOPBACK_PREFIXES = ("localhost", "127.", "::1")


def on_all(hosts: Sequence[Host], do: Callable[[Host], T], is_over: Callable[[], bool] = lambda: False) -> list[T]:
    """Call `do` for all hosts in parallel. Once `is_over` is true, the connections are cut, which raises LostError."""
    with ThreadPoolExecutor(len(hosts)) as pool:
        futures = [pool.submit(do, host) for host in hosts]
        while wait(futures, processes.POLL_S).not_done:
            for host in hosts if is_over() else ():
                host.cut()
        return [answer.result() for answer in futures]


# --- on a host ------------------------------------------------------------------------------------


def reach(address: str, port: int, password: str) -> dict[str, Any]:
    """Probe a Redis from this host, and return the problem as a key of `CAUSES`; empty if it responds."""
    return {"problem": _probe(address, port, password)}


def _probe(address: str, port: int, password: str) -> str:
    has_answered = False
    try:
        with socket.create_connection((address, port), TIMEOUT_S) as connection, connection.makefile("rb") as answers:
            connection.sendall(f"AUTH {password}\r\n".encode())
            if not (answer := answers.readline()).startswith(b"+OK"):
                return "stranger" if answer else "silent"
            has_answered = True
            connection.sendall(b"*2\r\n$4\r\nECHO\r\n$%d\r\n%s\r\n" % (LARGE_PROBE_BYTES, bytes(LARGE_PROBE_BYTES)))
            return "" if len(answers.read(LARGE_PROBE_BYTES)) == LARGE_PROBE_BYTES else "silent"
    except socket.gaierror:
        return "unknown"
    except ConnectionRefusedError:
        return "refused"
    except TimeoutError:
        return "large" if has_answered else "silent"
    except OSError:
        return "no way"


# --- on the launcher ------------------------------------------------------------------------------

ADDRESS = "set the address that the hosts should use, with a line `{target} address=ADDRESS` in the --hosts file"
PORT = "open a port there for all hosts, and set it with a line `{target} address=ADDRESS:PORT` in the --hosts file"
# The cause and fix of each problem, ordered by how far the probe got.
CAUSES = {
    "unknown": ("the host name cannot be resolved there", ADDRESS),
    "refused": ("connection refused, by another machine or a firewall", PORT),
    "stranger": ("another server answers there", ADDRESS),
    "no way": ("no route to that host, or a firewall blocks it", PORT),
    "silent": (f"no answer within {TIMEOUT_S:.0f} s, as behind a firewall", PORT),
    "large": (
        "small messages arrive but large ones do not: a tunnel in between has a smaller MTU",
        "set a smaller MTU on both hosts, as in: ip link set dev DEVICE mtu 1280",
    ),
}


def find_address(host: Host, hosts: Sequence[Host], facts: Mapping[str, Any], port: int, password: str) -> str:
    """The address at which all hosts reach the Redis of a host.

    Args:
        facts: the results of `agent.describe`, by target.

    Raises:
        UsageError: there is none; the message has the cause and the fix.
    """

    def problem_of(one: Host, address: str) -> str:
        return str(one.ask("reach", address=address, port=port, password=password)["problem"])

    problems = []
    for address in _candidates(host, hosts, facts):
        results = on_all(hosts, partial(problem_of, address=address))
        failing = [(one, problem) for one, problem in zip(hosts, results, strict=True) if problem]
        if not failing:
            return address
        problems.append((*failing[0], address))
    client, problem, address = max(problems, key=lambda one: list(CAUSES).index(one[1]))
    cause, fix = CAUSES[problem]
    whose = "its own Redis" if client is host else f"the Redis of {host.target}"
    raise UsageError(
        f"{client.target} cannot reach {whose} at {address}, port {port}: {cause}; {fix.format(target=host.target)}"
    )


def _candidates(host: Host, hosts: Sequence[Host], host_info: Mapping[str, Any]) -> list[str]:
    if host.has_address:
        return [host.address]
    addresses = [host.address, host_info[host.target]["reached_at"]]
    if all(address.startswith(LOOPBACK_PREFIXES) for address in addresses if address):
        addresses += [host_info[other.target]["reached_from"] for other in hosts if other is not host]
    # An address with "%" is link-local, and valid on only one host.
    return list(dict.fromkeys(address for address in addresses if address and "%" not in address))
