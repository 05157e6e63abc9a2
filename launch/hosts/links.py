"""Measures the links between hosts, through their agents. It needs no Redis, and writes no file.

    each agent listens -> all pairs time their round trip -> each host reads from the next, all at once

The ring loads each host's link once in both directions, and crosses every bottleneck between groups of hosts. A host
that cannot be connected to also writes. A listener answers only to its token, and ends with its agent.
"""

import contextlib
import hmac
import secrets
import socket
import struct
import threading
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from degan.errors import UsageError
from launch import package
from launch.hosts.reach import PORT, TIMEOUT_S, candidates, on_all
from launch.hosts.ssh import ConnectionLostError, Host
from peers.doctor.link import Link, measure_rate

# The token, the blocks that follow, and the blocks to send back after a zero byte.
REQUEST = struct.Struct("!32sBB")
BLOCK_BYTES, MAX_BLOCKS = 256 * 1024, 64
PINGS = 3
# For each request to an agent, with its start.
DEADLINE_S = 40.0


def listen(token: str, port: int) -> dict[str, Any]:
    """On a host: answer probes at `port`, which a firewall may have open, or else at a free one."""
    is_dual = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual else socket.AF_INET
    try:
        server = socket.create_server(("", port), family=family, dualstack_ipv6=is_dual)
    except OSError:
        server = socket.create_server(("", 0), family=family, dualstack_ipv6=is_dual)

    def answer(connection: socket.socket) -> None:
        connection.settimeout(DEADLINE_S)
        with contextlib.suppress(OSError, struct.error), connection, connection.makefile("rb") as stream:
            while hmac.compare_digest((request := REQUEST.unpack(stream.read(REQUEST.size)))[0], token.encode()):
                stream.read(request[1] * BLOCK_BYTES)
                connection.sendall(bytes(1 + request[2] * BLOCK_BYTES))

    def accept() -> None:
        while True:
            threading.Thread(target=answer, args=(server.accept()[0],), daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    return {"listener": {"port": server.getsockname()[1], "token": token}}


def probe(listeners: Mapping[str, Any], reads: bool = False, writes: bool = False) -> dict[str, Any]:
    """On a host: the `address`, `round_trip_s` and `bytes_s` of each listener that answers, by target."""
    with ThreadPoolExecutor(len(listeners) or 1) as pool:
        results = pool.map(lambda listener: _probe(reads, writes, **listener), listeners.values())
        return {"found": {target: found for target, found in zip(listeners, results, strict=True) if found}}


def _probe(reads: bool, writes: bool, addresses: Sequence[str], port: int, token: str) -> dict[str, Any] | None:
    def transfer(sent: int, received: int) -> int:
        connection.sendall(REQUEST.pack(token.encode(), sent, received) + bytes(sent * BLOCK_BYTES))
        if stream.read(1) != b"\0" or len(stream.read(received * BLOCK_BYTES)) < received * BLOCK_BYTES:
            raise ConnectionError("not the listener's answer")
        return (sent + received) * BLOCK_BYTES

    def ping_s() -> float:
        began = time.perf_counter()
        transfer(0, 0)
        return time.perf_counter() - began

    for address in addresses:
        with (
            contextlib.suppress(OSError, UnicodeError),
            socket.create_connection((address, port), TIMEOUT_S) as connection,
            connection.makefile("rb") as stream,
        ):
            round_trip_s = min(ping_s() for _ in range(PINGS))
            rates = []
            if reads:
                connection.settimeout(DEADLINE_S)
                rates.append(measure_rate(lambda blocks: transfer(0, blocks), round_trip_s, MAX_BLOCKS))
            if writes:
                rates.append(measure_rate(lambda blocks: transfer(blocks, 0), round_trip_s, MAX_BLOCKS))
            return {"address": address, "round_trip_s": round_trip_s, "bytes_s": min(filter(None, rates), default=0)}
    return None


def measure(workers: Sequence[Host]) -> tuple[dict[str, Link], list[str]]:
    """The links between the workers' hosts, by a description, and a line for each host that was left out.

    A link has a host's longest round trip, and the rate from its neighbour, divided among the workers of a host.
    """
    hosts = list({host.target: host for host in workers}.values())
    # A token each, so that no host is mistaken for another at an address such as localhost.
    tokens = {host.target: secrets.token_hex(16) for host in hosts}
    problems: dict[str, str] = {}

    def ask(host: Host, do: str, **words: Any) -> dict[str, Any]:
        if host.target in problems:
            return {}
        watchdog = threading.Timer(DEADLINE_S, host.cut)
        began = time.monotonic()
        watchdog.start()
        try:
            return host.ask(do, **words)
        except (ConnectionLostError, UsageError) as error:
            is_late = time.monotonic() - began >= DEADLINE_S
            problems[host.target] = f"{host.target}: no answer within {DEADLINE_S:.0f} s" if is_late else str(error)
            return {}
        finally:
            watchdog.cancel()

    def start(host: Host) -> dict[str, Any]:
        info = ask(host, "describe")
        if info and info["degan"] != package.version():
            problems[host.target] = f"{host.target} has degan {info['degan']}; install {package.version()} there"
        return info | ask(host, "listen", token=tokens[host.target], port=host.port)

    def round_trips(host: Host) -> dict[str, Any]:
        others = {target: listener for target, listener in listeners.items() if target != host.target}
        return dict(ask(host, "probe", listeners=others).get("found", {}))

    def link(host: Host) -> dict[str, Link]:
        at = hosts.index(host)
        reached = found[host.target]
        for source in [one for one in hosts[at:] + hosts[:at] if one.target in reached][:1]:
            listener = listeners[source.target] | {"addresses": [reached[source.target]["address"]]}
            is_closed = not any(host.target in one for one in found.values())
            answer = ask(host, "probe", listeners={source.target: listener}, reads=True, writes=is_closed)
            if result := answer.get("found"):
                rate = result[source.target]["bytes_s"] / max(workers.count(host), workers.count(source))
                longest_s = max(one["round_trip_s"] for one in reached.values())
                return {f"{source.target} to {host.target}": Link(longest_s, rate)}
            problems.setdefault(host.target, f"{host.target}: the transfer from {source.target} broke off")
        return {}

    try:
        info = {host.target: one for host, one in zip(hosts, on_all(hosts, start), strict=True)}
        live = [host for host in hosts if host.target not in problems]
        for host in [host for host in live if host.brings_code]:
            # All agents are loaded. The end of a run removes the copy of degan, unless another run uses it.
            ask(host, "end", is_done=True, **ask(host, "prepare", name="links", folder=None))
        listeners = {
            host.target: {"addresses": candidates(host, live, info), **info[host.target]["listener"]}
            for host in live
            if host.has_redis
        }
        found = {host.target: one for host, one in zip(live, on_all(live, round_trips), strict=True)}
        links = {name: one for measured in on_all(live, link) for name, one in measured.items()}
    finally:
        on_all(hosts, Host.close)
    found = {target: reached for target, reached in found.items() if target not in problems}
    return links, [*problems.values(), *_missing_paths(found, listeners)]


def _missing_paths(found: Mapping[str, Collection[str]], listeners: Mapping[str, Any]) -> Iterator[str]:
    """A line for each host that others cannot reach. `found` has the listeners that each host has reached."""
    connected = [name for name in found if found[name] or any(name in reached for reached in found.values())]
    for target in found if len(found) > 1 else ():
        cut_off = ", ".join(name for name in connected if name != target and target not in found[name])
        if target not in connected:
            yield f"{target} has no connection to any other host; {PORT.format(target=target)}"
        elif cut_off and target in listeners:
            yield f"{cut_off} cannot reach {target} at port {listeners[target]['port']}; {PORT.format(target=target)}"
