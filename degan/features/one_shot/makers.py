"""Synthesisers of labelled images: each batch is a function of its number, the teachers, the student and the seed.

`Inverter` inverts the teachers themselves (DeepInversion). `GanSampler` samples from the workers' small
GANs. Both give the same images on every worker that has the same bundles and the same student.
"""

import math
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import nn

from degan.core.runtime.final_exchange.bundle import Bundle
from degan.features.one_shot.losses import disagreement, total_variation
from degan.features.one_shot.teachers import Teacher, logits_of
from degan.models.classifiers import fuse_batch_norm
from degan.settings.schema.modes.one_shot import Cycle, Inversion, OneShot
from degan.training.device.precision import grad_scaler
from degan.utils.allocator import reuse_large_blocks
from degan.utils.device_backend import without_capture_check
from degan.utils.seeds import spawn_seed

BETAS = (0.9, 0.999)


class SyntheticBatch(NamedTuple):
    """A batch of images.

    Attributes:
        images: float32 (batch, channels, height, width) in [-1, 1].
        labels: int64 (batch,).
        figures: the loss, the teacher, and the accuracies of teacher and student on the labels.
    """

    images: torch.Tensor
    labels: torch.Tensor
    figures: dict[str, float]


class ImageNormalisation:
    """The teachers' common normalisation: an image is `mean` plus `std` times normalised values."""

    def __init__(self, bundles: Sequence[Bundle], device: torch.device):
        def tensor(values: Sequence[Sequence[float]]) -> torch.Tensor:
            return torch.tensor(values, dtype=torch.float32, device=device)

        mean, std = tensor([one.mean for one in bundles]), tensor([one.std for one in bundles])
        weights = tensor([[sum(one.counts)] for one in bundles])
        weights = weights / weights.sum()
        self.mean = (weights * mean).sum(dim=0)
        self.std = ((weights * (std**2 + mean**2)).sum(dim=0) - self.mean**2).clamp(min=1e-6).sqrt()

    def image(self, values: torch.Tensor) -> torch.Tensor:
        """Convert normalised values, (batch, channels, height, width), to images."""
        return self.mean[:, None, None] + self.std[:, None, None] * values

    def values(self, image: torch.Tensor) -> torch.Tensor:
        """The inverse of `image`."""
        return (image - self.mean[:, None, None]) / self.std[:, None, None]


class _Task(NamedTuple):
    """The inputs that stay fixed during all updates of a batch.

    Attributes:
        labels: int64 (batch,), among `heads`.
        heads: the classes whose logits count, ascending.
        student: the student network, in evaluation mode.
        shifts, choosing: random generators for the jitter, and for the teachers of an update.
    """

    number: int
    labels: torch.Tensor
    heads: torch.Tensor
    student: nn.Module
    shifts: torch.Generator
    choosing: torch.Generator


