"""Parses `--hosts`: a comma-separated list, or a file, which may come from a spreadsheet."""

from __future__ import annotations

import os
import re
from pathlib import Path

from degan.errors import UsageError
from degan.settings import redis_urls
from degan.utils import text_files as text
from launch import processes
from launch.hosts.ssh import Host

LARGEST_LIST_BYTES = 1_000_000
# A separator between the words of a line; elsewhere a comma may be part of a path.
_SEPARATOR = re.compile(r"[,;](?=\s|$|(?:address|python)=)", re.IGNORECASE)
_TARGET = re.compile(r"(?:ssh://)?(?!-)[\w.@:%+~\[\]\\-]+")
# Characters around the values in a row of a spreadsheet.
_BLANK = " \t,;\N{NO-BREAK SPACE}"
_TITLES = ("host", "hosts", "hostname", "hostnames")


def hosts_of(given: str, python: str, ssh: str, brings_code: bool = False) -> list[Host]:
    """Parse `--hosts`: a list, or a file with either such a list on one line or one line per worker.

    A line is an SSH target, optionally followed by `address=` (where the other hosts reach its Redis) and `python=`
    (the interpreter). For `brings_code`, see `Host`.

    Raises:
        UsageError: the file cannot be read, or a line is invalid.
    """
    by_target: dict[str, Host] = {}
    options: dict[tuple[str, str], str] = {}
    hosts = []
    ssh_words = tuple(processes.words_of("--ssh", ssh))
    for number, line in _lines_of_hosts(given):
        target, *more = _SEPARATOR.sub(" ", line).split() or [""]
        words = {name.lower(): value for name, _, value in (part.partition("=") for part in more)}
        where = f"--hosts {given}, line {number}"
        if not _TARGET.fullmatch(target) or words.keys() - {"address", "python"} or not all(words.values()):
            raise UsageError(f"{where}: expected HOST [address=NAME[:PORT]] [python=PATH], got {line.strip()!r}")
        for name, value in words.items():
            if (earlier := options.setdefault((target, name), value)) != value:
                raise UsageError(f"{where}: {target} has {name}={earlier} on an earlier line; a host has one {name}")

        host = by_target.setdefault(target, Host(target, _name_of(target), python, ssh_words, brings_code))
        host.python = words.get("python", host.python)
        if "address" in words:
            host.has_address = True
            host.address, host.port = _address(words["address"], where)
        hosts.append(host)
    if not hosts:
        raise UsageError(f"--hosts {given}: names no host; list at least one")
    return hosts


def _name_of(target: str) -> str:
    """The host name in `host`, `ann@host:22`, `2001:db8::1` or `ssh://ann@[2001:db8::1]:22`."""
    place = target.removeprefix("ssh://").rpartition("@")[2]
    if place.startswith("["):
        return place[1:].partition("]")[0]
    return place if place.count(":") > 1 else place.partition(":")[0]


def _address(text: str, where: str) -> tuple[str, int]:
    """The host and the port of `name`, `name:7000`, `2001:db8::1` or `[2001:db8::1]:7000`; port 0 for none."""
    place = f"[{text}]" if text.count(":") > 1 and "[" not in text else text
    address = redis_urls.parse(f"redis://{place}", f"{where}, address")
    return address.host, address.port if ":" in place.rpartition("]")[2] else 0


def _lines_of_hosts(given: str) -> list[tuple[int, str]]:
    """Return the entry of each host with its line number. Raises UsageError."""
    # A list may be longer than the longest file name; `os.path.isfile` tolerates that.
    if not os.path.isfile(given):
        return [(number, one) for number, one in enumerate(re.split("[,;]", given), 1) if one.strip()]
    lines = text.read(Path(given), f"--hosts {given}", LARGEST_LIST_BYTES).replace('"', "").split("\n")
    filled = [(number, line) for number, each in enumerate(lines, 1) if (line := each.partition("#")[0]).strip(_BLANK)]
    if len(filled) < 2:
        return [(number, one) for number, line in filled for one in re.split("[,;]", line) if one.strip()]
    number = filled[0][0]
    title = filled[0][1].strip(_BLANK)
    if title.lower() in _TITLES:
        raise UsageError(
            f"--hosts {given}, line {number}: {title!r} looks like the title of a column; remove the line, or write "
            f"ssh://{title} for a host with this name"
        )
    return filled
