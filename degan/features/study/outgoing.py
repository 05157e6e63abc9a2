"""What a site of a study sends, down to the fields of its report, and what a site that only tests must not."""

from collections.abc import Mapping
from typing import Any

from degan.outgoing.fields import DETAIL_KINDS, unlisted, unlisted_details
from degan.outgoing.kinds import always, never
from degan.outgoing.policy import MessageKind, OutgoingPolicy, Parts, Terms, WithNoise
from degan.settings.schema.experiment import Experiment

# The only kinds that a worker may send if it does not train.
WITHOUT_TRAINING = frozenset({"tests", "metrics", "class_metrics", "report", "hello", "lease", "goodbye", "connection"})
# Maps each field of a report to its message kind.
REPORT_KINDS = {
    "step": "report",
    "took_part": "report",
    "unknown": "report",
    "metrics": "report",
    "provenance": "report",
    "has_failed": "report",
    "samples": "samples",
    "verdict": "verdict",
    **DETAIL_KINDS,
    "tests": "tests",
    # The tags qualify the metrics, and stay at the site whenever these do: with noise, or with a secure sum.
    "data": "metrics",
}
DATA_FIELDS = ("method", "classes", "parts", "is_partial", "has_changed")
PROVENANCE_FIELDS = (
    *("experiment", "terms", "rates", "seat", "classes"),
    *("models", "is_taken", "unit", "epsilon", "attendance"),
)
VERDICT_FIELDS: tuple[str, ...] = ("step", "why_not", "overall", "own", "batches", "best_batches", "seeds", "unseen")
# The second follows from the study's settings alone.
VERDICT_FIELDS += ("personal", "has_equal_shards")
PERSONAL_FIELDS = ("chosen", "why_not", "gain", "joint", "decision")
COMPARISON_FIELDS = ("samples", "alone", "together", "low", "high", "metric", "better", "patients", "left_out", "doubt")
TEST_FIELDS = ("model", "owner", "weights", "step", "cases", "patients", "seen", "metrics")
ESTIMATE_FIELDS = ("value", "low", "high", "better", "doubt")


def classify_report(report: Mapping[str, Any]) -> Parts:
    """Yield (message kind, value) for each field of a report. An unlisted field gets a kind that no run may send."""
    for name, value in report.items():
        yield REPORT_KINDS.get(name, f"{name} in a report"), value

    yield from unlisted_details(report)
    verdict = report.get("verdict") or {}
    yield from unlisted(report.get("provenance"), PROVENANCE_FIELDS, "provenance")
    yield from unlisted(report.get("data"), DATA_FIELDS, "data tag")
    yield from unlisted(verdict, VERDICT_FIELDS, "verdict")
    personal = verdict.get("personal") or {}
    yield from unlisted(personal, PERSONAL_FIELDS, "verdict")
    for comparison in (*(verdict.get(name) for name in ("overall", "own", "unseen")), personal.get("gain")):
        yield from unlisted(comparison, COMPARISON_FIELDS, "verdict")
    for test in report.get("tests") or ():
        yield from unlisted(test, TEST_FIELDS, "test")
        for estimate in test.get("metrics", {}).values():
            yield from unlisted(estimate, ESTIMATE_FIELDS, "test")


def _describe_report(settings: Experiment, terms: Terms) -> list[str]:
    if not settings.privacy.has_secure_sum:
        return []
    return [
        "when it finishes, stops or fails, for the organiser's table: in how many rounds it has trained, digests of "
        "its settings, class names and weights, and whether an error has ended it (not its text)"
    ]


# The kinds of `degan stats`.
STATISTICS = (
    MessageKind(
        ("stats",),
        "without its small classes: samples, patients, brightness, contrast and colour by class, image sizes, "
        "intensity histograms, and counts of what is left out",
        "`degan stats`, with the policy `stats: site`",
        never,
        WithNoise.BY_POLICY,
    ),
    MessageKind(
        ("masked_stats",),
        "its statistics, masked so that only their total can be read; and that total",
        "`degan stats`, with the policy `stats: sum`",
        never,
        WithNoise.BY_POLICY,
    ),
    MessageKind(
        ("stats_offer",),
        "its signed public keys and conditions for a sum, or why it sends no statistics, such as too few patients",
        "`degan stats`",
        never,
        WithNoise.BY_POLICY,
    ),
)


class StudyPolicy(OutgoingPolicy):
    kinds = (
        MessageKind(
            ("report",),
            "when it finishes, stops or fails, for the organiser's table: in how many rounds or steps it has trained, "
            "each metric that is one number at the last and the best of them, digests of its settings, class names "
            "and weights, tags that show only whether its data is the same as in its other experiments, and whether "
            "an error has ended it (not its text)",
            "a study",
            always,
            details=_describe_report,
            parts=classify_report,
        ),
        MessageKind(
            ("verdict",),
            "its verdict, or why it has none: its metric alone and together, the interval, and the numbers of test "
            "samples, patients and batches; the same for the classes that it trains on, as one group; with "
            "`run.personal` the same for the other classes and for its personal model, which candidate that is, and "
            "whether that choice is decided",
            "a study with `run.share_verdict`",
            lambda settings: settings.run.share_verdict,
        ),
        MessageKind(
            ("curves",),
            "each metric that is one number at each evaluation, the rounds in which it has trained, and its versions "
            "of degan, PyTorch and Python",
            "a study with `run.share_curves`",
            lambda settings: settings.run.share_curves,
        ),
        MessageKind(
            ("class_metrics",),
            "the name, number of test samples and accuracy of each class, with a verdict also alone; of a class with "
            "one to four test samples only the name",
            "a study with `run.share_classes`",
            lambda settings: settings.run.share_classes,
        ),
        MessageKind(
            ("tests",),
            "for each model that it has tested: the metrics with their intervals, the numbers of test samples and "
            "patients, and how many samples it left out because the model has seen them",
            "a study with `run.cross_test` or `run.evaluate_only`; a seat of `run.test_sites`",
            lambda settings: settings.run.cross_test or settings.only_tests,
        ),
        MessageKind(
            ("service",),
            "that its service is online, each experiment's state, why it declines or holds one, and which seats a "
            "difference of sums would expose; the sites' privacy charges, if the relay has lost them",
            "`degan serve`; in its log",
            never,
            WithNoise.PUBLIC,
        ),
        *STATISTICS,
    )

    def allows(self, settings: Experiment, kind: MessageKind) -> bool:
        return kind.name != "by_class"

    def adjust(self, settings: Experiment, terms: Terms) -> Terms:
        return terms._replace(retention_s=settings.bus.keep_result_h * 3600, has_provenance=True)


class EvaluationPolicy(OutgoingPolicy):
    def allows(self, settings: Experiment, kind: MessageKind) -> bool:
        # Outside of a study, the workers that test a given model never connect.
        return kind.name in WITHOUT_TRAINING and (settings.security.study is not None or not settings.run.evaluate_only)


def of_statistics(share: str) -> list[MessageKind]:
    """The kinds that a site with this policy may send for `degan stats`, and no others."""
    exact, masked, offer = STATISTICS
    return [exact if share == "site" else masked, offer]
