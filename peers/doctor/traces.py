"""Checks for other users of the run's name: existing leases, and keys left by earlier runs."""

import time
from collections.abc import Iterator

from peers.bus.redis.authenticate import Authenticator
from peers.bus.redis.diagnosis import printable
from peers.bus.redis.misplaced import EXTRA_WORKER_NUMBERS
from peers.doctor.findings import FAIL, OK, WARN, Finding, format_bytes
from peers.doctor.node import InspectedNode, text
from peers.errors import NotReportedError
from peers.types import Lease
from peers.wording import term

SCAN_TIMEOUT_S = 2.0


def run(node: InspectedNode) -> list[Finding]:
    """Report whether a run of this name is active, with one finding for each live or dead worker's lease."""
    requirements = node.visit
    # Also search higher worker numbers, which belong to a run with more workers.
    numbers = range(max(requirements.workers) + 1 + EXTRA_WORKER_NUMBERS)
    values = node.ask("MGET", *map(node.keys.lease, numbers))
    authenticator = Authenticator(requirements.run_key, node.keys, lambda line: None)
    misplaced, expected = [], []
    for worker, value in zip(numbers, values, strict=True):
        lease = authenticator.open_lease(worker, value)
        if lease is None:
            continue
        if worker in requirements.workers:
            expected.append(_lease_finding(node, lease))
            node.leases.append(lease)
        elif not requirements.is_dead(lease):
            seen = f"{_describe_worker(lease)} holds its lease here, but {term('urls')} names another node for it"
            misplaced.append(Finding("run", FAIL, printable(seen), f"give all hosts the same {term('urls')}"))
    key_mismatches = [
        Finding("run", FAIL, f"worker {worker}: {why}")
        for worker, why in sorted(authenticator.strangers.items())
        if worker in requirements.workers
    ]
    if key_mismatches:
        return key_mismatches
    if not expected:
        nobody = "nobody holds a lease: no run of this name is active here"
        expected.append(Finding("run", OK, "nobody else holds a lease" if misplaced else nobody))
    return misplaced + expected


def _lease_finding(node: InspectedNode, lease: Lease) -> Finding:
    requirements = node.visit
    left_s = node.ask("PTTL", node.keys.lease(lease.worker)) / 1000
    silent_s = max(0.0, requirements.lease_s - left_s)
    if requirements.is_dead(lease) or silent_s > 2 * requirements.beat_s + 1:
        seen = f"a dead worker's lease: {_describe_worker(lease)}, at step {lease.step}, silent for {silent_s:.0f} s"
        fix = f"nothing to do: it expires in {max(0.0, left_s):.0f} s"
        return Finding("run", WARN, printable(seen), fix)
    seen = f"{lease.phase}: {_describe_worker(lease)}, since step {lease.since}, now at step {lease.step}"
    return Finding("run", OK, printable(seen))


def _describe_worker(lease: Lease) -> str:
    return f"worker {lease.worker} on {lease.host.split('/', 1)[0]}, process {lease.pid}"


def left_over(node: InspectedNode) -> Finding:
    """Report keys under this run's name that belong to no live worker."""
    live = [f"degan:{node.visit.run}:{lease.worker}:{lease.incarnation}:" for lease in node.leases]
    leases = [node.keys.lease(lease.worker) for lease in node.leases]
    own_bytes, old_bytes, old_keys = 0, 0, 0
    keys_without_ttl: list[str] = []
    shows_sizes = True
    for key in _scan_keys(node):
        size_bytes = 0
        if shows_sizes:
            try:
                size_bytes = int(node.ask("MEMORY USAGE", key) or 0)
            except NotReportedError:
                shows_sizes = False
        own_bytes += size_bytes
        if key in leases or key.startswith(tuple(live)):
            continue
        old_keys += 1
        old_bytes += size_bytes
        if node.ask("TTL", key) == -1:
            keys_without_ttl.append(key)
    node.run_bytes = own_bytes
    if not old_keys:
        return Finding("left over", OK, "no keys of older runs of this name")
    seen = f"{old_keys} keys of older runs of this name" + (f", {format_bytes(old_bytes)}" if shows_sizes else "")
    if not keys_without_ttl:
        return Finding("left over", OK, f"{seen}; they expire by themselves")
    fix = printable(f"redis-cli DEL {min(keys_without_ttl)}")
    return Finding("left over", WARN, f"{seen}; {len(keys_without_ttl)} of them never expire", fix)


def _scan_keys(node: InspectedNode) -> Iterator[str]:
    """Yield the run's keys without duplicates, for at most two seconds. Raises NotReportedError."""
    cursor = 0
    deadline = time.monotonic() + SCAN_TIMEOUT_S
    seen: set[str] = set()
    while time.monotonic() < deadline:
        cursor, keys = node.ask("SCAN", str(cursor), "MATCH", node.keys.everything(), "COUNT", "1000")
        for key in map(text, keys):
            # On a distant node, the caller's queries about each key take longer than the scan.
            if key not in seen and time.monotonic() < deadline:
                seen.add(key)
                yield key
        if not cursor:
            return
