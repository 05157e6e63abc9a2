"""A small regression task as a user writes it, and its learner, shard and evaluator."""

import torch
from torch import nn
from torch.utils.data import TensorDataset

import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.core.job.setup import Setup

_RANDOM = torch.Generator().manual_seed(5)
INPUTS = 3 * torch.randn(120, 4, generator=_RANDOM)
TARGETS = INPUTS @ torch.tensor([1.0, -2.0, 0.5, 0.0]) + 1
# Eleven batches, which no accumulation divides, and three samples that fill none.
DATA = TensorDataset(INPUTS[:91], TARGETS[:91]), TensorDataset(INPUTS[96:], TARGETS[96:])


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1), nn.Flatten(0))


def loss(model, batch):
    inputs, targets = batch
    return (model(inputs) - targets).square().mean()


def metrics(model, batch):
    inputs, targets = batch
    return {"mae": (model(inputs) - targets).abs().mean()}


def settings_of(**more):
    base = {"name": "task", "data": {"name": "own", "batch_size": 8}, "classifier": {"name": "task"}}
    return degan.settings.build(base | {"mode": {"name": "local"}, "device": "cpu"} | more)


def set_up(settings=None, **parts) -> Setup:
    """The first worker of these parts, which take the place of those above; None leaves one out."""
    parts = {"model": model, "loss": loss, "dataset": DATA} | parts
    user_code.give({name: part for name, part in parts.items() if part is not None})
    return build_setup(settings_of(**settings or {}), 0)


def train(setup: Setup, steps: int) -> Setup:
    whole = 0, setup.learner.size
    for _ in range(steps):
        setup.learner.apply(whole, setup.learner.gradients(whole, setup.shard.next_batch())[0])
    return setup


def weights(setup: Setup) -> torch.Tensor:
    return nn.utils.parameters_to_vector(setup.learner.modules["classifier"].parameters()).detach().clone()
