"""For `--code`: a GAN that sends as much as the recipe's, and sleeps for `STEP_S` seconds in each step."""

import os
import time

import torch
from torch import nn

SHAPE, PIXELS, HIDDEN = (3, 8, 8), 192, 1500


def generator() -> nn.Module:
    network = nn.Sequential(nn.Linear(64, HIDDEN), nn.Linear(HIDDEN, PIXELS), nn.Tanh(), nn.Unflatten(1, SHAPE))
    network.register_forward_hook(lambda *_: time.sleep(float(os.environ.get("STEP_S", 0))))
    return network


def discriminator() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(PIXELS, 1))


def dataset() -> torch.Tensor:
    return torch.rand(400, *SHAPE, generator=torch.Generator().manual_seed(0)) * 2 - 1
