"""Formats the doctor's findings for this host and each node, as a table or as JSON."""

import json
import platform
import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from peers.doctor.findings import FAIL, OK, WARN, Finding

WIDTH = 100
# The check whose fix is a line for the experiment file.
SETTINGS_CHECK = "recommended"


class Section(NamedTuple):
    """The findings of one node, or, without `workers`, of this host or the links."""

    node: str
    workers: tuple[int, ...]
    is_own: bool
    findings: list[Finding]


def as_json(sections: Sequence[Section]) -> str:
    """All findings as a list of {node, workers, check, state, seen, fix}."""
    rows = [
        {"node": section.node, "workers": list(section.workers), **finding._asdict()}
        for section in sections
        for finding in section.findings
    ]
    return json.dumps(rows, indent=1)


def as_text(sections: Sequence[Section]) -> str:
    """The table: a block for this host and for each node, a line for each check and one for its fix."""
    lines = []
    for section in sections:
        if section.workers:
            numbers = ", ".join(map(str, section.workers))
            here = ", this host's" if section.is_own else ""
            plural = "s" if len(section.workers) > 1 else ""
            lines.append(f"Redis at {section.node} (worker{plural} {numbers}{here})")
        else:
            lines.append(f"this host, {platform.node()}" if section.is_own else section.node)
        for check, state, seen, fix in section.findings:
            lines += _wrap(f"  {state:<4}  {check:<14}  ", seen)
            if fix:
                # Settings stay on one line, so that they can be pasted.
                lines += [fix] if check == SETTINGS_CHECK else _wrap(" " * 24 + "-> ", fix)
        lines.append("")
    findings = [finding for section in sections for finding in section.findings]
    if any("redis-cli" in finding.fix for finding in findings):
        lines += ["redis-cli: on the node itself, or with -h HOST -p PORT, and --askpass where it has a password", ""]
    states = [finding.state for finding in findings]
    counts = f"{states.count(FAIL)} failed, {states.count(WARN)} warnings, {states.count(OK)} ok"
    return "\n".join([*lines, counts])


def _wrap(prefix: str, text: str) -> list[str]:
    return textwrap.wrap(
        text, WIDTH, initial_indent=prefix, subsequent_indent=" " * len(prefix), break_on_hyphens=False
    ) or [prefix]
