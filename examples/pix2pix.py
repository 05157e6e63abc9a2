"""Two workers train pix2pix to fill the outlines of discs with a texture: `python pix2pix.py`."""

import torch
from torch import nn

import degan


class UNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.top = nn.Sequential(nn.Conv2d(1, 16, 3, padding=1), nn.LeakyReLU(0.2))
        down = nn.Conv2d(16, 32, 4, 2, 1), nn.GroupNorm(4, 32), nn.ReLU(), nn.Conv2d(32, 32, 5, padding=2), nn.ReLU()
        self.bottom = nn.Sequential(*down, nn.ConvTranspose2d(32, 16, 2, 2), nn.ReLU())
        self.head = nn.Sequential(nn.Conv2d(32, 1, 3, padding=1), nn.Tanh())

    def forward(self, inputs):
        skip = self.top(inputs)
        return self.head(torch.cat([skip, self.bottom(skip)], dim=1))


class PatchDiscriminator(nn.Module):
    def __init__(self):
        super().__init__()
        layers = nn.Conv2d(2, 16, 4, 2, 1), nn.LeakyReLU(0.2), nn.Conv2d(16, 32, 4, 2, 1), nn.LeakyReLU(0.2)
        self.layers = nn.Sequential(*layers, nn.Conv2d(32, 1, 3, padding=1))

    def forward(self, inputs, images):
        return self.layers(torch.cat([inputs, images], dim=1))  # A logit for each of 4 x 4 patches.


def dataset():  # Replace it with any dataset of (input, target).
    x, y, radius = torch.rand(3, 400, 1, 1, 1)
    line = torch.linspace(-0.2, 1.2, 16)
    beyond_rim = torch.hypot(line - x, line[:, None] - y) - 0.2 - 0.2 * radius
    stripes = torch.arange(16) % 2 * 0.8
    return (beyond_rim.abs() < 0.06) * 2.0 - 1, torch.where(beyond_rim < 0, stripes, -0.8)


def loss(outputs, targets):  # degan adds the adversarial loss.
    return 100 * (outputs - targets).abs().mean()


def metrics(outputs, targets):
    return {"mae": (outputs - targets).abs().mean((1, 2, 3))}


mode = {"name": "federated", "fraction": 1, "local_steps": 10, "order": "discriminator_first"}
rates = {"generator_lr": 1e-3, "discriminator_lr": 1e-3}
settings = {"name": "pix2pix", "peers": 2, "mode": mode, "optimiser": rates, "data": {"batch_size": 8}}

if __name__ == "__main__":
    parts = {"model": UNet, "discriminator": PatchDiscriminator, "loss": loss, "metrics": metrics}
    run = degan.train(settings | {"run": {"steps": 40}}, **parts, data=dataset)
    inputs, targets = dataset()
    print(f"error on new outlines: {(run.network()(inputs) - targets).abs().mean():.3f}")
