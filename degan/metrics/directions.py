"""Whether a custom metric is better when lower or when higher: as the user states it, or by its exact name.

No direction is guessed. A stored run keeps the directions that it has recorded.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from degan.data.history import run_of
from degan.errors import UsageError
from degan.settings.schema.data import RunData
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.folder import METRICS
from degan.storage.runs.lines import read_lines
from degan.storage.runs.metrics import Better

_LOWER_IS_BETTER = re.compile(
    r"loss(es)?|err(ors?)?|n?r?ms?l?e|s?mape|m(ed)?ae|l1|l2|nll|bce|ce|kld?|entropy|perplexity|ppl|bp[bcd]|dist(ance)?"
    r"|hausdorff|hd(95)?|as?sd|fid|kid|lpips|[wce]er|ece|brier|f[pn]r|cost|regret|deviance|residuals?"
    r"|hamming|deviation|mad|(log|brierscore)loss|crossentropy"
    r"|(mean|median)absolute(percentage)?error|(root)?meansquared(log)?error"
)
_HIGHER_IS_BETTER = re.compile(
    r"acc(uracy)?|dice|dsc|m?iou|jaccard|f1|au(ro|pr)?c|m?ap|precision|recall|sensitivity|specificity|r2|psnr|ssim"
    r"|bleu|rouge\w*|mcc|kappa|corr(elation)?|pearson|spearman|concordance|top\d+|ndcg|mrr|likelihood|elbo|reward"
    r"|rocauc|cindex|balancedaccuracy|averageprecision|matthewscorrcoef|cohenkappa"
)
# `val_loss` and `f1_score` are exact names too.
_AFFIXES = re.compile(r"^(val|valid|test)[\W_]|[\W_]score$")


class UnknownDirectionError(UsageError):
    """The main metric has no direction."""


def declared_directions(given: Any, keys: list[str]) -> Mapping[str, Better]:
    """Return the directions in the function's attribute `better`. Raises UsageError if it is malformed."""
    better = getattr(given, "better", {})
    if not isinstance(better, Mapping) or any(direction not in ("lower", "higher") for direction in better.values()):
        raise UsageError(f'your metrics.better is {better!r}; write {{"{keys[0]}": "lower"}} or "higher"')
    if unknown := [key for key in better if key not in keys]:
        raise UsageError(f"your metrics.better names {unknown[0]!r}, but the metrics are {keys}; use one of these")
    return better


def known_direction(key: str) -> Better | None:
    """Return the direction of a well-known metric name, such as `dice`; None for any other name."""
    name = re.sub(r"[\W_]", "", _AFFIXES.sub("", key.casefold()))
    return "lower" if _LOWER_IS_BETTER.fullmatch(name) else "higher" if _HIGHER_IS_BETTER.fullmatch(name) else None


def stored_directions(settings: Experiment) -> dict[str, Better]:
    """The directions in the records of the run that these settings belong to, by the metric's name."""
    if not isinstance(settings.data, RunData) or not settings.data.history:
        return {}
    file = run_of(Path(settings.data.history)) / METRICS
    lines = read_lines(file) if file.is_file() else []
    return {str(line.get("metric")): line["better"] for line in lines if line.get("better") in ("lower", "higher")}
