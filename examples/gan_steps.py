"""A GAN on digits whose workers exchange a part of both networks after every step; docs/own-loop.md has the command."""

import copy
import os

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import softplus
from torchvision.utils import save_image

import degan

worker, workers = int(os.environ.get("DEGAN_WORKER", 0)), int(os.environ.get("DEGAN_WORKERS", 1))
reals = torch.tensor(load_digits().data[worker::workers] / 16, dtype=torch.float32)

torch.manual_seed(int(os.environ.get("DEGAN_SEED", 0)) * workers + worker)
generator = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 64), nn.Sigmoid())
discriminator = nn.Sequential(nn.Linear(64, 128), nn.LeakyReLU(0.2), nn.Linear(128, 1))
of_generator = torch.optim.Adam(generator.parameters(), lr=0.01, betas=(0.5, 0.999))
of_discriminator = torch.optim.Adam(discriminator.parameters(), lr=0.01, betas=(0.5, 0.999))
ema = copy.deepcopy(generator).requires_grad_(False)

networks = {"generator": generator, "discriminator": discriminator}
optimisers = [of_generator, of_discriminator]
for _ in degan.rounds(networks, samples=len(reals), over=range(1000), steps=1, ema=ema, keep=optimisers):
    batch, fakes = reals[torch.randint(len(reals), (16,))], generator(torch.randn(16, 16))
    of_discriminator.zero_grad()
    (softplus(-discriminator(batch)) + softplus(discriminator(fakes.detach()))).mean().backward()
    of_discriminator.step()

    of_generator.zero_grad()
    softplus(-discriminator(fakes)).mean().backward()
    of_generator.step()
    for average, weight in zip(ema.parameters(), generator.parameters(), strict=True):
        average.lerp_(weight.detach(), 0.02)

save_image(ema(torch.randn(64, 16)).view(64, 1, 8, 8), degan.out() / "digits.png")
