"""Turns an Ansible inventory in the INI format into entries of `--hosts`: one worker for each host."""

import re
import shlex
from collections import defaultdict
from graphlib import CycleError, TopologicalSorter

from degan.errors import UsageError

ALL, UNGROUPED = "all", "ungrouped"
# Unlike `[2001:db8::1]`, which is a host.
SECTION = re.compile(r"^[^\S\n]*\[([\w.-]+)(?::(vars|children))?\]\s*(?:[#;].*)?$", re.MULTILINE)
RANGE = re.compile(r"\[(?:(\d{1,5}):(\d{1,5})|([a-z]):([a-z]))(?::([1-9]\d*))?\]")
# These decide how Ansible logs in, so without them a login could fail, or reach another machine.
UNSUPPORTED = re.compile(r"ansible_(private_key_file|pass|password|common_args|extra_args|args)")
OPTIONS = ("address", "python", "redis", "slots")


def is_inventory(text: str) -> bool:
    return bool(SECTION.search(text) or re.search(rf"^[^#\n]*(\sansible_\w+=|\w-?{RANGE.pattern})", text, re.MULTILINE))


def entries(text: str, group: str, where: str) -> list[tuple[int, str]]:
    """The line number and the entry of each host of a group. Raises UsageError."""
    lines: dict[str, int] = {}
    # By a host's name, or by a group's in brackets.
    variables: dict[str, dict[str, str]] = defaultdict(dict)
    parents: dict[str, list[str]] = defaultdict(list)
    section, kind, groups = UNGROUPED, None, {ALL}
    for number, line in enumerate(map(str.strip, text.split("\n")), 1):
        if header := SECTION.fullmatch(line):
            section, kind = header.groups()
            groups.add(section)
        elif line[:1] in "#;":
            continue
        elif kind == "vars":
            variables[f"[{section}]"] |= _variables([line])
        elif kind == "children":
            parents[f"[{line.split()[0]}]"].append(f"[{section}]")
        else:
            pattern, *words = _split(line, f"{where}, line {number}")
            groups.add(section)
            if not (hosts := _expand(pattern)):
                raise UsageError(f"{where}, line {number}: {pattern} names no host; write a range's lower end first")
            for host in hosts:
                lines.setdefault(host, number)
                variables[host] |= _variables(words)
                parents[host].append(f"[{section}]")
    if group not in groups:
        raise UsageError(f"{where}: there is no group {group}; choose one of {', '.join(sorted(groups))}")

    order = _by_precedence(parents, variables, where)
    found = []
    for host, number in lines.items():
        chain = [host]
        for name in chain:
            chain += [one for one in parents[name] if one not in chain]
        chain.append(f"[{ALL}]")
        if f"[{group}]" in chain:
            values = {key: value for name in sorted(chain, key=order.index) for key, value in variables[name].items()}
            found.append((number, _entry(host, values, f"{where}, line {number}")))
    return found


def _by_precedence(parents: dict[str, list[str]], variables: dict[str, dict[str, str]], where: str) -> list[str]:
    """Groups and hosts by depth, priority and name. As in Ansible, the last definition of a variable counts."""
    depths = {f"[{ALL}]": 0}
    try:
        for name in TopologicalSorter(parents).static_order():
            depths.setdefault(name, 1 + max((depths[one] for one in parents[name]), default=0))
    except CycleError as error:
        raise UsageError(f"{where}: {error.args[1][0]} is among its own children; remove it there") from None
    try:
        priorities = {name: int(variables[name].get("ansible_group_priority", 1)) for name in depths}
    except ValueError:
        raise UsageError(f"{where}: expected an integer for ansible_group_priority") from None
    return sorted(depths, key=lambda name: (depths[name], priorities[name], name.strip("[]")))


def _split(line: str, where: str) -> list[str]:
    try:
        words = shlex.split(line, comments=True)
    except ValueError as error:
        raise UsageError(f"{where}: {str(error).lower()}; correct its quotes") from None
    if not all("=" in word for word in words[1:]):
        raise UsageError(f"{where}: expected one host, and then only NAME=VALUE")
    return words


def _variables(words: list[str]) -> dict[str, str]:
    pairs = (word.partition("=") for word in words)
    return {name.strip().replace("ansible_ssh_", "ansible_"): value.strip(" \t'\"") for name, _, value in pairs}


def _expand(pattern: str) -> list[str]:
    """The names that `node[01:03]` or `db-[a:f]` stands for."""
    if not (match := RANGE.search(pattern)):
        return [pattern]
    first, last, first_letter, last_letter, stride = match.groups()
    if first:
        names = [str(one).zfill(len(first)) for one in range(int(first), int(last) + 1)]
    else:
        names = list(map(chr, range(ord(first_letter), ord(last_letter) + 1)))
    before, rests = pattern[: match.start()], _expand(pattern[match.end() :])
    return [before + name + rest for name in names[:: int(stride or 1)] for rest in rests]


def _entry(host: str, values: dict[str, str], where: str) -> str:
    """Other variables are for the user's playbooks."""
    for name in filter(UNSUPPORTED.fullmatch, values):
        raise UsageError(f"{where}: degan does not use {name}; move that into ~/.ssh/config, or pass it with --ssh")
    host, _, port = host.partition(":") if host.count(":") == 1 else (host, "", "")
    host, port = values.get("ansible_host", host), values.get("ansible_port", port)
    user = f"{values['ansible_user']}@" if "ansible_user" in values else ""
    target = f"ssh://{user}{f'[{host}]' if ':' in host else host}:{port}" if port else user + host
    if not (python := values.get("ansible_python_interpreter", "auto")).startswith("auto"):
        values = {"python": python} | values
    return " ".join([target, *(f"{name}={values[name]}" for name in OPTIONS if name in values)])
