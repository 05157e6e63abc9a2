"""What may leave a site of a run with an epsilon or a secure sum: the joint model, and the run's progress.

Both hide the site's counts, losses, metrics and own updates, also from the launcher. So every file and field that is
not listed here stays. `degan.outgoing.site_files` applies these lists after its own.
"""

from collections.abc import Collection, Mapping
from typing import Any

from degan.outgoing.fields import PROGRESS_FIELDS
from degan.settings.extending import PLAN_KEYS
from degan.storage.runs.provenance import MODEL_ONLY_KEY

RUN_FILES = "experiment.yaml environment.json fakes*.png"
WORKER_FILES = """
    log.txt events.jsonl stats.jsonl sent.jsonl environment.json data.json samples.json keep_local.json
    attendance.json awaited.json contributors.json directory.json undrawn.json epsilon.json fakes*.png
    checkpoints/*/* frozen-*.safetensors init_from.safetensors sums.safetensors code/*
"""
ALLOWED = (*RUN_FILES.split(), *(f"w[0-9]*/{pattern}" for pattern in WORKER_FILES.split()))
PRIVACY_RECORD = "epsilon.json"

STATS_FIELDS = (*PROGRESS_FIELDS, "time_s", "planned_steps", "round", "leader", "cohort", "answered", "void_rounds")
SUMMARY_FIELDS = ("data", "root", "classes", "channels", "aspect", "scales", "values")
# These describe the site's pixel values, which a model without an epsilon needs for its inputs.
RANGE_FIELDS = ("scales", "formats", "values")
CHECKPOINT_FIELDS = (
    *("sample_shape", "classes", "class_names", "frozen_digest", "code"),
    *("mode", "history", "incarnations", "trained_s", "planned_steps", *PLAN_KEYS),
    *("is_taken", "is_interim", "is_ruined", "is_forked", "is_flushed"),
)


def select(record: Mapping[str, Any], fields: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in record.items() if name in fields}


def is_progress(event: Mapping[str, Any]) -> bool:
    """Whether a record of `events.jsonl` may leave. A warning may describe the data even without its numbers."""
    return event.get("event") != "warning" and "notice" not in event


def checkpoint_values(values: Mapping[str, Any]) -> dict[str, Any]:
    """The values of a checkpoint that has only its model."""
    shared = select(values, CHECKPOINT_FIELDS) | {MODEL_ONLY_KEY: True}
    if budget := values.get("budget"):
        _, seconds, *_ = budget["spent"]
        shared["budget"] = select(budget, ("step", "length")) | {"spent": [0, seconds]}
    return shared


def without_unit_counts(record: Mapping[str, Any]) -> dict[str, Any]:
    """The content of `PRIVACY_RECORD` with only the kind of each unit."""
    units = [{"is_patient": one["is_patient"], "units": 0, "images": 0} for one in record.get("units", ())]
    return {**record, "units": units}
