"""A classifier of digits, with its own loop in plain PyTorch."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import degan

root = degan.data_root("data/site0")


def read(part):
    arrays = np.load(root / f"digits-{part}.npz")
    return torch.from_numpy(arrays["images"]), torch.from_numpy(arrays["labels"])


def predict(part):
    images, labels = read(part)
    with torch.no_grad():
        return model.eval()(images), labels


torch.manual_seed(0)
data = TensorDataset(*read("train"))
loader = DataLoader(data, batch_size=16, shuffle=True)
model = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
optimiser = torch.optim.Adam(model.parameters(), lr=3e-3)

for _ in degan.rounds(model, samples=len(data), rounds=20, keep=[optimiser], labels=range(10)):
    model.train()
    for images, labels in loader:
        loss = nn.functional.cross_entropy(model(images), labels)
        optimiser.zero_grad()
        loss.backward()
        optimiser.step()
    degan.score(*predict("valid"), metrics="accuracy")

logits, labels = predict("test")
degan.score(logits, labels, metrics=["accuracy", "auroc"])
print(f"test accuracy {(logits.argmax(dim=1) == labels).float().mean():.3f}")
torch.save(model.state_dict(), "classifier.pt")