class Inverter:
    """Deep inversion; see `degan.features.one_shot.losses` for the loss.

    With `cycle` a batch is synthesised from one teacher, the next one for each batch. With `sample` several teachers
    are used in each update, and their losses are averaged.

    Attributes:
        moments: Adam's moments after the last batch, if they are carried over (`adam_reset: false`).
    """

    def __init__(
        self, mode: OneShot, teachers: Sequence[Teacher], scale: ImageNormalisation, shape: tuple[int, ...], seed: int
    ):
        assert isinstance(mode.by, Inversion), "generators have a maker of their own"
        self._inversion, self._recipe, self._teacher_selection = mode.by, mode.by.recipe, mode.teachers
        self._teachers, self._scale = list(teachers), scale
        self._dtype = teachers[0].dtype
        self._shape, self._seed, self._size = shape, seed, mode.student.batch
        self._counts = torch.stack([teacher.counts for teacher in self._teachers]).sum(dim=0)
        self._known_classes = self._counts.nonzero().flatten()
        self.moments: tuple[torch.Tensor, torch.Tensor, int] | None = None
        if self._known_classes.device.type == "cpu":
            reuse_large_blocks()
        for teacher in self._teachers:
            teacher.statistics.is_on = self._recipe.bn > 0

    def make(self, number: int, student: nn.Module) -> SyntheticBatch:
        """Synthesise the batch with this number.

        Args:
            student: in evaluation mode, without gradients of its weights.
        """
        began = time.perf_counter()
        first = self._teachers[number % len(self._teachers)]
        starts, shifts, choosing = (
            torch.Generator().manual_seed(spawn_seed(self._seed, purpose, number))
            for purpose in ("starts", "shifts", "critics")
        )
        is_masked = isinstance(self._teacher_selection, Cycle) and self._teacher_selection.mask
        heads = first.classes if is_masked else self._known_classes
        rival = fuse_batch_norm(student) if self._inversion.compete else student
        updates = self._recipe.updates
        latent_updates = 0
        if self._inversion.start == "generator" and first.generator is not None:
            # A quarter of the updates is for the latents, which have far fewer values.
            latent_updates = updates // 4
            latents = first.latents(self._size, starts)
            with torch.no_grad():
                labels = heads[first.network(first.draw(latents))[:, heads].argmax(dim=1)]
            task = _Task(number, labels, heads, rival, shifts, choosing)
            latents, _ = self._optimise(task, latents, lambda x: self._scale.values(first.draw(x)), latent_updates)
            with torch.no_grad():
                values = self._scale.values(first.draw(latents))
        else:
            labels = heads[torch.randint(len(heads), (self._size,), generator=starts).to(heads.device)]
            values = torch.randn(self._size, *self._shape, generator=starts).to(heads.device)
            task = _Task(number, labels, heads, rival, shifts, choosing)
        values, loss = self._optimise(task, values, lambda x: x, updates - latent_updates)
        metrics = {"loss": loss, "seconds": time.perf_counter() - began}
        if isinstance(self._teacher_selection, Cycle):
            metrics["teacher"] = first.worker
        with torch.no_grad():
            images = self._scale.image(values).clamp(-1, 1)
            for name, network in (("teacher_accuracy", first.network), ("student_accuracy", student)):
                metrics[name] = float((network(images).argmax(dim=1) == labels).float().mean())
        return SyntheticBatch(images, labels, metrics)

    def _optimise(
        self, task: _Task, start: torch.Tensor, decode: Callable[[torch.Tensor], torch.Tensor], updates: int
    ) -> tuple[torch.Tensor, float]:
        """Optimise the variables with Adam; `decode` maps them to normalised images.

        Returns:
            The variables of the lowest loss (or the last ones), and the loss. Images include the jitter of that update.
        """
        variables = start.clone().requires_grad_(True)
        is_image = start.dim() == 4
        optimiser = without_capture_check(torch.optim.Adam([variables], lr=self._recipe.lr, betas=BETAS))
        # A new scale for each batch, which must depend on its number alone.
        scaler = grad_scaler(start.device, self._dtype)
        if self.moments is not None and is_image:
            first, second, steps = self.moments
            optimiser.state[variables] = {
                "step": torch.tensor(float(steps)),
                "exp_avg": first.clone(),
                "exp_avg_sq": second.clone(),
            }
        best, best_loss, jitter = start, math.inf, self._inversion.jitter
        for _ in range(updates):
            shift = torch.randint(-jitter, jitter + 1, (2,), generator=task.shifts).tolist()
            optimiser.zero_grad()
            jittered = torch.roll(decode(variables), shift, dims=(2, 3))
            loss = self._loss(task, jittered)
            scaler.scale(loss).backward()
            value = float(loss.detach())
            if self._inversion.keep == "last" or value < best_loss:
                best, best_loss = jittered.detach() if is_image else variables.detach().clone(), value
            scaler.step(optimiser)
            scaler.update()
        if not self._inversion.adam_reset and is_image and updates and optimiser.state[variables]:
            state = optimiser.state[variables]
            self.moments = state["exp_avg"], state["exp_avg_sq"], int(state["step"])
        return best, best_loss

    def _loss(self, task: _Task, values: torch.Tensor) -> torch.Tensor:
        """The loss of normalised images: the mean over this update's teachers, plus the image priors."""
        recipe = self._recipe
        images = self._scale.image(values)
        heads = task.heads
        total: torch.Tensor = recipe.tv * total_variation(values) + recipe.l2 * torch.linalg.vector_norm(values)
        student_logits = logits_of(task.student, images, self._dtype)[:, heads] if self._inversion.compete else None
        teachers = self._pick_teachers(task)
        for teacher in teachers:
            logits = logits_of(teacher.network, images, self._dtype)[:, heads]
            loss = self._cross_entropy(teacher, logits, task)
            if recipe.bn:
                loss = loss + recipe.bn * teacher.statistics.take()
            if student_logits is not None:
                loss = loss + self._inversion.compete * (
                    1 - disagreement(logits, student_logits, self._inversion.js == "released")
                )
            total = total + loss / len(teachers)
        return total

    def _pick_teachers(self, task: _Task) -> list[Teacher]:
        if isinstance(self._teacher_selection, Cycle):
            return [self._teachers[task.number % len(self._teachers)]]
        chosen = torch.randperm(len(self._teachers), generator=task.choosing)[: self._teacher_selection.count].tolist()
        return [self._teachers[one] for one in sorted(chosen)]

    def _cross_entropy(self, teacher: Teacher, logits: torch.Tensor, task: _Task) -> torch.Tensor:
        """The cross entropy of a teacher's outputs, optionally weighted by its number of samples of the class."""
        losses = F.cross_entropy(logits, torch.searchsorted(task.heads, task.labels), reduction="none")
        kind = "none" if isinstance(self._teacher_selection, Cycle) else self._teacher_selection.class_weights
        if kind == "none":
            return losses.mean()
        if kind == "within":
            # As in the released code: with equal counts these weights cancel out.
            weights = teacher.counts[task.labels]
            return (weights * losses).sum() / weights.sum().clamp(min=1e-12)
        weights = len(self._teachers) * teacher.counts[task.labels] / self._counts[task.labels]
        return (weights * losses).mean()


class GanSampler:
    """Images of the workers' GANs, one worker after the other, labelled by that worker's teacher.

    So the GANs need no labels, and a worker with a single class gives images of exactly this class.
    """

    moments = None

    def __init__(self, mode: OneShot, teachers: Sequence[Teacher], seed: int):
        self._teachers = list(teachers)
        self._seed = seed
        self._size = mode.student.batch

    @torch.no_grad()
    def make(self, number: int, student: nn.Module) -> SyntheticBatch:
        """Sample the batch with this number; every batch has images from all workers."""
        began = time.perf_counter()
        random = torch.Generator().manual_seed(spawn_seed(self._seed, "generators", number))
        images, labels = [], []
        for index, teacher in enumerate(self._teachers):
            count = (self._size * (index + 1)) // len(self._teachers) - (self._size * index) // len(self._teachers)
            x = teacher.draw(teacher.latents(count, random))
            images.append(x)
            labels.append(teacher.classes[teacher.network(x)[:, teacher.classes].argmax(dim=1)])
        all_images, all_labels = torch.cat(images), torch.cat(labels)
        accuracy = float((student(all_images).argmax(dim=1) == all_labels).float().mean())
        return SyntheticBatch(
            all_images, all_labels, {"student_accuracy": accuracy, "seconds": time.perf_counter() - began}
        )
