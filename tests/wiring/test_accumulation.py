"""`optimiser.accumulate` against a plain loop, where it divides neither an epoch nor the batches that are skipped."""

from __future__ import annotations

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import degan
from tests.support.clinics import CLINICS
from tests.wiring import plain

ACCUMULATE, STEPS, BATCH, LR = 3, 5, 5, 0.1


@pytest.mark.parametrize("skipped", [None, 1], ids=["all batches", "skipped batches"])
def test_a_step_applies_the_mean_gradient_of_the_batches_that_have_a_loss(tmp_path, skipped):
    """The module skips each batch that begins with the class `skipped`."""
    batches = []

    class Module(nn.Module):
        def __init__(self):
            super().__init__()
            self.network = plain.network()

        def forward(self, samples):
            return self.network(samples)

        def training_step(self, batch):
            if self.training:
                batches.append(batch)
            is_skipped = self.training and batch[1][0] == skipped
            return None if is_skipped else F.cross_entropy(self(batch[0]), batch[1])

    train, _, test = CLINICS[1]
    data = tuple(TensorDataset(part.samples, torch.from_numpy(part.labels)) for part in (train, test))
    settings = {
        "peers": 1,
        "data": {"batch_size": BATCH},
        "optimiser": {"algorithm": "sgd", "lr": LR, "accumulate": ACCUMULATE},
        "mode": {"name": "local"},
        "run": {"steps": STEPS, "evaluate_every": 0},
    }
    run = degan.train(settings, model=Module, data=data, out=tmp_path, processes=False)

    model, trained = plain.network(), batches[-ACCUMULATE * STEPS :]
    sizes, optimiser = set(), torch.optim.SGD(model.parameters(), lr=LR)
    for start in range(0, len(trained), ACCUMULATE):
        kept = [batch for batch in trained[start : start + ACCUMULATE] if batch[1][0] != skipped]
        sizes.add(len(kept))
        if kept:
            optimiser.zero_grad()
            torch.stack([F.cross_entropy(model(samples), labels) for samples, labels in kept]).mean().backward()
            optimiser.step()
    plain.assert_close(plain.weights_of(run.network()), plain.weights_of(model))
    assert sizes == {ACCUMULATE} if skipped is None else sizes - {0, ACCUMULATE}
