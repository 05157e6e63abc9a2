"""`degan.score`: a script's validation inside its loop, and its test after it."""

from collections.abc import Mapping
from typing import Any

from degan.features.script import rounds
from degan.features.script.score_statistics import compute_scores
from degan.storage.runs.metrics import Better


def score(
    outputs: Any,
    targets: Any = None,
    metrics: Any = None,
    *,
    patients: Any = None,
    better: Mapping[str, Better] | None = None,
) -> dict[str, float]:
    """Record how good the model is now: inside the loop as validation, after it as the test. Pass all cases at once.

        degan.score(logits, labels, metrics="auroc", patients=ids)
        degan.score({"dice": dice_of_each_scan}, patients=ids)

    The first metric ranks models, and decides the verdict. Nothing is recorded before the loop, on ranks other than 0,
    or in a plain `python train.py`.

    Args:
        outputs: the model's outputs, with a row for each case. Without `targets`: a dict with a value for each case by
            metric; NaN leaves the case out.
        targets: the true labels or values, with a row for each case.
        metrics: "accuracy", "auroc" or "loss" of logits; a function of outputs and targets; an object of torchmetrics;
            or a list or dict of these. A function returns a number, a value for each case, or a dict of such.
        patients: the name or number of each case's patient; by default each case is a separate patient.
        better: "higher" or "lower" by metric, for names that degan does not know.

    Returns:
        The value of each metric.

    Raises:
        UsageError: an argument cannot be used, or the same model is scored twice.
    """
    scores = compute_scores(outputs, targets, metrics, patients, better)
    loop = rounds.current()
    if loop is not None and not loop.evidence.is_late_validation(scores):
        loop.take(scores)
    elif loop is not None and loop.site is not None:
        loop.site.record(scores.metrics(is_test=False))
    return scores.values
