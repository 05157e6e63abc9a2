"""The fields that a worker may send in its structured messages; `degan.runtime.gate` blocks all others.

| message | a field that is not listed here |
| --- | --- |
| `metrics`, and the metrics in a `report` | stays in the run folder, which has more than the peers need |
| `hello`, `lease`, `report`, the metadata of a `bundle` | is a bug: the message is refused |

A `notice` quotes only the `hello` and the `lease` of two workers.

To send a new field, add it here, and name it in the description of its kind in `degan.storage.runs.outgoing`.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from degan.settings.schema.experiment import Experiment
from degan.storage.runs.outgoing import has_noise

# --- metrics --------------------------------------------------------------------------------------------

# Scalars in a statistics record are sent under any name, because the user names the losses. Of the other values, only
# these are sent; they describe the exchange.
OF_EXCHANGE = ("dropped", "offences", "banned", "behind", "neighbours", "swapped_from", "g_parent", "mixture")
# The fields of a statistics record that do not depend on the data.
PROGRESS = ("step", "sent_bytes", "received_bytes", "live_peers", "retries")
OF_METRIC = (
    *("step", "worker", "images", "metric", "value", "seconds", "better", "ranks", "is_validation"),
    *("cases", "patients", "left_out", "mean_of_batches", "best_step", "of_all_folds"),
)
# Also sent if the kind `by_class` is allowed.
OF_METRIC_BY_CLASS = ("classes", "counts")
# The message kind of each `site_details` record in a status (`Journal.newest`) or a report; then their fields.
OF_DETAILS = {"history": "curves", "by_class": "class_metrics"}
OF_HISTORY = ("step", "took_part", "curves", "is_thinned", "versions")
OF_VERSIONS = ("degan", "torch", "python")
OF_BY_CLASS = ("step", "metric", "classes")
OF_CLASS = ("name", "samples", "value", "alone")


def news_of(news: bytes, kinds: Collection[str]) -> bytes:
    """Filter a worker's status (`Journal.newest`) down to the fields that these message kinds allow."""
    newest = json.loads(news)
    stats = newest.get("stats", {})
    if "metrics" not in kinds:
        return json.dumps({"stats": _only(stats, PROGRESS), "metrics": {}}).encode()

    stats = {name: value for name, value in stats.items() if _is_number(value) or name in OF_EXCHANGE}
    details = {name: newest[name] for name, kind in OF_DETAILS.items() if kind in kinds and newest.get(name)}
    return json.dumps({"stats": stats, "metrics": metrics_of(newest.get("metrics", {}), kinds), **details}).encode()


def metrics_of(lines: Mapping[str, Mapping[str, Any]], kinds: Collection[str]) -> dict[str, dict[str, Any]]:
    """Like `news_of`, for metrics.jsonl records by name. Every non-scalar value counts as a per-class metric."""
    if "by_class" in kinds:
        return {name: _only(line, OF_METRIC + OF_METRIC_BY_CLASS) for name, line in lines.items()}
    return {name: _only(line, OF_METRIC) for name, line in lines.items() if _is_number(line.get("value"))}


def parts_of_news(news: bytes) -> Iterator[tuple[str, Any]]:
    """Like `parts_of_report`, for the result of `news_of`."""
    fields = json.loads(news)
    yield from (("by_class", line) for line in fields["metrics"].values() if not _is_number(line.get("value")))
    yield from _unlisted_details(fields)
    yield from ((kind, fields.get(name)) for name, kind in OF_DETAILS.items())


