"""DP-SGD on digits with Opacus. Nothing is seeded: whoever knows the seed of the noise can subtract it."""

import numpy as np
import torch
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import degan

root = degan.data_root("data/site0")


def read(part):
    arrays = np.load(root / f"digits-{part}.npz")
    return torch.from_numpy(arrays["images"]), torch.from_numpy(arrays["labels"])


data = TensorDataset(*read("train"))
net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))
engine, noise = PrivacyEngine(accountant="rdp"), torch.Generator()
noise.seed()
model, optimiser, loader = engine.make_private(
    module=net,
    optimizer=torch.optim.SGD(net.parameters(), lr=1.0),
    data_loader=DataLoader(data, batch_size=50),
    noise_multiplier=2.0,
    max_grad_norm=1.0,
    noise_generator=noise,
)

for _ in degan.rounds(net, samples=len(data), rounds=20, keep=[optimiser, engine.accountant], labels=range(10)):
    for images, labels in loader:
        optimiser.zero_grad()
        nn.functional.cross_entropy(model(images), labels).backward()
        optimiser.step()

images, labels = read("test")
with torch.no_grad():
    print(f"test accuracy {(net(images).argmax(dim=1) == labels).float().mean():.3f}")
print(f"epsilon {engine.get_epsilon(delta=1e-3):.4f} at delta 0.001")
