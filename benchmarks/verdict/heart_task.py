"""The heart disease task of `personal.py`: FLamby's logistic regression, and the data of its four hospitals.

`DIR/heart/SITE/{train,test}.csv` hold the rows and the split of Fed-Heart-Disease (Ogier du Terrail et al., "FLamby",
NeurIPS 2022; data of Janosi et al., "Heart Disease", UCI Machine Learning Repository, 1988, CC BY 4.0): a header, then
13 features and the diagnosis.
"""

from pathlib import Path

import numpy as np
import torch
from torch import nn

SITES = "cleveland", "hungarian", "switzerland", "va"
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
