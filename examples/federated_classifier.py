"""Federated averaging of a classifier whose data stays with its owners: `python examples/federated_classifier.py`."""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import degan


def network():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))


digits = load_digits()
images, labels = torch.tensor(digits.images[:, None] / 8 - 1).float(), torch.tensor(digits.target)
data = TensorDataset(images[:1500], labels[:1500]), TensorDataset(images[1500:], labels[1500:])  # training, test

if __name__ == "__main__":
    settings = {
        "name": "federated-digits",
        "peers": 4,
        "data": {"batch_size": 32, "split": {"kind": "dirichlet", "alpha": 0.5}},
        "mode": {"name": "federated", "local_steps": 20},
        "run": {"steps": 100, "evaluate_every": 25},
    }
    run = degan.train(settings, classifier=network, data=data)
    right = run.network()(images[1500:]).argmax(dim=1) == labels[1500:]
    print(f"{right.float().mean():.1%} of the test images are classified correctly; see {run.folder}/report.html")
