"""Identifies the process that wrote a lease, and checks whether it is alive."""

import functools
import hashlib
import os
import platform

from peers.types import Lease


def process_birth(pid: int) -> str:
    """Return a process's start time, which detects pid reuse; `gone` for a zombie, and "" if it is unknown."""
    # psutil's `create_time` changes when the system clock is set, so a running process would count as dead.
    try:
        with open(f"/proc/{pid}/stat", encoding="ascii", errors="replace") as file:
            fields = file.read().rpartition(")")[2].split()
        return "gone" if fields[0] == "Z" else fields[19]
    except OSError, IndexError:
        return ""


@functools.cache
def this_host() -> str:
    """Return the host name plus, on Linux, the boot ID and pid namespace, within which a pid is unique."""
    parts = [platform.node() or "localhost"]
    try:
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:
            parts.append(file.read().strip()[:8])
        parts.append(str(os.stat("/proc/self/ns/pid").st_ino))
    except OSError:
        pass
    return "/".join(parts)


def pseudonym(host: str) -> str:
    """Return the name that a lease uses for a host whose real name must stay private."""
    return f"host-{hashlib.sha256(host.encode()).hexdigest()[:12]}"


def is_same_host(lease_host: str, host: str) -> bool:
    """Whether a lease names this host, by its name or by its pseudonym."""
    return lease_host in (host, pseudonym(host))


def is_dead(lease: Lease) -> bool:
    """Whether the process that wrote a lease is known to have exited. Works only for processes on this host."""
    if not is_same_host(lease.host, this_host()):
        return False
    try:
        os.kill(lease.pid, 0)
    except ProcessLookupError:
        return True
    except PermissionError:
        return False
    birth = process_birth(lease.pid)
    return bool(birth) and bool(lease.birth) and birth != lease.birth