def _unlisted_details(fields: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    history = fields.get("history") or {}
    yield from _unlisted(history, OF_HISTORY, "history")
    yield from _unlisted(history.get("versions"), OF_VERSIONS, "history")
    by_class = fields.get("by_class") or {}
    yield from _unlisted(by_class, OF_BY_CLASS, "report by class")
    yield from (("more values of a class", row[len(OF_CLASS) :]) for row in by_class.get("classes", []))


def _is_number(value: object) -> bool:
    """None stands for a number that is not finite."""
    return value is None or isinstance(value, int | float)


def _only(fields: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if name in names}


# --- lease and report -----------------------------------------------------------------------------------

OF_LEASE = (
    *("worker", "incarnation", "host", "pid", "birth"),
    *("phase", "step", "since", "beat", "seen", "term", "heard", "common", "helper"),
)
# Maps each field to its message kind.
OF_REPORT = {
    "step": "report",
    "took_part": "report",
    "metrics": "report",
    "provenance": "report",
    "has_failed": "report",
    "samples": "samples",
    "verdict": "verdict",
    **OF_DETAILS,
    "tests": "tests",
}
OF_PROVENANCE = ("experiment", "terms", "seat", "classes", "models", "is_taken")
OF_VERDICT = ("step", "why_not", "overall", "own", "batches", "best_batches", "seeds", "unseen", "personal")
OF_PERSONAL = ("chosen", "why_not", "gain", "joint")
OF_COMPARISON = ("samples", "alone", "together", "low", "high", "metric", "better", "patients", "left_out", "doubt")
OF_TEST = ("model", "owner", "weights", "step", "cases", "patients", "seen", "metrics")
OF_ESTIMATE = ("value", "low", "high", "better")


def parts_of_report(report: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield (message kind, value) for each field of a report. An unlisted field gets a kind that no run may send."""
    for name, value in report.items():
        yield OF_REPORT.get(name, f"{name} in a report"), value

    yield from _unlisted_details(report)
    verdict = report.get("verdict") or {}
    yield from _unlisted(report.get("provenance"), OF_PROVENANCE, "provenance")
    yield from _unlisted(verdict, OF_VERDICT, "verdict")
    personal = verdict.get("personal") or {}
    yield from _unlisted(personal, OF_PERSONAL, "verdict")
    for comparison in (*(verdict.get(name) for name in ("overall", "own", "unseen")), personal.get("gain")):
        yield from _unlisted(comparison, OF_COMPARISON, "verdict")
    for test in report.get("tests") or ():
        yield from _unlisted(test, OF_TEST, "test")
        for estimate in test.get("metrics", {}).values():
            yield from _unlisted(estimate, OF_ESTIMATE, "test")


def _unlisted(fields: Mapping[str, Any] | None, listed: Collection[str], message: str) -> Iterator[tuple[str, Any]]:
    return ((f"{name} in a {message}", value) for name, value in (fields or {}).items() if name not in listed)


# --- bundle ---------------------------------------------------------------------------------------------

# The data format that the bundle's networks were built for.
OF_FORM = ("sample_shape", "classes")


def without_summary(facts: Mapping[str, Any], has_samples: bool = True) -> dict[str, Any]:
    """Reduce a bundle's metadata to at most the total sample count, which is stored under the first class."""
    counts = facts["counts"]
    channels = len(facts["mean"])
    total = [sum(counts) if has_samples else 1.0] + [0.0] * (len(counts) - 1)
    return {"counts": total, "accuracy": None, "mean": [0.0] * channels, "std": [1.0] * channels}


def parts_of_bundle(facts: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Like `parts_of_report`, for a bundle's metadata. A count of 1 says only that a worker has the class."""
    counts = facts["counts"]
    summary = {name: facts[name] for name in ("counts", "accuracy", "mean", "std")}
    if summary != without_summary(facts):
        yield "summary", summary
    if max(counts) > 1:
        yield "samples", sum(counts)
        yield "histogram", counts if any(counts[1:]) else None
    yield from _unlisted(facts, (*summary, *OF_FORM), "bundle")


# --- hello ----------------------------------------------------------------------------------------------

OF_HELLO = ("agreed", "checkpoints", "peer_info")
OF_PEER_INFO = ("samples", "histogram", "card")
# The values that workers compare, besides settings and value ranges, each with its message kind. The data format is
# the same at all workers of a run, so it reveals nothing about another worker.
FACTS = {
    r"protocol": "hello",
    r"code \(sha256\)": "hello",
    r"mode \(vectors\)|mode\.\w+ \(edges\)": "hello",
    r"model \((number of values|sample shape|init_from|sum of the first weights|values of .+)\)": "hello",
    r"model \((sha256 of the features|digest of the (frozen parameters|layers))\)": "hello",
    r"data \((classes|channels)\)": "hello",
    r"data \((samples|digest)\)": "digest",
}
RANGE = "data (range of "
# The ranges of `degan.data.pixels` that stand for a pixel format. Any other range is the images' minimum and maximum.
STANDARD_RANGES = ("none", "0 to 1", "-1 to 1", "0 to 255", "0 to 4095", "0 to 65535", "-1024 to 3071")
# Replaces such an inferred range. A checksum is added unless the run has noise.
INFERRED, DECLARE = "the range of its own images", "(declare data.window)"


def parts_of_hello(hello: Mapping[str, Any], settings: Collection[str]) -> Iterator[tuple[str, Any]]:
    """Like `parts_of_report`, for a hello; `settings` names the settings that workers compare."""
    yield from _unlisted(hello, OF_HELLO, "hello")
    for name, value in hello["peer_info"].items():
        yield name if name in OF_PEER_INFO else f"{name} in a hello", value
    for name, value in hello["agreed"].items():
        yield "hello" if name in settings else _kind_of_fact(name, value), {name: value}


def _kind_of_fact(name: str, fact: object) -> str:
    if name.startswith(RANGE):
        if _is_standard(fact) or fact == f"{INFERRED} {DECLARE}":
            return "hello"
        if str(fact).startswith(INFERRED):
            return "range"
    return next((kind for pattern, kind in FACTS.items() if re.fullmatch(pattern, name)), f"{name} in a hello")


def _is_standard(fact: object) -> bool:
    # Ignore the hint in parentheses that may follow the range.
    return str(fact).partition(" (")[0] in STANDARD_RANGES


def allowed_facts(settings: Experiment, facts: Mapping[str, Any]) -> dict[str, Any]:
    """Redact the metadata that workers compare. The fingerprint in each header is computed from the result."""
    is_noisy = has_noise(settings)
    allowed = {}
    for name, fact in facts.items():
        if name.startswith(RANGE) and not _is_standard(fact):
            checksum = "" if is_noisy else f", checksum {hashlib.sha256(str(fact).encode()).hexdigest()[:4]}"
            allowed[name] = f"{INFERRED}{checksum} {DECLARE}"
        elif not (is_noisy and _kind_of_fact(name, fact) == "digest"):
            allowed[name] = fact
    return allowed


def has_unchecked_range(agreed: Mapping[str, Any]) -> bool:
    """Whether this worker scales its images by a range that it cannot compare with those of its peers."""
    return f"{INFERRED} {DECLARE}" in agreed.values()
