"""Logistic regression on the clinics in plain PyTorch: the oracle of what a run must compute."""

from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import nn

from tests.support.clinics import CLASSES, SIDE, Part

LR = 1.0
# No site misses a round on a busy machine.
DEADLINE = {"floor_s": 100, "ceiling_s": 100}


def network() -> nn.Module:
    """A classifier that has the same weights at each call."""
    model = nn.Sequential(nn.Flatten(), nn.Linear(SIDE * SIDE, len(CLASSES)))
    for parameter in model.parameters():
        parameter.data = 0.05 * torch.arange(float(parameter.numel())).sin().view_as(parameter)
    return model


def weights_of(model: nn.Module) -> torch.Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


START = weights_of(network())


def logits(weights: torch.Tensor, part: Part) -> torch.Tensor:
    return F.linear(part.samples.flatten(1), weights[: -len(CLASSES)].view(len(CLASSES), -1), weights[-len(CLASSES) :])


def losses(weights: torch.Tensor, part: Part) -> torch.Tensor:
    return F.cross_entropy(logits(weights, part), torch.from_numpy(part.labels), reduction="none")


def is_right(weights: torch.Tensor, part: Part) -> np.ndarray:
    return logits(weights, part).argmax(dim=1).numpy() == part.labels


def descend(weights: torch.Tensor, part: Part, steps: int = 1) -> torch.Tensor:
    """Full-batch gradient descent."""
    for _ in range(steps):
        weights = weights.clone().requires_grad_()
        weights = (weights - LR * torch.autograd.grad(losses(weights, part).mean(), weights)[0]).detach()
    return weights


def federated(
    parts: Sequence[Part], rounds: int, local_steps: int = 1, start: torch.Tensor = START, sizes: Sequence[int] = ()
) -> list[torch.Tensor]:
    """The weights of FedAvg after each round, from round 0."""
    shares = torch.tensor(sizes or [len(part.labels) for part in parts]).float()
    history = [start]
    for _ in range(rounds):
        history.append(shares / shares.sum() @ torch.stack([descend(history[-1], part, local_steps) for part in parts]))
    return history


def assert_close(found: torch.Tensor, expected: torch.Tensor) -> None:
    torch.testing.assert_close(found, expected, atol=2e-5, rtol=0)
