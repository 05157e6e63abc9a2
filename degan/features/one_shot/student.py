"""The student: a classifier that learns from a pool of images, and from its worker's real images if it has any.

Every epoch is a pure function of the state before it, the pool, and the seed. The state is saved after each epoch, so a
student that was interrupted repeats that epoch, and ends bitwise the same.
"""

import copy
import json
import math
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file

from degan.data.shard import Shard
from degan.errors import UsageError
from degan.features.one_shot.pool import ImagePool
from degan.features.one_shot.teachers import TeacherEnsemble, logits_of
from degan.models import classifiers
from degan.models.evaluating import evaluating
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.one_shot import OneShot
from degan.storage.artifacts.rebuilding import STUDENT
from degan.training.device.precision import dtype_of, grad_scaler
from degan.training.device.random_generators import seeded
from degan.training.device.transfers import to_device
from degan.utils.atomic import write_atomically
from degan.utils.device_backend import in_image_format
from degan.utils.seeds import spawn_seed

FOLDER, BEST_FILE = STUDENT.parts
LAST_FILE = "last.safetensors"
PADDING = 4
# One in ten images, synthetic or real, is held out: they select the best epoch, and are never trained on.
HELD_OUT_EVERY = 10


class Student:
    """A student in training.

    Args:
        folder: the worker's folder. The student is in its subfolder `student`; a saved student is resumed.
        own: this worker's real images, if the student learns from them.

    Attributes:
        epoch: how many epochs have been trained.
        lines: the metrics of each epoch.
        network: the classifier, in training mode.
    """

    def __init__(
        self,
        settings: Experiment,
        folder: Path,
        shape: tuple[int, ...],
        classes: int,
        own: Shard | None,
        device: torch.device,
    ):
        self.folder = folder / FOLDER
        self._settings = settings
        self._rules = settings.mode_as(OneShot).student
        self._own, self._device = own, device
        with seeded(spawn_seed(settings.seed, "student")):
            self.network = classifiers.build(settings.required_classifier, shape, classes).to(device)
        config, weights = self._rules, self._rules.class_weights
        self._class_weights = None if weights is None else torch.tensor(weights, device=device)
        self._optimiser = torch.optim.SGD(
            self.network.parameters(), lr=config.lr, momentum=config.momentum, weight_decay=config.weight_decay
        )
        self._dtype = dtype_of(settings.optimiser, device)
        self._scaler = grad_scaler(device, self._dtype)
        self.epoch, self.lines = 0, list[dict[str, Any]]()
        self.folder.mkdir(parents=True, exist_ok=True)
        if (self.folder / LAST_FILE).exists():
            self._load(self.folder / LAST_FILE)

    # --- an epoch -----------------------------------------------------------------------------

    def train(self, pool: ImagePool, ensemble: TeacherEnsemble) -> dict[str, Any]:
        """Train an epoch on the pool, and save; returns the metrics. Raises OSError: a full disk."""
        config = self._rules
        began = time.perf_counter()
        random = np.random.default_rng(spawn_seed(self._settings.seed, "epoch", self.epoch))
        rate = config.lr * 0.1 ** sum(self.epoch >= drop for drop in config.drops)
        for group in self._optimiser.param_groups:
            group["lr"] = rate
        pool_indices, own = _split_indices(pool, self._own, is_held_out=False)
        accumulate = self._settings.optimiser.accumulate
        mean_loss = 0.0
        for _ in range(config.epoch_steps):
            self._optimiser.zero_grad()
            total = torch.zeros((), device=self._device)
            for _ in range(accumulate):
                chosen = random.integers(len(pool_indices) + len(own), size=config.batch)
                images, labels, soft_labels = self._batch(pool, ensemble, pool_indices, own, chosen)
                logits = logits_of(self.network, self._augmented(images, random), self._dtype)
                loss = self._loss(logits, labels, soft_labels) / accumulate
                self._scaler.scale(loss).backward()
                total += loss.detach()
            self._scaler.step(self._optimiser)
            self._scaler.update()
            mean_loss += float(total) / config.epoch_steps
        if not math.isfinite(mean_loss):
            raise UsageError("the student has diverged; lower mode.student.lr, and delete its folder to start again")
        self.epoch += 1
        line = {
            "epoch": self.epoch,
            "pictures": len(pool),
            "lr": rate,
            "loss": mean_loss,
            "held_out": self._held_out_accuracy(pool),
        }
        self.lines.append(line | {"seconds": round(time.perf_counter() - began, 3)})
        if line["held_out"] >= max(one["held_out"] for one in self.lines):
            self._save(self.folder / BEST_FILE)
        self._save(self.folder / LAST_FILE)
        return self.lines[-1]

    def _batch(
        self, pool: ImagePool, ensemble: TeacherEnsemble, pool_indices: np.ndarray, own: np.ndarray, chosen: np.ndarray
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor | None]:
        """Images, labels, and the teachers' logits if the labels are soft."""
        is_synthetic = chosen < len(pool_indices)
        in_pool, in_own = chosen[is_synthetic], chosen[~is_synthetic] - len(pool_indices)
        synthetic = pool_indices[in_pool]
        images, labels = pool.take(synthetic)
        soft_labels = to_device(pool.answers(synthetic), self._device) if self._rules.labels == "soft" else None
        images, labels = to_device(images, self._device), to_device(labels, self._device)
        real = own[in_own]
        if len(real):
            assert self._own is not None, "there are own images only then"
            batch = self._own.take(real)
            samples = to_device(batch.samples, self._device)
            images, labels = torch.cat([images, samples]), torch.cat([labels, to_device(batch.labels, self._device)])
            if soft_labels is not None:
                soft_labels = torch.cat([soft_labels, ensemble.logits(samples)])
        return images, labels, soft_labels

    def _loss(self, logits: torch.Tensor, labels: torch.Tensor, soft_labels: torch.Tensor | None) -> torch.Tensor:
        if soft_labels is None:
            return F.cross_entropy(logits, labels, weight=self._class_weights)
        temperature = self._rules.temperature
        divergences = F.kl_div(
            F.log_softmax(logits / temperature, dim=1), F.softmax(soft_labels / temperature, dim=1), reduction="none"
        ).sum(dim=1)
        weights = torch.ones_like(divergences) if self._class_weights is None else self._class_weights[labels]
        return temperature**2 * (weights * divergences).sum() / weights.sum().clamp(min=1e-12)

    def _augmented(self, images: torch.Tensor, random: np.random.Generator) -> torch.Tensor:
        """Shift each image by up to four pixels; with `crop_and_flip`, also flip it at random."""
        kind, count, (height, width) = self._rules.augment, len(images), images.shape[2:]
        if kind == "none":
            return images
        # The border is black.
        padded = F.pad(images + 1, (PADDING,) * 4) - 1
        down, right = (torch.from_numpy(random.integers(2 * PADDING + 1, size=(count, 1))) for _ in range(2))
        rows, columns = down + torch.arange(height), right + torch.arange(width)
        if kind == "crop_and_flip":
            is_mirrored = torch.from_numpy(random.random((count, 1)) < 0.5)
            columns = torch.where(is_mirrored, columns.flip(1), columns)
        rows, columns = to_device(rows, images.device), to_device(columns, images.device)
        batch_index = torch.arange(count, device=images.device)[:, None, None]
        return in_image_format(
            padded.permute(0, 2, 3, 1)[batch_index, rows[:, :, None], columns[:, None, :]].permute(0, 3, 1, 2)
        )

    @torch.no_grad()
    def _held_out_accuracy(self, pool: ImagePool) -> float:
        pool_indices, own = _split_indices(pool, self._own, is_held_out=True)
        parts: list[tuple[np.ndarray, Callable[[np.ndarray], tuple[torch.Tensor, torch.Tensor]]]] = [
            (pool_indices, pool.take)
        ]
        if self._own is not None:
            parts.append((own, self._own.take))
        correct = total = 0
        with evaluating(self.network) as network:
            for part, take in parts:
                for start in range(0, len(part), self._rules.batch):
                    images, labels = take(part[start : start + self._rules.batch])
                    correct += int((network(images.to(self._device)).argmax(dim=1).cpu() == labels).sum())
                    total += len(labels)
        return correct / max(1, total)

    # --- the files ----------------------------------------------------------------------------

    def _save(self, path: Path) -> None:
        tensors = {f"network.{name}": tensor.contiguous() for name, tensor in self.network.state_dict().items()}
        for number, parameter in enumerate(self.network.parameters()):
            tensors[f"momentum.{number}"] = self._optimiser.state[parameter].get(
                "momentum_buffer", torch.zeros_like(parameter)
            )
        metadata = {"lines": json.dumps(self.lines)}
        if self._scaler.is_enabled():
            metadata["scaler"] = json.dumps(self._scaler.state_dict())
        write_atomically(path, lambda temporary: save_file(tensors, temporary, metadata))

    def _load(self, path: Path) -> None:
        try:
            with safe_open(path, "pt") as file:
                tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 (no mapping)
                self.lines = json.loads(file.metadata()["lines"])
                if "scaler" in file.metadata():
                    self._scaler.load_state_dict(json.loads(file.metadata()["scaler"]))
            weights = {name: tensors[f"network.{name}"] for name in self.network.state_dict()}
            self.network.load_state_dict(weights)
            for number, parameter in enumerate(self.network.parameters()):
                self._optimiser.state[parameter]["momentum_buffer"] = tensors[f"momentum.{number}"].to(self._device)
        except OSError, SafetensorError, KeyError, TypeError, ValueError, RuntimeError:
            raise UsageError(f"{path} is not a student of this experiment; delete the folder to start again") from None
        self.epoch = len(self.lines)

    def best(self) -> torch.nn.Module:
        """The network after the epoch with the best held-out accuracy, in evaluation mode."""
        network = copy.deepcopy(self.network)
        with safe_open(self.folder / BEST_FILE, "pt") as file:
            network.load_state_dict({name: file.get_tensor(f"network.{name}") for name in network.state_dict()})
        return network.eval()


def is_finished(settings: Experiment, home: Path) -> bool:
    """Whether the student in a worker's folder has trained all its epochs."""
    try:
        with safe_open(home / FOLDER / LAST_FILE, "pt") as file:
            return len(json.loads(file.metadata()["lines"])) >= settings.mode_as(OneShot).student.epochs
    except OSError, SafetensorError, KeyError, TypeError, ValueError:
        return False


def _split_indices(pool: ImagePool, own: Shard | None, is_held_out: bool) -> tuple[np.ndarray, np.ndarray]:
    """The indices of the synthetic and of the real images, in the held-out set or in the training set."""
    synthetic, real = np.arange(len(pool)), np.arange(0 if own is None else len(own))
    synthetic, real = (part[(part % HELD_OUT_EVERY == HELD_OUT_EVERY - 1) == is_held_out] for part in (synthetic, real))
    return synthetic, real
