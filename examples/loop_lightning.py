"""A classifier of digits, with a Lightning Trainer."""

import lightning
import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import degan

root = degan.data_root("data/site0")


def read(part):
    arrays = np.load(root / f"digits-{part}.npz")
    return torch.from_numpy(arrays["images"]), torch.from_numpy(arrays["labels"])


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Flatten(), nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

    def training_step(self, batch):
        return nn.functional.cross_entropy(self.layers(batch[0]), batch[1])

    def configure_optimizers(self):
        optimiser = torch.optim.Adam(self.parameters(), lr=3e-3)
        return [optimiser], [torch.optim.lr_scheduler.ExponentialLR(optimiser, 0.95)]


torch.manual_seed(0)
model = Classifier()
trainer = lightning.Trainer(max_epochs=20, logger=False, enable_checkpointing=False, enable_progress_bar=False)
trainer.callbacks.append(degan.lightning_callback(labels=range(10)))
trainer.fit(model, DataLoader(TensorDataset(*read("train")), batch_size=16, shuffle=True))

images, labels = read("test")
logits = model.cpu().layers(images)
degan.score(logits, labels, metrics="accuracy")
print(f"test accuracy {(logits.argmax(dim=1) == labels).float().mean():.3f}")
