"""Checks of a Redis server: its type, the user's permissions, memory, disk and latency.

Each check queries a node (`peers.doctor.node`), and returns a finding that is named after the function and includes a
fix. NotReportedError propagates to the caller.
"""

import contextlib
import re
import statistics
import time
from functools import partial

from peers.bus.redis.client import REPLY_BYTES
from peers.bus.redis.diagnosis import known_cause, printable
from peers.bus.redis.misplaced import client_name
from peers.codecs.base import CHUNK_BYTES
from peers.doctor.findings import FAIL, OK, WARN, Finding, format_bytes
from peers.doctor.node import PROBE_TTL_S, InspectedNode
from peers.doctor.traces import left_over
from peers.errors import NotReportedError
from peers.wording import term

# The size of a test PING; larger than any network's MTU.
LARGE_PING_BYTES = 20_000
# The major versions that introduced streams, and ACLs with separate read and write key patterns.
STREAMS_SINCE, KEY_ACL_SINCE = 5, 7
# The commands that a worker uses at another host's node.
READ_COMMANDS = ("GET", "MGET", "XRANGE", "XREVRANGE", "XREAD", "HMGET")
# The allocator's overhead factor, and the memory of an empty server.
ALLOCATOR_OVERHEAD, EMPTY_SERVER_BYTES = 1.25, 16 * 2**20
# An XREAD reply can be this large, so a reader's output buffer must hold as much.
MIN_BUFFER_BYTES = 8 * 2**20
CLOCK_SAMPLES, MAX_OFFSET_S = 5, 0.5
PINGS, MAX_PINGS_S, HIGH_LATENCY_S = 20, 2.0, 0.1


# --- server and ACL user --------------------------------------------------------------------------


def mode(node: InspectedNode) -> Finding:
    """Check that the server is a standalone primary."""
    try:
        hello = node.hello()
        name = hello["mode"]
        role = hello.get("role", "")
    except NotReportedError, KeyError:
        # A server before Redis 6 does not know HELLO.
        name, role = str(node.info()["redis_mode"]), str(node.info()["role"])
    if name == "sentinel":
        fix = f"use the server that it monitors in {term('urls')}: redis-cli SENTINEL get-master-addr-by-name NAME"
        return Finding("mode", FAIL, "it is a Redis Sentinel, which keeps no data", fix)
    if name == "cluster":
        fix = f"use a standalone server in {term('urls')} (cluster-enabled no)"
        return Finding("mode", FAIL, "it is a node of a Redis Cluster, which spreads its keys over several nodes", fix)
    # Old Redis versions call a replica "slave".
    if role in ("replica", "slave"):
        fix = f"use its primary in {term('urls')}, or run redis-cli REPLICAOF NO ONE"
        return Finding("mode", FAIL, "it is a read-only replica", fix)
    return Finding("mode", OK, printable(f"{name}, {role or 'unknown role'}"))


def packets(node: InspectedNode) -> Finding:
    """Check that large messages arrive. A tunnel may silently drop packets that exceed its MTU."""
    node.ask("PING")
    # Even an error reply shows that the message arrived.
    node.may("PING", "-" * LARGE_PING_BYTES)
    if node.gone:
        fix = "set a smaller MTU on both hosts, as in: ip link set dev DEVICE mtu 1280"
        return Finding(
            "packets", FAIL, "small messages arrive but large ones do not, as happens with some tunnels", fix
        )
    return Finding("packets", OK, "small and large messages arrive")


def version(node: InspectedNode) -> Finding:
    try:
        info = node.info()
        name = "valkey" if "valkey_version" in info else str(info.get("server_name", "redis"))
        number = str(info["valkey_version" if name == "valkey" else "redis_version"])
        if "used_memory" not in info:
            # fakeredis reports no memory in INFO, and gives its real name only in HELLO.
            with contextlib.suppress(NotReportedError):
                name = node.hello()["server"]
    except NotReportedError:
        # A user that may not run INFO may still run HELLO.
        hello = node.hello()
        name, number = hello["server"], hello["version"]
    seen = printable(f"{name} {number}")
    digits = re.match(r"\d+", number)
    major = int(digits[0]) if digits else 0
    if name == "fakeredis":
        return Finding("version", WARN, seen, "a stand-in for tests; install redis-server or valkey-server")
    if major < STREAMS_SINCE:
        return Finding("version", FAIL, f"{seen}, which has no streams", "install Redis 7 or newer")
    if major < KEY_ACL_SINCE:
        return Finding(
            "version", WARN, f"{seen}; users restricted to their own keys need version 7", "install Redis 7 or newer"
        )
    return Finding("version", OK, seen)


