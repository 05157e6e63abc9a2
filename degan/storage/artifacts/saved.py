"""A run folder after training: the newest checkpoint's generator, or classifier, ready for use."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeVar

import torch

import degan.settings
from degan import models
from degan.data.base import at_once
from degan.errors import DamagedError, UsageError
from degan.models import classifiers
from degan.models.class_mixture import ClassMixture, drawn_classes, for_drawing
from degan.models.conditional import in_passes, in_turns_of
from degan.settings import Experiment
from degan.settings.loading import FILE
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints, read
from degan.storage.artifacts.learner_state import below, load_tensors
from degan.storage.runs import choice, named_classes, sites
from degan.training.learner import State
from degan.training.names import CLASSIFIER, MIXTURE
from degan.training.random_generators import seeded
from degan.training.task import has_classes
from degan.utils.seeds import spawn_seed

Metrics = TypeVar("Metrics")
_BATCH = 256


def settings_of(run: Path) -> Experiment:
    """The settings of a run folder. Raises UsageError: it is none."""
    if not (run / FILE).is_file():
        raise UsageError(f"{run} is not a run folder (it has no {FILE})")
    return degan.settings.load(run / FILE, is_start=False)


def rebuilt(
    settings: Experiment,
    sample_shape: tuple[int, ...],
    classes: int,
    tensors: State | Checkpoint,
    is_mixture: bool = False,
) -> torch.nn.Module:
    """The generator or the classifier of a run with these tensors, in evaluation mode on the CPU.

    Args:
        tensors: or the checkpoint of a task.
        is_mixture: whether the tensors are those of a `ClassMixture` of such generators.

    Raises:
        ValueError: the tensors are of another network.
    """
    # As the worker built it: a network may draw what it does not save.
    with seeded(spawn_seed(settings.seed, "weights")):
        if settings.classifier is None:
            network, _ = models.pair_of(settings, sample_shape, classes)
        else:
            network = classifiers.build(settings.classifier, sample_shape, classes)
    if isinstance(tensors, Checkpoint):
        tensors = below(f"{CLASSIFIER}.", tensors.completed(network))
    if settings.model is None:
        load_tensors(network, tensors)
        return network.eval()
    latent = models.latent_of(network, settings.model.latent)
    if is_mixture:
        members = [copy.deepcopy(network) for _ in range(tensors["shares"].shape[-1])]
        network = ClassMixture(members, [1.0] * len(members), latent, classes * settings.conditional)
    load_tensors(network, tensors)
    with seeded(spawn_seed(settings.seed, "weights")):
        return for_drawing(network, latent).eval()


@dataclass
class Saved:
    """One worker's newest checkpoint.

    Attributes:
        settings: the run's.
        worker, step: the worker of the checkpoint, and the last step before it.
        network: the generator's moving average, or the classifier; in evaluation mode, on the CPU.
        sample_shape: of one sample, (C, H, W) or (2,); of ratings (users, films).
        classes: how many the network knows; 1 for a generator that is not conditional.
        data_digest, data_summary: of the data of the training; None in a checkpoint of an earlier version.
        class_names: in label order; empty for a network without classes, and where the run does not record them.
    """

    settings: Experiment
    worker: int
    step: int
    network: torch.nn.Module
    sample_shape: tuple[int, ...]
    classes: int
    data_digest: str | None = None
    data_summary: str | None = None
    class_names: tuple[str, ...] = ()

    @property
    def latent(self) -> int:
        """The size of the generator's latents."""
        return models.latent_of(self.network, self.settings.gan.latent)

    @classmethod
    def load(cls, run: Path, worker: int | None, best: bool = False) -> Saved:
        """Read the newest whole checkpoint of a worker (of the lowest that has one, if None).

        Args:
            best: read the checkpoint of the best round instead of the newest one.

        Raises:
            UsageError: no run folder, or no checkpoint in it.
        """
        settings = settings_of(run)
        workers = range(settings.workers) if worker is None else (worker,)
        for number in workers:
            saved = cls._newest(
                settings.at_site(number), number, Checkpoints(run / f"w{number}" / "checkpoints", keep=1), best
            )
            if saved is not None:
                return saved
        whose = "any worker" if worker is None else f"worker {worker}"
        if best:
            raise UsageError(f"{run} has no best checkpoint of {whose}: {_why_no_best(run, settings, worker)}")
        raise UsageError(f"{run} has no checkpoint of {whose} yet; is the run still starting?")

    @classmethod
    def _newest(cls, settings: Experiment, worker: int, checkpoints: Checkpoints, best: bool) -> Saved | None:
        """The newest whole checkpoint of a worker, or the best one; None where there is none.

        Raises:
            DamagedError: there are damaged ones alone.
        """
        steps, damage = checkpoints.steps(), None
        for step in filter(None, [checkpoints.best_step()]) if best else reversed(steps):
            try:
                return cls._build(settings, worker, read(checkpoints.path(step)))
            except DamagedError as error:
                damage = error
        if damage is None:
            return None
        if checkpoints.steps() != steps:
            # The worker has written a new one meanwhile, and removed this one.
            return cls._newest(settings, worker, checkpoints, best)
        raise damage

    @classmethod
    def _build(cls, settings: Experiment, worker: int, checkpoint: Checkpoint) -> Saved:
        values = checkpoint.values
        try:
            shape = tuple(int(n) for n in values["sample_shape"])
            classes = int(values["classes"]) if settings.classifier or settings.conditional else 1
        except (KeyError, TypeError, ValueError) as error:
            raise UsageError(f"the checkpoint does not fit the settings: {error!r} in its values") from None

        of_mixture = below(f"{MIXTURE}.", checkpoint.model)
        tensors = checkpoint if settings.classifier else of_mixture or below("ema.", checkpoint.model)
        try:
            network = rebuilt(settings, shape, classes, tensors, bool(of_mixture))
        except ValueError as error:
            raise UsageError(f"the checkpoint does not fit the settings: {error}") from None
        return cls(
            settings,
            worker,
            checkpoint.step,
            network,
            shape,
            classes,
            data_digest=values.get("data_digest"),
            data_summary=values.get("data_summary"),
            class_names=named_classes.of_checkpoint(values, checkpoint.home),
        )

    @classmethod
    @torch.no_grad()
    def mean(cls, workers: Sequence[Saved]) -> tuple[Saved, float]:
        """The network that has the mean of all workers' weights, and how far the workers are from it.

        Returns:
            The mean, in the place of the first worker; and the root of the mean square of the workers' distances from
            it, over all parameters and running statistics.

        Raises:
            UsageError: the checkpoints are of different steps.
        """
        steps = sorted({saved.step for saved in workers})
        if len(steps) > 1:
            raise UsageError(
                f"the newest checkpoints are of the steps {', '.join(map(str, steps))}; a mean needs one step"
            )
        states = [saved.network.state_dict() for saved in workers]
        # Counts and indices have no mean, and infinities no distance.
        weights = [name for name, first in states[0].items() if first.is_floating_point() and first.isfinite().all()]
        mean = states[0] | {
            name: torch.stack([state[name] for state in states]).mean(0, dtype=torch.float64).to(states[0][name].dtype)
            for name in weights
        }
        squares = sum(float((state[name].double() - mean[name]).square().sum()) for state in states for name in weights)
        network = copy.deepcopy(workers[0].network)
        network.load_state_dict(mean)
        return replace(workers[0], network=network), math.sqrt(squares / len(states))

    def check_data(self, settings: Experiment, sample_shape: tuple[int, ...], classes: int) -> None:
        """Refuse data of other samples or classes than the network has learnt.

        Args:
            settings: of the data, which may be others than the run's.
            sample_shape: of one sample of the data.
            classes: how many the data has.

        Raises:
            UsageError: names both.
        """
        network = f"worker {self.worker}'s network of step {self.step}"
        is_generator = self.settings.classifier is None
        if is_generator != (settings.classifier is None):
            kind = "generator" if is_generator else "classifier"
            raise UsageError(f"{network} is a {kind}, and the settings have none; leave out --set model and classifier")
        fix = "give the data that the run was trained on (--set data.root=...)"
        data = f"data.name={settings.data.name} has"
        if self.sample_shape != sample_shape:
            mine, theirs = _described(self.sample_shape), _described(sample_shape)
            raise UsageError(f"{network} is for {mine}, and {data} {theirs}; {fix}")
        if has_classes(settings, sample_shape) and not is_generator and self.classes != classes:
            raise UsageError(f"{network} has {self.classes} classes, and {data} {classes}; {fix}")

    @torch.no_grad()
    def sample(self, count: int, random: torch.Generator) -> torch.Tensor:
        """New samples, float32 (count, *sample_shape) in [-1, 1]; `count` is at least 1.

        Raises:
            UsageError: the network is a classifier.
        """
        return torch.cat([self.generate(latents) for latents in self.latents(count, random)])

    def latents(self, count: int, random: torch.Generator) -> Iterator[torch.Tensor]:
        """The latents of one draw of `count`, in pieces of at most 256.

        A normal draw of torch pairs its values in groups of 16 and gives other values to fewer than 16, so a rest of
        so few is drawn with the piece before it.

        Raises:
            UsageError: the network is a classifier.
        """
        if self.settings.model is None:
            raise UsageError(f"worker {self.worker} has trained a classifier, which generates nothing")
        while count:
            drawn = count if count < _BATCH + 16 else _BATCH
            yield from torch.randn(drawn, self.latent, generator=random).split(_BATCH)
            count -= drawn

    @property
    def drawn_classes(self) -> list[int]:
        """The classes that the generator has learnt."""
        return drawn_classes(self.network, self.classes)

    @torch.no_grad()
    def generate(self, latents: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        """The samples for latents (n, latent) and, if conditional, labels (n,); None for the classes in turn."""
        if labels is None and self.settings.conditional:
            labels = in_turns_of(_BATCH, len(latents), self.drawn_classes)
        return in_passes(self.network, latents, labels, at_once(_BATCH, self.sample_shape))

    @torch.no_grad()
    def measure(self, evaluate: Callable[[Callable[[Any], torch.Tensor]], Metrics], random: torch.Generator) -> Metrics:
        """The evaluator's metrics of the network; as `degan.training.learner.Learner.measure`.

        Args:
            random: draws a generator's latents.
        """
        if self.settings.model is None:
            return evaluate(self.network)
        return evaluate(lambda count: self.sample(count, random))


def _why_no_best(run: Path, settings: Experiment, worker: int | None) -> str:
    if not settings.run.evaluate_every:
        return "nothing was evaluated; see run.evaluate_every"
    if not settings.run.keep_best:
        return "run.keep_best is off"
    homes = run.glob("w[0-9]*") if worker is None else [run / f"w{worker}"]
    if record := next((one for one in map(choice.read, homes) if one and one.choice.best), None):
        return (
            f"it was away at the best step, {record.choice.best}; repeat its command to get that model from the others"
        )
    if sites.read(run) is not None:
        return "no site has named a best round, which needs validation data; set data.validation: 0.1 in the study"
    return "no checkpoint has a metric; evaluate where checkpoints are saved, or set data.validation: 0.1"


def _described(shape: tuple[int, ...]) -> str:
    """(3, 32, 32) as "images of 3 channels and 32 x 32 pixels"."""
    if not shape:
        return "the batches of a custom dataset"
    if len(shape) == 1:
        return f"points of {shape[0]} values"
    if len(shape) == 2:
        return f"ratings of {shape[1]:,} films by {shape[0]:,} users"
    return f"images of {shape[0]} channel{'s' if shape[0] > 1 else ''} and {shape[1]} x {shape[2]} pixels"
