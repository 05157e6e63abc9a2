"""The user's code of `benchmarks/heart.py`: FLamby's logistic regression, its data and its metrics."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import torch
from sklearn.metrics import accuracy_score, f1_score, roc_auc_score
from torch import nn

FEATURES = 13

loss = nn.BCEWithLogitsLoss()


def model() -> nn.Module:
    return nn.Linear(FEATURES, 1)


def dataset(root: str, part: str) -> tuple[torch.Tensor, torch.Tensor] | None:
    """A site's folder, or the folder of all sites. Each site standardises by its own training rows."""
    if part not in ("train", "test"):
        return None
    tables = []
    for file in sorted(Path(root).rglob(f"{part}.csv")):
        table, train = (np.loadtxt(one, delimiter=",", skiprows=1) for one in (file, file.with_name("train.csv")))
        features = train[:, :FEATURES]
        table[:, :FEATURES] = (table[:, :FEATURES] - features.mean(axis=0)) / (features.std(axis=0, ddof=1) + 1e-9)
        tables.append(table)
    rows = torch.from_numpy(np.concatenate(tables)).float()
    return rows[:, :FEATURES], rows[:, FEATURES:]


def metrics(outputs: torch.Tensor, targets: torch.Tensor) -> dict[str, float]:
    has_both_classes = 0 < targets.mean() < 1
    return {
        "accuracy": accuracy_score(targets, outputs > 0),
        "auroc": roc_auc_score(targets, outputs) if has_both_classes else math.nan,
        "f1": f1_score(targets, outputs > 0, zero_division=0),
    }
