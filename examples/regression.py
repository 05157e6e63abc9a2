"""Four workers learn to predict one column of a CSV table from others: `python regression.py`."""

from pathlib import Path

import numpy as np
from torch import nn

import degan

TABLE, TARGET = Path("diabetes.csv"), "progression"
FEATURES = ["age", "sex", "bmi", "bp", "s3", "s5"]


def dataset(root=TABLE):  # `degan predict` gives a table of new cases here, which needs no targets.
    values = degan.read_table(root, [*FEATURES, TARGET], defaults={} if root == TABLE else {TARGET: np.nan})
    return values[:, :-1], values[:, -1:]


def model():  # Standardise has the mean and deviation of all sites; each site's own would hide how they differ.
    return nn.Sequential(degan.Standardise(len(FEATURES)), nn.Linear(len(FEATURES), 64), nn.ReLU(), nn.Linear(64, 1))


def metrics(outputs, targets):
    return {"mae": (outputs - targets).abs().mean()}


loss = nn.MSELoss()
mode = {"name": "federated", "fraction": 1, "local_steps": 20}
settings = {"name": "regression", "peers": 4, "mode": mode, "optimiser": {"lr": 0.01}, "run": {"steps": 30}}

if __name__ == "__main__":
    if TABLE.name == "diabetes.csv" and not TABLE.exists():
        from sklearn.datasets import load_diabetes

        table = np.column_stack(load_diabetes(return_X_y=True, scaled=False))
        np.savetxt(TABLE, table, "%g", ",", header=f"age,sex,bmi,bp,s1,s2,s3,s4,s5,s6,{TARGET}", comments="")
    degan.train(settings, model=model, loss=loss, metrics=metrics, data=dataset)
