"""A finding: one line of the doctor's report."""

from typing import NamedTuple

OK, WARN, FAIL = "ok", "warn", "fail"


class Finding(NamedTuple):
    """The result of a check, with its fix.

    Attributes:
        state: `ok`, `warn` (training works, but needs attention) or `fail` (training will not work).
        seen: what was observed, as one printable line.
        fix: the command to run or the argument to change; empty if there is nothing to do.
    """

    check: str
    state: str
    seen: str
    fix: str = ""


def format_bytes(count: float) -> str:
    """Format a byte count in MiB or GiB."""
    return f"{count / 2**30:,.1f} GiB" if count >= 2**30 else f"{count / 2**20:,.1f} MiB"