def clients(node: InspectedNode) -> Finding:
    """Check that `maxclients` is enough for the run."""
    info = node.info()
    needed = node.visit.connections
    limit = int(info["maxclients"] if "maxclients" in info else node.config("maxclients"))
    others = 0
    if limit < int(info["connected_clients"]) + needed and not node.visit.is_secured:
        # Some of this run's workers may already be connected, and a brand-new connection has no name yet. A user that
        # may not run CLIENT sees no other clients.
        with contextlib.suppress(NotReportedError):
            run_prefix = client_name(node.visit.run, 0).removesuffix("0")
            client_list = node.ask("CLIENT LIST")
            others = sum(int(one["age"]) > 0 and not one["name"].startswith(run_prefix) for one in client_list)
    seen = f"maxclients is {limit}; this run needs {needed}" + (f", and other clients use {others}" if others else "")
    if limit < needed + others:
        fix = f"{_config_fix(node, 'maxclients', needed + others)} (its `ulimit -n` must be 32 above that)"
        return Finding("clients", FAIL, seen, f"{fix}, or give some workers another Redis")
    if limit < 2 * needed + others:
        fix = _config_fix(node, "maxclients", 2 * needed + others)
        return Finding(
            "clients", WARN, f"{seen}; after a network outage, stale connections also count for several minutes", fix
        )
    return Finding("clients", OK, seen)


def access(node: InspectedNode) -> Finding:
    """Check which dangerous commands the ACL user may run."""
    who = printable(f"user {node.user}")
    dangerous = {
        "CONFIG": ("CONFIG GET", "maxmemory"),
        "EVAL": ("EVAL", "return 1", "0"),
        "ACL": ("ACL GETUSER", node.user),
    }
    open_commands = [name for name, words in dangerous.items() if node.may(*words)]
    node.check()
    advice = term("own_users")
    if not node.login.get("password") and not node.has_secret:
        fix = f"{_config_fix(node, 'requirepass', '...')}, or {advice}"
        return Finding("access", WARN, f"{who}, no password: anybody who reaches the port can write", fix)
    if open_commands:
        return Finding("access", WARN, f"{who} may use {', '.join(open_commands)}: more than training needs", advice)
    return Finding("access", OK, f"{who}; CONFIG, EVAL and ACL are denied to it")


def reading(node: InspectedNode) -> Finding:
    """Check the permissions that a worker needs on another host's node."""
    node.refused = _refused_reads(node)
    return _permissions_finding(node)


def writing(node: InspectedNode) -> Finding:
    """Check the permissions that a worker needs on its own node. The test writes are one transaction."""
    string, stream, hash_key = node.probes.values()
    keep_s = str(PROBE_TTL_S)
    refused_reads = _refused_reads(node)
    refused = node.refusals(
        [
            ("WATCH", string),
            ("UNWATCH",),
            ("MULTI",),
            ("SET", string, "1", "EX", keep_s),
            ("XADD", stream, "MAXLEN", "1", "1-0", "h", "1"),
            ("EXPIRE", stream, keep_s),
            ("HSET", hash_key, "f", "1"),
            ("EXPIRE", hash_key, keep_s),
            ("XTRIM", stream, "MAXLEN", "1"),
            ("HDEL", hash_key, "f"),
            ("DEL", string, stream, hash_key),
            ("EXEC",),
        ]
    )
    if len(refused) > 1 and refused.get("EXEC", "").startswith(("EXECABORT", "ERR EXEC without")):
        # EXEC failed only because another command was refused.
        del refused["EXEC"]
    node.refused = refused | refused_reads
    return _permissions_finding(node)


def _refused_reads(node: InspectedNode) -> dict[str, str]:
    string, stream, hash_key = node.probes.values()
    return node.refusals(
        [
            ("GET", string),
            ("MGET", string),
            ("XRANGE", stream, "-", "+", "COUNT", "1"),
            ("XREVRANGE", stream, "+", "-", "COUNT", "1"),
            ("XREAD", "COUNT", "1", "STREAMS", stream, "0"),
            ("HMGET", hash_key, "f"),
        ]
    )


