"""Runs the checks of one node: its Redis configuration, the user's permissions, and the network.

To add a check, write a function in `peers.doctor.checks` and list it in `CHECKS`. The checks change no settings on the
node. To test write permission and speed, they write a few keys under the run's own prefix, which expire after a minute
and are deleted before `look` returns. A refused query affects only its own finding. A server that stops responding is
not queried again, so a node takes at most a few seconds.
"""

from collections.abc import Callable

import redis

from peers.bus.redis.client import connect, disconnect
from peers.bus.redis.diagnosis import printable
from peers.bus.redis.tls import Access
from peers.bus.redis.url import RedisUrl
from peers.doctor.checks import (
    access,
    clients,
    clock,
    maxmemory,
    mode,
    output_buffer,
    packets,
    persistence,
    policy,
    reading,
    round_trip,
    version,
    writing,
)
from peers.doctor.findings import FAIL, OK, WARN, Finding
from peers.doctor.goodput import goodput
from peers.doctor.link import Link
from peers.doctor.node import InspectedNode, NodeRequirements
from peers.doctor.traces import left_over, run
from peers.errors import NotReportedError, SetupError, UnreachableError
from peers.wording import fix_for

Check = Callable[[InspectedNode], Finding | list[Finding]]

# In report order. Later checks use results of earlier ones.
CHECKS: tuple[Check, ...] = (
    mode,
    packets,
    version,
    clients,
    access,
    writing,
    run,
    left_over,
    maxmemory,
    policy,
    output_buffer,
    persistence,
    clock,
    round_trip,
    goodput,
)
# The checks that a starting worker runs on its own node, and on the nodes that it only reads.
OWN_NODE_CHECKS: tuple[Check, ...] = (mode, packets, version, clients, writing, maxmemory, policy, output_buffer)
PEER_NODE_CHECKS: tuple[Check, ...] = (mode, packets, clients, reading)


def admit(client: redis.Redis, requirements: NodeRequirements) -> None:
    """Check that a node can serve the run, before a worker starts. A check that cannot be run does not fail.

    Args:
        client: a connected client, which stays open.

    Raises:
        UnreachableError: the first check that failed, with its fix.
    """
    node = InspectedNode(client, requirements)
    for check in OWN_NODE_CHECKS if requirements.is_own else PEER_NODE_CHECKS:
        # A worker's ACL user may not query this setting; the generated redis.conf sets it.
        if check is output_buffer and requirements.is_secured:
            continue
        for finding in _run_check(check, node):
            if finding.state == FAIL:
                fix = fix_for(finding.check, "") or finding.fix
                raise UnreachableError(str(RedisUrl.of(requirements.url)), finding.seen, fix, code=finding.check)


def look(requirements: NodeRequirements, on_link: Callable[[Link], None] = lambda link: None) -> list[Finding]:
    """Run all checks of a node, in report order. Server errors become findings. `on_link` gets what was measured."""
    url = RedisUrl.of(requirements.url)
    try:
        client = connect(url.far, 0.0, access=requirements.access)
    except SetupError as error:
        return [unreachable_finding("reachable", error, str(url))]
    findings = [Finding("reachable", OK, f"{url} answers")]
    try:
        if requirements.is_own and url.near != url.far:
            findings.append(_check_socket(url.near, requirements.access))
        node = InspectedNode(client, requirements)
        for check in CHECKS:
            if check in (output_buffer, persistence) and node.has_secret:
                continue
            findings += _run_check(check, node)
        if node.bytes_s:
            on_link(Link(node.round_trip_s, node.bytes_s))
        return findings
    finally:
        disconnect(client)


def _check_socket(url: str, access: Access) -> Finding:
    """Check the Unix socket through which this host's worker reaches its node."""
    address = str(RedisUrl.of(url))
    try:
        disconnect(connect(url, 0.0, access=access))
    except SetupError as error:
        return unreachable_finding("socket", error, address)
    return Finding("socket", OK, f"{address} answers")


def unreachable_finding(check: str, error: SetupError, address: str) -> Finding:
    """Build the finding for a failed connection. `address` is the node's address without its password."""
    if isinstance(error, UnreachableError):
        return Finding(check, FAIL, printable(f"{address}: {error.seen}"), printable(error.fix))
    return Finding(
        check, FAIL, printable(f"{address}: not checked: {error}"), fix_for("certificate_expired", "{new_files}")
    )


def _run_check(check: Check, node: InspectedNode) -> list[Finding]:
    name = check.__name__.replace("_", " ")
    try:
        answer = check(node)
    except NotReportedError as error:
        return [Finding(name, WARN, printable(f"cannot be checked ({error})"))]
    except KeyError, ValueError, TypeError, IndexError, AttributeError:
        return [Finding(name, WARN, "cannot be checked (not a valid Redis reply)")]
    return [answer] if isinstance(answer, Finding) else answer
