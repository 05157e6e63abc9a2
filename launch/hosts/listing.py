"""Parses `--hosts`: a comma-separated list, or a file, which may come from a spreadsheet, MPI or Ansible."""

import os
import re
from collections.abc import Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.settings import redis_urls
from degan.settings.schema.bus import MAX_SEATS
from degan.utils import text_files as text
from degan.utils.option_checks import check_not_overridden, no_effect
from launch import processes
from launch.hosts import inventory
from launch.hosts.ssh import Host

MAX_LIST_BYTES = 1_000_000
# A separator between the words of a line; elsewhere a comma may be part of a path.
_SEPARATOR = re.compile(r"[,;](?=\s|$|(?:address|python|redis|slots)=)", re.IGNORECASE)
_OPTIONS = {"address", "python", "redis"}
_TARGET = re.compile(r"(?:ssh://)?(?!-)[\w.@:%+~\[\]\\-]+")
# Characters around the values in a row of a spreadsheet.
_BLANK = " \t,;\N{NO-BREAK SPACE}"
_COLUMN_HEADERS = ("host", "hosts", "hostname", "hostnames")


def parse_hosts(given: str, python: str, ssh: str, brings_code: bool = False) -> list[Host]:
    """Parse `--hosts`: a list, or a file with either such a list on one line or one line per worker.

    A line is an SSH target, optionally followed by `address=` (where the other hosts reach its Redis), `python=`
    (the interpreter) and `redis=` (the host whose Redis it uses). For `brings_code`, see `Host`.

    Raises:
        UsageError: the file cannot be read, or a line is invalid.
    """
    by_target: dict[str, Host] = {}
    options: dict[tuple[str, str], str] = {}
    hosts = []
    ssh_command = tuple(processes.split_args("--ssh", ssh))
    for number, line in _read_entries(given):
        target, *more = _SEPARATOR.sub(" ", line).split() or [""]
        words = {name.lower(): value for name, _, value in (part.partition("=") for part in more)}
        where = f"--hosts {given}, line {number}"
        count = _take_slots(words, where)
        if re.fullmatch(r"[\w.-]+:", target) and os.path.isfile(given):
            raise UsageError(f"{where}: {target!r} is no SSH target; give an Ansible inventory in the INI format")
        if not _TARGET.fullmatch(target) or words.keys() - _OPTIONS or not all(words.values()):
            raise UsageError(
                f"{where}: expected HOST [address=NAME[:PORT]] [python=PATH] [redis=HOST] [slots=N], "
                f"got {line.strip()!r}"
            )
        for name, value in words.items():
            if (earlier := options.setdefault((target, name), value)) != value:
                raise UsageError(f"{where}: {target} has {name}={earlier} on an earlier line; a host has one {name}")

        host = by_target.setdefault(target, Host(target, _hostname(target), python, ssh_command, brings_code))
        host.python = words.get("python", host.python)
        host.publishes_on = words.get("redis", host.publishes_on)
        if "address" in words:
            host.has_address = True
            host.address, host.port = _parse_address(words["address"], where)
        if host.has_address and not host.has_redis:
            raise UsageError(f"{where}: with redis=, {target} has no Redis that needs an address; remove address=")
        hosts += [host] * count
    if not hosts:
        raise UsageError(f"--hosts {given}: names no host; list at least one")
    for host in hosts:
        check_redis_host(host.target, host.redis_host, [one.target for one in hosts if one.has_redis])
    return hosts


def _take_slots(words: dict[str, str], where: str) -> int:
    """Remove MPI's options, and return the number of workers. As for mpirun, `max_slots` is the default of `slots`."""
    given = [words.pop(name) for name in ("slots", "max_slots", "max-slots") if name in words]
    if not all(one.isdecimal() and 0 < int(one) <= MAX_SEATS for one in given):
        raise UsageError(f"{where}: slots is the host's number of workers; expected 1 to {MAX_SEATS}")
    return int(given[0]) if given else 1


def check_options(hosts: Sequence[Host], python: str, overrides: Sequence[str]) -> None:
    """Raise UsageError for an option that `--hosts` overrides."""
    check_not_overridden(overrides, "peers", "--hosts", len(hosts))
    # The command that resumes a run spells the default out.
    if python != "python3" and all(host.python != python for host in hosts):
        raise no_effect("--python", "every host has its own python=")


def check_redis_host(host: str, redis_host: str, with_redis: Sequence[str]) -> None:
    """Refuse `host redis=redis_host` unless it names one of the hosts that have a Redis. Raises UsageError."""
    if redis_host not in with_redis:
        choices = ", ".join(dict.fromkeys(with_redis)) or "there is none"
        raise UsageError(
            f"--hosts: {host} redis={redis_host}: expected another host of the list that has no redis= ({choices})"
        )


def _hostname(target: str) -> str:
    """The host name in `host`, `ann@host:22`, `2001:db8::1` or `ssh://ann@[2001:db8::1]:22`."""
    netloc = target.removeprefix("ssh://").rpartition("@")[2]
    if netloc.startswith("["):
        return netloc[1:].partition("]")[0]
    return netloc if netloc.count(":") > 1 else netloc.partition(":")[0]


def _parse_address(text: str, where: str) -> tuple[str, int]:
    """The host and the port of `name`, `name:7000`, `2001:db8::1` or `[2001:db8::1]:7000`; port 0 for none."""
    netloc = f"[{text}]" if text.count(":") > 1 and "[" not in text else text
    address = redis_urls.parse(f"redis://{netloc}", f"{where}, address")
    return address.host, address.port if ":" in netloc.rpartition("]")[2] else 0


def _read_entries(given: str) -> list[tuple[int, str]]:
    """Return the entry of each host with its line number. Raises UsageError."""
    # A list may be longer than the longest file name; `os.path.isfile` tolerates that.
    file, group = given, None
    if not os.path.isfile(given) and re.search(r":[^\W\d][\w-]*$", given):
        file, _, group = given.rpartition(":")
    if not os.path.isfile(file):
        return [(number, one) for number, one in enumerate(re.split("[,;]", given), 1) if one.strip()]
    content = text.read(Path(file), f"--hosts {given}", MAX_LIST_BYTES)
    if group or inventory.is_inventory(content):
        return inventory.entries(content, group or inventory.ALL, f"--hosts {given}")
    lines = content.replace('"', "").split("\n")
    non_empty = [
        (number, line) for number, each in enumerate(lines, 1) if (line := each.partition("#")[0]).strip(_BLANK)
    ]
    if len(non_empty) < 2:
        return [(number, one) for number, line in non_empty for one in re.split("[,;]", line) if one.strip()]
    number = non_empty[0][0]
    title = non_empty[0][1].strip(_BLANK)
    if title.lower() in _COLUMN_HEADERS:
        raise UsageError(
            f"--hosts {given}, line {number}: {title!r} looks like the title of a column; remove the line, or write "
            f"ssh://{title} for a host with this name"
        )
    return non_empty