def _permissions_finding(node: InspectedNode) -> Finding:
    prefix = f"degan:{node.visit.run}:{node.visit.writer}:"
    denied = []
    for name, why in node.refused.items():
        if "no permission" in why.lower() or "NOPERM" in why:
            denied.append(name)
            continue
        known = known_cause(why)
        seen = printable(f"{name} fails: {why}" + (f": {known.seen}" if known else ""))
        return Finding("writing", FAIL, seen, known.fix if known else "check the server's log")
    if not denied:
        return Finding("writing", OK, f"has all permissions that a worker needs under {prefix}")
    wanted = denied
    rights = "%RW"
    seen = f"may not {', '.join(denied)} under {prefix}"
    if not node.visit.is_own:
        wanted = [name for name in denied if name in READ_COMMANDS]
        rights = "%R"
        seen = f"may not even read ({', '.join(wanted)}) under {prefix}"
    if not wanted:
        return Finding(
            "writing", OK, f"may read but not write under {prefix}, which is correct for another host's node"
        )
    grants = " ".join(f"+{name.lower()}" for name in wanted)
    return Finding("writing", FAIL, seen, printable(f"redis-cli ACL SETUSER {node.user} '{rights}~{prefix}*' {grants}"))


def _config_fix(node: InspectedNode, name: str, value: object) -> str:
    """Return the fix that changes a server setting. This queries the server, so call it only when needed."""
    if node.may_configure:
        return f"redis-cli CONFIG SET {name} {value}"
    return f"set {name} to {value} in the parameter group of the service, or in redis.conf"


# --- memory and disk ------------------------------------------------------------------------------


def maxmemory(node: InspectedNode) -> Finding:
    """Check that there is enough memory for the run, in addition to other keys."""
    info = node.info()
    needed_bytes = node.visit.needed_bytes
    limit_bytes, used_bytes = int(info["maxmemory"]), int(info["used_memory"])
    system_bytes = int(info.get("total_system_memory", 0))
    if node.run_bytes is None and node.visit.is_secured:
        # This user may not scan the keys, so assume that all belong to the run.
        node.run_bytes = used_bytes
    if node.run_bytes is None and 0 < limit_bytes < needed_bytes + used_bytes:
        # Scanning the keys is slow, so it is done only when the result matters.
        with contextlib.suppress(NotReportedError):
            left_over(node)
    others_bytes = max(0, used_bytes - (node.run_bytes or 0))
    wanted_bytes = int(ALLOCATOR_OVERHEAD * needed_bytes) + max(others_bytes, EMPTY_SERVER_BYTES)
    need = f"this run needs {format_bytes(needed_bytes)}, others hold {format_bytes(others_bytes)}"
    raise_limit_fix = partial(_config_fix, node, "maxmemory", f"{-(-wanted_bytes // 2**20)}mb")
    if system_bytes and wanted_bytes > system_bytes:
        fix = f"use fewer workers per node, a smaller {term('replay_bytes')}, or more memory"
        return Finding("maxmemory", FAIL, f"the host has {format_bytes(system_bytes)}; {need}", fix)
    if not limit_bytes and node.has_secret:
        return Finding("maxmemory", OK, need)
    if not limit_bytes:
        fix = f"{raise_limit_fix()} keeps Redis from filling the host's memory"
        return Finding("maxmemory", WARN, f"no limit; {need}", fix)
    if limit_bytes < needed_bytes + others_bytes:
        return Finding(
            "maxmemory",
            FAIL,
            f"{format_bytes(limit_bytes)}; {need}",
            f"{raise_limit_fix()}, or lower {term('replay_bytes')}",
        )
    if limit_bytes < wanted_bytes:
        return Finding("maxmemory", WARN, f"{format_bytes(limit_bytes)}, which is tight; {need}", raise_limit_fix())
    return Finding("maxmemory", OK, f"{format_bytes(limit_bytes)}; {need}")


def policy(node: InspectedNode) -> Finding:
    """Check that the eviction policy is `noeviction`: every other policy can delete the run's keys."""
    info = node.info()
    name = str(info["maxmemory_policy"])
    has_limit = int(info["maxmemory"]) > 0
    if name == "noeviction":
        return Finding("policy", OK, "noeviction")
    fix = ("set it to noeviction: " if node.may_configure else "") + _config_fix(node, "maxmemory-policy", "noeviction")
    return Finding("policy", FAIL if has_limit else WARN, printable(f"maxmemory-policy is {name}"), fix)


