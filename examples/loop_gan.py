"""A GAN on digits, with its own loop; `keep_local: [discriminator]` keeps that network at its site."""

import numpy as np
import torch
from torch import nn
from torch.nn.functional import softplus
from torchvision.utils import save_image

import degan

root = degan.data_root("data/site0")
reals = torch.from_numpy(np.load(root / "digits-train.npz")["images"]).flatten(1)

torch.manual_seed(0)
generator = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 64), nn.Sigmoid())
discriminator = nn.Sequential(nn.Linear(64, 128), nn.LeakyReLU(0.2), nn.Linear(128, 1))
of_generator = torch.optim.Adam(generator.parameters(), lr=2e-3, betas=(0.5, 0.999))
of_discriminator = torch.optim.Adam(discriminator.parameters(), lr=2e-3, betas=(0.5, 0.999))

networks = {"generator": generator, "discriminator": discriminator}
for _ in degan.rounds(networks, samples=len(reals), rounds=100, keep=[of_generator, of_discriminator], labels=False):
    for batch in reals[torch.randperm(len(reals))].split(16):
        fakes = generator(torch.randn(len(batch), 16))
        of_discriminator.zero_grad()
        (softplus(-discriminator(batch)) + softplus(discriminator(fakes.detach()))).mean().backward()
        of_discriminator.step()

        of_generator.zero_grad()
        softplus(-discriminator(fakes)).mean().backward()
        of_generator.step()

with torch.no_grad():
    save_image(generator(torch.randn(64, 16)).view(64, 1, 8, 8), "digits.png")
