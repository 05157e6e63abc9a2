"""A small U-Net, trained by one worker and by a plain PyTorch loop, with the same weights, batches and AdamW."""

import copy
import tempfile

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset

import degan
from degan.data.base import PointSource
from degan.data.shard import Shard

SAMPLES, BATCH, SEED = 512, 16, 1


class UNet(nn.Module):
    def __init__(self, width: int = 16):
        super().__init__()
        self.down, self.middle, self.up = _block(1, width), _block(width, 2 * width), _block(3 * width, width)
        self.head = nn.Conv2d(width, 1, 1)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        skip = self.down(images)
        middle = F.interpolate(self.middle(F.max_pool2d(skip, 2)), scale_factor=2.0)
        return self.head(self.up(torch.cat([skip, middle], 1)))


def _block(before: int, after: int) -> nn.Module:
    layers = [(nn.Conv2d(maps, after, 3, padding=1), nn.BatchNorm2d(after), nn.ReLU()) for maps in (before, after)]
    return nn.Sequential(*layers[0], *layers[1])


def loss(model: nn.Module, batch: list[torch.Tensor]) -> torch.Tensor:
    return F.binary_cross_entropy_with_logits(model(batch[0]), batch[1])


def optimiser(parameters) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=1e-3)


def plain(network: nn.Module, data: Subset, steps: int) -> nn.Module:
    numbers = PointSource(np.zeros((len(data), 2)), np.arange(len(data)), [])
    shard = Shard(numbers, np.arange(len(data)), SEED, 0, BATCH)
    loader = DataLoader(data, batch_sampler=[shard.next_batch().labels.tolist() for _ in range(steps)])
    network = copy.deepcopy(network)
    adamw = optimiser(network.parameters())

    for batch in loader:
        adamw.zero_grad()
        loss(network, batch).backward()
        adamw.step()
    return network


def worker(network: nn.Module, data: Subset, steps: int) -> nn.Module:
    run = {"steps": steps, "evaluate_every": 0, "snapshot_every": steps}
    settings = {"seed": SEED, "device": "cpu", "data": {"batch_size": BATCH}, "mode": {"name": "local"}, "run": run}
    parts = {"model": network, "loss": loss, "optimiser": optimiser, "data": (data, data)}
    with tempfile.TemporaryDirectory() as folder:
        return degan.train(settings, **parts, worker=0, out=folder).network()


def has_equal_weights(steps: int) -> bool:
    torch.manual_seed(SEED)
    images = torch.randn(SAMPLES, 1, 32, 32)
    data = Subset(TensorDataset(images, (F.avg_pool2d(images, 3, 1, 1) > 0).float()), range(SAMPLES))
    network = UNet()

    ours, theirs = (train(network, data, steps).state_dict() for train in (worker, plain))
    return all(torch.equal(ours[key], theirs[key]) for key in theirs)