def output_buffer(node: InspectedNode) -> Finding:
    """Check the limit on a client's unread replies."""
    setting = node.config("client-output-buffer-limit")
    # The largest reply: one entry from each worker on the node, or a chunk of a state.
    largest_bytes = max(REPLY_BYTES, len(node.visit.workers) * CHUNK_BYTES) + CHUNK_BYTES
    fix = partial(_config_fix, node, "client-output-buffer-limit", "'normal 64mb 32mb 5'")
    tokens = setting.split()
    try:
        at = tokens.index("normal")
        hard, soft, seconds = map(int, tokens[at + 1 : at + 4])
    except ValueError:
        return Finding("output buffer", WARN, printable(f"cannot be read: {setting!r}"), fix())
    if not hard and not soft:
        return Finding("output buffer", WARN, "no limit: a reader that hangs fills the server's memory", fix())
    if 0 < hard < largest_bytes:
        seen = (
            f"{format_bytes(hard)}, but a reply in this run has up to {format_bytes(largest_bytes)}: "
            "every reader is cut off"
        )
        return Finding("output buffer", FAIL, seen, fix())
    if 0 < hard < MIN_BUFFER_BYTES:
        return Finding(
            "output buffer", WARN, f"{format_bytes(hard)}: readers that are a little behind are cut off", fix()
        )
    return Finding(
        "output buffer", OK, f"normal clients: {format_bytes(hard)}, or {format_bytes(soft)} for {seconds} s"
    )


def persistence(node: InspectedNode) -> Finding:
    """Report what a crash of the server loses, and whether a full disk stops it."""
    config = {}
    for name in ("save", "appendfsync", "stop-writes-on-bgsave-error"):
        with contextlib.suppress(NotReportedError):
            config[name] = node.config(name)
    info = node.info()
    if info.get("aof_enabled"):
        if info.get("aof_last_write_status", "ok") != "ok":
            seen = "it cannot write its AOF, and so refuses writes"
            return Finding("persistence", FAIL, seen, "free disk space there")
        losses = {"always": "nothing", "no": "what the system had not written"}
        lost = losses.get(config.get("appendfsync", ""), "a second")
        return Finding("persistence", OK, f"AOF: a crash loses {lost}")
    if not config and "aof_enabled" not in info:
        return Finding("persistence", WARN, "cannot be checked (INFO does not report it)")
    after = "its worker then begins a new incarnation, the others continue"
    if config.get("save") == "":
        return Finding("persistence", OK, f"none: a crash loses all that it holds; {after}")
    stops = config.get("stop-writes-on-bgsave-error") == "yes"
    fix = _config_fix(node, "stop-writes-on-bgsave-error", "no")
    if stops and info.get("rdb_last_bgsave_status", "ok") != "ok":
        seen = "its last snapshot failed, and so it refuses writes"
        return Finding("persistence", FAIL, seen, f"free disk space, or {fix}")
    seen = f"snapshots: a crash loses everything since the last snapshot; {after}"
    if stops:
        return Finding("persistence", WARN, f"{seen}; a full disk stops all writes", f"{fix}, or CONFIG SET save ''")
    return Finding("persistence", OK, seen)


# --- clock and latency ----------------------------------------------------------------------------


def clock(node: InspectedNode) -> Finding:
    """Measure the offset of the node's clock from this host's."""
    samples = []
    for _ in range(CLOCK_SAMPLES):
        before = time.time()
        seconds, microseconds = node.ask("TIME")
        after = time.time()
        samples.append((after - before, seconds + microseconds / 1e6 - (before + after) / 2))
    # The sample with the shortest round trip has the smallest error.
    _, offset_s = min(samples)
    seen = f"{abs(offset_s):.3f} s {'ahead of' if offset_s > 0 else 'behind'} this host"
    if abs(offset_s) <= MAX_OFFSET_S:
        return Finding("clock", OK, seen)
    fix = "training does not need synchronised clocks, but comparing logs does: timedatectl set-ntp true"
    return Finding("clock", WARN, seen, fix)


def round_trip(node: InspectedNode) -> Finding:
    """Measure the round-trip time with PINGs."""
    times_s: list[float] = []
    while len(times_s) < PINGS and sum(times_s) < MAX_PINGS_S:
        began = time.perf_counter()
        node.ask("PING")
        times_s.append(time.perf_counter() - began)
    median_s = node.round_trip_s = statistics.median(times_s)
    seen = f"{1000 * median_s:.2f} ms (median of {len(times_s)}, worst {1000 * max(times_s):.2f} ms)"
    if median_s > HIGH_LATENCY_S:
        return Finding(
            "round trip",
            WARN,
            seen,
            f"high latency: {term('slack')} of 2 or more hides it, in modes that have that setting",
        )
    return Finding("round trip", OK, seen)
