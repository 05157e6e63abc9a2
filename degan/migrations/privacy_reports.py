"""What the report of a run with noise takes from folders that lack today's records."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from degan.settings.schema.data import NONE, Data
from degan.storage.runs.provenance import Unit
from degan.storage.runs.records import as_count

# In privacy.json of degan 0.7.0 or earlier, which did not count the repeated steps of gossip.
_RESUMES = "resumes"


def uncounted_resumes(record: Mapping[str, Any]) -> list[int]:
    """The steps from which a run was resumed without a count of the steps that it sent again."""
    steps = record.get(_RESUMES)
    if not isinstance(steps, list):
        return []
    return [step for step in map(as_count, steps) if step is not None]


def keeping_resumes(record: dict[str, Any], stored: Mapping[str, Any]) -> dict[str, Any]:
    """A new content of privacy.json, with the `uncounted_resumes` of the stored one."""
    if steps := uncounted_resumes(stored):
        return record | {_RESUMES: steps}
    return record


def unrecorded_unit(home: Path, data: Data) -> Unit | None:
    """The unit of a worker with an epsilon and no `PrivacyRecord`. Up to degan 0.3.0, `data.group_by` decided it."""
    if data.group_by == NONE and any(home.glob("checkpoints/[0-9]*")):
        return "image"
    return None
