"""Whether a custom metric is better when lower or when higher: as the user states it, or by its exact name."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from degan import user_code
from degan.errors import UsageError
from degan.storage.runs.metrics import Better

_LOWER_IS_BETTER = re.compile(
    r"loss(es)?|err(ors?)?|n?r?ms?l?e|s?mape|m(ed)?ae|l1|l2|nll|bce|ce|kld?|entropy|perplexity|ppl|bp[bcd]|dist(ance)?"
    r"|hausdorff|hd(95)?|as?sd|fid|kid|lpips|[wce]er|ece|brier|f[pn]r|cost|regret|deviance|residuals?"
    r"|hamming|deviation|mad"
)
_HIGHER_IS_BETTER = re.compile(
    r"acc(uracy)?|dice|dsc|m?iou|jaccard|f1|au(ro|pr)?c|m?ap|precision|recall|sensitivity|specificity|r2|psnr|ssim"
    r"|bleu|rouge\w*|mcc|kappa|corr(elation)?|pearson|spearman|concordance|top\d+|ndcg|mrr|likelihood|elbo|reward"
    r"|rocauc|cindex|balancedaccuracy|averageprecision"
)
# `val_loss` and `f1_score` are exact names too.
_AFFIXES = re.compile(r"^(val|valid|test)[\W_]|[\W_]score$")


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


def infer_direction(key: str, owner: str) -> Better:
    """Return the direction of a well-known name; otherwise guess it, and warn.

    Args:
        owner: the object whose attribute `better` would state it.
    """
    if better := known_direction(key):
        return better

    better = _guess_from_words(key)
    user_code.warn(
        f"your metric {key} is assumed to be better when {better}; state it with {owner}.better = "
        f'{{"{key}": "{better}"}}, or "{"higher" if better == "lower" else "lower"}"'
    )
    return better


def _guess_from_words(key: str) -> Better:
    """Guess the direction from the name's words, as existing runs did. Text after `at` is an operating point."""
    key = re.split(r"@|[\W_]at[\W_]", key, flags=re.IGNORECASE)[0]
    # `valMSE`, `val_mse` and `val/mse` have the same words.
    words = re.findall(r"[a-z0-9]+", f"{key} {re.sub(r'(?<=[a-z])(?=[A-Z])', ' ', key)}".casefold())
    is_negated = not {"neg", "negative"}.isdisjoint(words) and not {"likelihood", "elbo"}.isdisjoint(words)
    return "lower" if is_negated or any(map(_LOWER_IS_BETTER.fullmatch, words)) else "higher"
