"""Maps the keys of older run folders to the current ones, in every statistics record that is read.

A key that is renamed gets a row here, so that every run folder stays readable.
"""

from typing import Any

# Keys of stats.jsonl, old to new.
STATS = {"strikes": "offences", "muted": "banned"}
# Reasons in the counts of `dropped`, old to new.
REASONS = {"muted": "banned", "seal": "mac"}


def with_current_keys(line: dict[str, Any]) -> dict[str, Any]:
    """A copy of a line of stats.jsonl with the current keys; a new key that is already in the line is kept."""
    renamed = dict(line)
    for old, new in STATS.items():
        if old in renamed:
            renamed.setdefault(new, renamed.pop(old))
    if isinstance(renamed.get("dropped"), dict):
        renamed["dropped"] = {REASONS.get(reason, reason): count for reason, count in renamed["dropped"].items()}
    return renamed
