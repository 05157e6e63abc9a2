"""The fields that a worker may send in its structured messages; `degan.core.runtime.gate` blocks all others.

| message | a field that is not listed here |
| --- | --- |
| `metrics`, and the metrics in a `report` | stays in the run folder, which has more than the peers need |
| `hello`, `lease`, a kind with its own `parts`, the metadata of a `bundle` | is a bug: the message is refused |

A `notice` quotes only the `hello` and the `lease` of two workers.

To send a new field, add it here, and name it in the description of its kind (`degan.outgoing.policy`).
"""

import hashlib
import json
import re
from collections.abc import Collection, Mapping
from typing import Any

from degan.outgoing.policy import Parts
from degan.settings.schema.experiment import Experiment

# With `weighting: work`, the extra of an answer that has `Training.work`. A loss may be called `work`.
WORK = "(work)"
# The kind, and the prefix of the boards, by which the workers of a script compare what they train.
UPDATES = "updates"
# The extra of an answer, or the counter of a joiner's state, that has `Learner.untrained_averages`.
UNTRAINED = "(untrained)"
# --- metrics --------------------------------------------------------------------------------------------

# Scalars in a statistics record are sent under any name, because the user names the losses. Of the other values, only
# these are sent; they describe the exchange.
EXCHANGE_FIELDS = (
    *("dropped", "offences", "banned", "behind", "neighbours", "swapped_from", "g_parent", "mixture"),
    "spent_s",
)
# The fields of a statistics record that do not depend on the data.
PROGRESS_FIELDS = ("step", "sent_bytes", "received_bytes", "live_peers", "retries")
METRIC_FIELDS = (
    *("step", "worker", "images", "metric", "value", "seconds", "better", "ranks", "is_validation"),
    *("cases", "patients", "left_out", "mean_of_batches", "best_step", "of_all_folds"),
)
# Also sent if the kind `by_class` is allowed.
PER_CLASS_METRIC_FIELDS = ("classes", "counts")
# The message kind of each `site_details` record in a status (`Journal.newest`) or a report; then their fields.
DETAIL_KINDS = {"history": "curves", "by_class": "class_metrics"}
HISTORY_FIELDS = ("step", "took_part", "unknown", "curves", "is_thinned", "versions")
VERSION_FIELDS = ("degan", "torch", "python")
BY_CLASS_FIELDS = ("step", "metric", "classes")
CLASS_FIELDS = ("name", "samples", "value", "alone")


def filter_status(news: bytes, kinds: Collection[str]) -> bytes:
    """Filter a worker's status (`Journal.newest`) down to the fields that these message kinds allow."""
    newest = json.loads(news)
    stats = newest.get("stats", {})
    if "metrics" not in kinds:
        return json.dumps({"stats": _select(stats, PROGRESS_FIELDS), "metrics": {}}).encode()

    stats = {name: value for name, value in stats.items() if _is_number(value) or name in EXCHANGE_FIELDS}
    details = {name: newest[name] for name, kind in DETAIL_KINDS.items() if kind in kinds and newest.get(name)}
    return json.dumps({"stats": stats, "metrics": filter_metrics(newest.get("metrics", {}), kinds), **details}).encode()


def filter_metrics(lines: Mapping[str, Mapping[str, Any]], kinds: Collection[str]) -> dict[str, dict[str, Any]]:
    """Like `filter_status`, for metrics.jsonl records by name. Every non-scalar value counts as a per-class metric."""
    if "by_class" in kinds:
        return {name: _select(line, METRIC_FIELDS + PER_CLASS_METRIC_FIELDS) for name, line in lines.items()}
    return {name: _select(line, METRIC_FIELDS) for name, line in lines.items() if _is_number(line.get("value"))}


def classify_status(news: bytes) -> Parts:
    """Yield (message kind, value) for the parts of a result of `filter_status`."""
    fields = json.loads(news)
    yield from (("by_class", line) for line in fields["metrics"].values() if not _is_number(line.get("value")))
    yield from unlisted_details(fields)
    yield from ((kind, fields.get(name)) for name, kind in DETAIL_KINDS.items())


def unlisted_details(fields: Mapping[str, Any]) -> Parts:
    history = fields.get("history") or {}
    yield from unlisted(history, HISTORY_FIELDS, "history")
    yield from unlisted(history.get("versions"), VERSION_FIELDS, "history")
    by_class = fields.get("by_class") or {}
    yield from unlisted(by_class, BY_CLASS_FIELDS, "report by class")
    yield from (("more values of a class", row[len(CLASS_FIELDS) :]) for row in by_class.get("classes", []))


def _is_number(value: object) -> bool:
    """None stands for a number that is not finite."""
    return value is None or isinstance(value, int | float)


def _select(fields: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if name in names}


# --- lease ----------------------------------------------------------------------------------------------

LEASE_FIELDS = (
    *("worker", "incarnation", "host", "pid", "birth"),
    *("phase", "step", "since", "beat", "seen", "term", "heard", "common", "helper", "side"),
)


