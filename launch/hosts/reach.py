"""Finds, before any worker starts, an address for each host's Redis that all hosts can reach, or explains why not.

Every host sends every Redis of the run a small and a large authenticated request. A host without an explicit address
has several candidates: its name in the list, the address at which SSH reached it and, if it is this machine, the source
address of its connections to the other hosts. The first one that works for all hosts is used. All probes of a round
of candidates run in parallel.
"""

import contextlib
import socket
import ssl
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any

from degan.errors import UsageError
from degan.settings.security import Secrets, read_secrets, user_of
from launch import processes
from launch.hosts.ssh import Host

TIMEOUT_S = 5.0
# Larger than any network's MTU.
LARGE_PROBE_BYTES = 20_000
# OpenSSL's codes for a certificate that is not yet valid, or has expired.
CLOCK_ERRORS = (9, 10)
LOOPBACK_PREFIXES = ("localhost", "127.", "::1")


def on_all[T](hosts: Sequence[Host], do: Callable[[Host], T], is_over: Callable[[], bool] = lambda: False) -> list[T]:
    """Call `do` for all hosts in parallel. Once `is_over` is true, the connections are cut, which raises LostError."""
    with ThreadPoolExecutor(len(hosts) or 1) as pool:
        futures = [pool.submit(do, host) for host in hosts]
        while wait(futures, processes.POLL_S).not_done:
            for host in hosts if is_over() else ():
                host.cut()
        return [answer.result() for answer in futures]


# --- on a host ------------------------------------------------------------------------------------


def reach(nodes: Sequence[Mapping[str, Any]], secrets: str | None = None, worker: int = 0) -> dict[str, Any]:
    """Probe some Redis from this host, and return each one's problem as a key of `CAUSES`; empty if it responds.

    Args:
        nodes: `address`, `port`, and what identifies the server: its `password`, or with TLS its first `worker`.
            Without either, only the port is tried.
        secrets, worker: with TLS, the `security.folder` and the number of a worker on this host.
    """
    login = read_secrets(secrets, worker)
    with ThreadPoolExecutor(len(nodes)) as pool:
        return {"problems": list(pool.map(lambda node: _probe(login, **node), nodes))}


def _probe(login: Secrets, address: str, port: int, password: str = "", worker: int | None = None) -> str:
    is_path_open = False
    try:
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection((address, port), TIMEOUT_S))
            if worker is None and not password:
                return ""
            if worker is not None:
                # The handshake already has large packets.
                is_path_open = True
                context = ssl.create_default_context(cafile=login.ca)
                context.load_cert_chain(str(login.certificate), login.key)
                connection = secured = stack.enter_context(context.wrap_socket(connection, server_hostname=address))
                # Several nodes may have a certificate for one address, such as localhost.
                if (secured.getpeercert() or {}).get("subject") != ((("commonName", user_of(worker)),),):
                    return "stranger"
                password = f"{login.user} {login.password}"

            answers = stack.enter_context(connection.makefile("rb"))
            connection.sendall(f"AUTH {password}\r\n".encode())
            if not (answer := answers.readline()).startswith(b"+OK"):
                return "stranger" if answer else "silent"
            is_path_open = True
            connection.sendall(b"*2\r\n$4\r\nPING\r\n$%d\r\n%s\r\n" % (LARGE_PROBE_BYTES, bytes(LARGE_PROBE_BYTES)))
            return "" if len(answers.read(LARGE_PROBE_BYTES)) == LARGE_PROBE_BYTES else "silent"
    except ssl.SSLError as error:
        is_clock = isinstance(error, ssl.SSLCertVerificationError) and error.verify_code in CLOCK_ERRORS
        return "clock" if is_clock else "stranger"
    except socket.gaierror:
        return "unknown"
    except ConnectionRefusedError:
        return "refused"
    except TimeoutError:
        return "large" if is_path_open else "silent"
    except OSError:
        return "no way"


# --- on the launcher ------------------------------------------------------------------------------

ADDRESS = "set the address that the hosts should use, with a line `{target} address=ADDRESS` in the --hosts file"
PORT = (
    "open a port there for all hosts, and set it with a line `{target} address=ADDRESS:PORT` in the --hosts file, or "
    "let it publish on another host's Redis with `{target} redis=HOST`"
)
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
    "clock": ("by the clock there, the new certificate is not valid", "correct the date there, or on this machine"),
}


def find_addresses(
    workers: Sequence[Host],
    host_info: Mapping[str, Any],
    nodes: Mapping[str, Mapping[str, Any]],
    secrets: Mapping[str, str],
) -> dict[str, str]:
    """The addresses at which all hosts reach each Redis. All mappings are by target.

    Args:
        workers: each worker's host.
        host_info: the results of `agent.describe`.
        nodes: see `reach`; without the address.
        secrets: with TLS, each host's `security.folder`.

    Raises:
        UsageError: a Redis has none; the message has the cause and the fix.
    """
    hosts = list({host.target: host for host in workers}.values())
    untried = {host.target: candidates(host, hosts, host_info) for host in hosts if host.target in nodes}
    problems: dict[str, list[tuple[Host, str, str]]] = {target: [] for target in untried}
    found = dict[str, str]()

    def probe(host: Host) -> list[str]:
        probes = [{"address": address, **nodes[target]} for target, address in trials.items()]
        answer = host.ask("reach", nodes=probes, secrets=secrets.get(host.target), worker=workers.index(host))
        return list(answer["problems"])

    while trials := {target: rest.pop(0) for target, rest in untried.items() if rest and target not in found}:
        for (target, address), *results in zip(trials.items(), *on_all(hosts, probe), strict=True):
            if failing := [(one, problem, address) for one, problem in zip(hosts, results, strict=True) if problem]:
                problems[target].append(failing[0])
            else:
                found[target] = address
    for target in untried:
        if target not in found:
            raise _explain(target, nodes[target]["port"], problems[target])
    return found


def _explain(target: str, port: int, problems: Sequence[tuple[Host, str, str]]) -> UsageError:
    client, problem, address = max(problems, key=lambda one: list(CAUSES).index(one[1]))
    cause, fix = CAUSES[problem]
    whose = "its own Redis" if client.target == target else f"the Redis of {target}"
    return UsageError(
        f"{client.target} cannot reach {whose} at {address}, port {port}: {cause}; {fix.format(target=target)}"
    )


def candidates(host: Host, hosts: Sequence[Host], host_info: Mapping[str, Any]) -> list[str]:
    """The addresses at which the Redis of a host may be reached, best first."""
    if host.has_address:
        return [host.address]
    addresses = [host.address, host_info[host.target]["reached_at"]]
    if all(address.startswith(LOOPBACK_PREFIXES) for address in addresses if address):
        addresses += [host_info[other.target]["reached_from"] for other in hosts if other is not host]
    # An address with "%" is link-local, and valid on only one host.
    return list(dict.fromkeys(address for address in addresses if address and "%" not in address))
