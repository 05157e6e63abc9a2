"""A regression in which each worker draws its own inputs."""

import os

import torch

import degan

torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimiser = torch.optim.Adam(model.parameters(), lr=0.01)

torch.manual_seed(os.getpid())
for _ in degan.rounds(model, samples=8, rounds=100_000, keep=[optimiser]):
    inputs = torch.randn(8, 2)
    loss = (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()
    optimiser.zero_grad()
    loss.backward()
    optimiser.step()
