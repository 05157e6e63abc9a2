"""The record of a run with gossip noise after its resumes."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from degan.storage.runs.noised_steps import repeated_steps
from degan.storage.runs.records import as_count


def is_outdated(record: Mapping[str, Any], run: Path) -> bool:
    """Whether a worker of the run folder has repeated more steps than the record counts. Raises UsageError."""
    return repeated_steps(run) > (as_count(record.get("repeated")) or 0)