def unlisted(fields: Mapping[str, Any] | None, allowed: Collection[str], message: str) -> Parts:
    """Give each field that is not allowed a kind that no run may send."""
    return ((f"{name} in a {message}", value) for name, value in (fields or {}).items() if name not in allowed)


# --- bundle ---------------------------------------------------------------------------------------------

# The data format that the bundle's networks were built for.
DATA_FORMAT_FIELDS = ("sample_shape", "classes")


def without_summary(facts: Mapping[str, Any], has_samples: bool = True) -> dict[str, Any]:
    """Reduce a bundle's metadata to at most the total sample count, which is stored under the first class."""
    counts = facts["counts"]
    channels = len(facts["mean"])
    total = [sum(counts) if has_samples else 1.0] + [0.0] * (len(counts) - 1)
    return {"counts": total, "accuracy": None, "mean": [0.0] * channels, "std": [1.0] * channels}


def classify_bundle(facts: Mapping[str, Any]) -> Parts:
    """Like `classify_status`, for a bundle's metadata. A count of 1 says only that a worker has the class."""
    counts = facts["counts"]
    summary = {name: facts[name] for name in ("counts", "accuracy", "mean", "std")}
    if summary != without_summary(facts):
        yield "summary", summary
    if max(counts) > 1:
        yield "samples", sum(counts)
        yield "histogram", counts if any(counts[1:]) else None
    yield from unlisted(facts, (*summary, *DATA_FORMAT_FIELDS), "bundle")


# --- hello ----------------------------------------------------------------------------------------------

HELLO_FIELDS = (
    *("agreed", "also_agreed", "open", "has_taken_values", "precedence"),
    *("checkpoints", "is_interim", "takes_newest", "samples", "peer_info"),
)
# The message kind of each field. `noise` is a random name.
PEER_INFO_KINDS = {"samples": "samples", "histogram": "histogram", "card": "card", "noise": "card", "inferred": "hello"}
# The values that workers compare, besides settings and value ranges, each with its message kind. The data format is
# the same at all workers of a run, so it reveals nothing about another worker.
METADATA_KINDS = {
    r"protocol|degan \(release\)|weights \(encoding\)": "hello",
    r"code \(sha256\)": "hello",
    r"mode \(vectors\)|mode\.\w+ \(edges\)": "hello",
    r"model \((number of values|sample shape|init_from|sum of the first weights|carry|values of .+)\)": "hello",
    r"model \((sha256 of the features|digest of the (frozen parameters|layers))\)": "hello",
    r"data \((classes|classes of .+|channels)\)": "hello",
    r"data \((samples|digest)\)": "digest",
}
RANGE_PREFIX = "data (range of "
# The ranges of `degan.data.pixels` that stand for a pixel format. Any other range is the images' minimum and maximum.
STANDARD_RANGES = ("none", "0 to 1", "-1 to 1", "0 to 255", "0 to 4095", "0 to 65535", "-1024 to 3071")
# Replaces such an inferred range. A checksum is added unless the run has noise.
INFERRED, DECLARE = "the range of its own images", "(declare data.window)"


def classify_hello(hello: Mapping[str, Any], settings: Collection[str]) -> Parts:
    """Like `classify_status`, for a hello; `settings` names the settings that workers compare."""
    yield from unlisted(hello, HELLO_FIELDS, "hello")
    if "samples" in hello:
        yield "digest", hello["samples"]
    for name, value in hello["peer_info"].items():
        yield PEER_INFO_KINDS.get(name, f"{name} in a hello"), value
    for name, value in [*hello["agreed"].items(), *hello.get("also_agreed", {}).items()]:
        yield "hello" if name in settings else _kind_of_entry(name, value), {name: value}


def _kind_of_entry(name: str, value: object) -> str:
    if name.startswith(RANGE_PREFIX):
        if _is_standard_range(value) or value == f"{INFERRED} {DECLARE}":
            return "hello"
        if str(value).startswith(INFERRED):
            return "range"
    return next((kind for pattern, kind in METADATA_KINDS.items() if re.fullmatch(pattern, name)), f"{name} in a hello")


def _is_standard_range(value: object) -> bool:
    # Ignore the hint in parentheses that may follow the range.
    return str(value).partition(" (")[0] in STANDARD_RANGES


def redact_metadata(settings: Experiment, facts: Mapping[str, Any]) -> dict[str, Any]:
    """Redact the metadata that workers compare. The fingerprint in each header is computed from the result."""
    is_noisy = settings.has_noise
    allowed = {}
    for name, value in facts.items():
        if name.startswith(RANGE_PREFIX) and not _is_standard_range(value):
            checksum = "" if is_noisy else f", checksum {hashlib.sha256(str(value).encode()).hexdigest()[:4]}"
            allowed[name] = f"{INFERRED}{checksum} {DECLARE}"
        elif not (is_noisy and _kind_of_entry(name, value) == "digest"):
            allowed[name] = value
    return allowed


def has_unchecked_range(agreed: Mapping[str, Any]) -> bool:
    """Whether this worker scales its images by a range that it cannot compare with those of its peers."""
    return f"{INFERRED} {DECLARE}" in agreed.values()
