"""`optimiser.accumulate` against a plain loop, where it divides neither an epoch nor the batches that are skipped."""

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import degan
from degan.storage.runs.lines import read_lines
from tests.support.clinics import CLINICS
from tests.wiring import plain

ACCUMULATE, STEPS, BATCH = 3, 5, 3
# The rate decays after each epoch, which has eight batches, and so two whole steps.
LR, DECAY, EPOCH_STEPS = 0.1, 0.5, 2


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

        def configure_optimizers(self):
            optimiser = torch.optim.SGD(self.parameters(), lr=LR)
            return [optimiser], [torch.optim.lr_scheduler.ExponentialLR(optimiser, DECAY)]

    train, _, test = CLINICS[1]
    data = tuple(TensorDataset(part.samples, torch.from_numpy(part.labels)) for part in (train, test))
    settings = {
        "peers": 1,
        "data": {"batch_size": BATCH},
        "optimiser": {"accumulate": ACCUMULATE},
        "mode": {"name": "local"},
        "run": {"steps": STEPS, "evaluate_every": 0, "log_every": 1},
    }
    run = degan.train(settings, model=Module, data=data, out=tmp_path, processes=False)

    model, trained = plain.network(), batches[-ACCUMULATE * STEPS :]
    sizes, optimiser = set(), torch.optim.SGD(model.parameters(), lr=LR)
    logged = {line["step"]: line for line in read_lines(run.folder / "w0/stats.jsonl")}
    for step in range(STEPS):
        start, optimiser.param_groups[0]["lr"] = step * ACCUMULATE, LR * DECAY ** (step // EPOCH_STEPS)
        kept = [batch for batch in trained[start : start + ACCUMULATE] if batch[1][0] != skipped]
        sizes.add(len(kept))
        if kept:
            optimiser.zero_grad()
            loss = torch.stack([F.cross_entropy(model(samples), labels) for samples, labels in kept]).mean()
            assert logged[step + 1]["train_loss"] == pytest.approx(loss.item(), abs=1e-3)
            loss.backward()
            optimiser.step()
    plain.assert_close(plain.weights_of(run.network()), plain.weights_of(model))
    assert sizes == {ACCUMULATE} if skipped is None else sizes - {0, ACCUMULATE}
