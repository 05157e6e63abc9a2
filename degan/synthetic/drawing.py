"""Draws labelled samples from a run's stored generator or mixture, and resolves the names of its classes."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import torch

from degan.data.base import Batch
from degan.data.names import few, normal, shown
from degan.errors import UsageError
from degan.models.private_generator import Generator as PrivateGenerator
from degan.settings import Experiment
from degan.storage.artifacts.class_names import safe_folder_names
from degan.storage.artifacts.rebuilding import run_generator
from degan.storage.runs import named_classes
from degan.storage.runs.model_names import Name
from degan.trained.saved import Saved
from degan.training.device import pick_for_command
from degan.training.random_generators import CPU

# Maps latents, and their labels if the generator is conditional, to samples.
Generate = Callable[[torch.Tensor, torch.Tensor | None], torch.Tensor]


@dataclass(frozen=True)
class StoredGenerator:
    """A stored generator.

    Attributes:
        origin: a description that completes "samples ...".
        worker: the worker that it belongs to; None for an ensemble.
        classes: the names of all classes; empty if the generator is not conditional.
        drawn: the classes that it has been trained on; (0,) if it is not conditional.
        data_digest: the digest of the training data; None if the run does not record it.
        passes: yields the latents for a number of samples in batches, each with its generating function.
        device: the generator's device; its samples are returned on the CPU.
    """

    settings: Experiment
    origin: str
    worker: int | None
    sample_shape: tuple[int, ...]
    classes: tuple[str, ...]
    drawn: tuple[int, ...]
    data_digest: str | None
    passes: Callable[[int, torch.Generator], Iterator[tuple[Generate, torch.Tensor]]]
    device: torch.device = CPU

    @classmethod
    def load(
        cls, run: Path, worker: int | None, model: Name | None = None, device: str | None = None
    ) -> StoredGenerator:
        """Load a run's generator; see `Saved.load`, and `pick_for_command` for the device. Raises UsageError."""
        saved = Saved.load(run, worker, model)
        if saved.settings.model is None:
            raise UsageError(
                f"worker {saved.worker} has trained a classifier, which generates nothing; name a generator's run"
            )
        if isinstance(saved.network, PrivateGenerator) and not saved.network.roots.any():
            raise UsageError(
                f"the private generator of worker {saved.worker} is incomplete after step {saved.step}, and would draw "
                "no usable images; resume the run until it finishes"
            )
        target_device = pick_for_command(device, saved.settings.device)
        saved.move_to(target_device)
        mixture = saved.mixture
        is_conditional = saved.settings.conditional
        owner = saved.worker if mixture is None else mixture.cell
        home = run if owner is None else run / f"w{owner}"

        def passes(count: int, random: torch.Generator) -> Iterator[tuple[Generate, torch.Tensor]]:
            if mixture is None:
                return ((saved.generate, latents) for latents in saved.latents(count, random))
            return (
                (functools.partial(run_generator, network), latents)
                for network, latents in mixture.passes(count, random)
            )

        origin = f"of worker {saved.worker} after {saved.settings.unit} {saved.step}"
        if mixture is not None:
            origin = f"of a mixture of {len(mixture.networks)}" + ("" if owner is None else f" by cell {owner}")
        return cls(
            saved.settings,
            origin=origin,
            worker=owner,
            sample_shape=saved.sample_shape,
            classes=_class_names(run, home, saved) if is_conditional else (),
            drawn=tuple(saved.drawn_classes) if is_conditional else (0,),
            data_digest=saved.data_digest,
            passes=passes,
            device=target_device,
        )

    @torch.no_grad()
    def batches(self, count: int, seed: int, labels: Sequence[int], balanced: bool = True) -> Iterator[Batch]:
        """Yield `count` samples that cycle through these labels.

        Args:
            balanced: whether the cycle continues from batch to batch. Without `--dataset` it restarts in each, so that
                a seed gives the same samples as in earlier releases.
        """
        cycle = torch.tensor(labels)
        done = 0
        for generate, latents in self.passes(count, torch.Generator().manual_seed(seed)):
            batch_labels = cycle[(torch.arange(len(latents)) + (done if balanced else 0)) % len(cycle)]
            yield Batch(generate(latents, batch_labels if self.classes else None), batch_labels)
            done += len(latents)

    def label_of(self, text: str, note: Callable[[str], None]) -> int:
        """Resolve `--class` to a label, given the class's index, its name, or the name of its folder.

        Args:
            note: called with a warning if an index is also the name of another class.

        Raises:
            UsageError: there is no such class, or the generator has not been trained on it.
        """
        where = f"--class {shown(text)}"
        if not self.classes:
            raise UsageError(f"{where}: the generator has no classes, because the run is not conditional; leave it out")

        indices = range(len(self.classes))
        named = self._find_by_name(text)
        label = _parse_int(text)
        if label is not None and label in indices:
            if named not in (None, label):
                note(f"{where} is the index of the class {self.classes[label]}; the class {text} is --class {named}")
        elif named is None:
            raise UsageError(f"{where}: the generator's classes are 0 to {indices[-1]}, or by name {few(self.classes)}")
        elif label is not None and any(_parse_int(self.classes[one]) in set(indices) - {one} for one in indices):
            # With the names 1, 2, 3 a loop over them would get the classes 2, 3, 3.
            raise UsageError(f"{where}: a number is an index, from 0 to {indices[-1]}; this class is --class {named}")
        else:
            label = named

        if label not in self.drawn:
            known = few([self.classes[one] for one in self.drawn])
            raise UsageError(f"{where}: no site has trained on {self.classes[label]}; choose one of {known}")
        return label

    def _find_by_name(self, text: str) -> int | None:
        """Return the class with this name or folder; case matters only if it distinguishes two classes."""
        for names in (self.classes, safe_folder_names(self.classes)):
            if same := [label for label, name in enumerate(names) if normal(name) == normal(text)]:
                return same[0]
        matches = [
            label for label, name in enumerate(self.classes) if normal(name.casefold()) == normal(text.casefold())
        ]
        return matches[0] if len(matches) == 1 else None


def _class_names(run: Path, home: Path, saved: Saved) -> tuple[str, ...]:
    """Return the class names from the run's records or an export, without reading data; else the indices."""
    names = named_classes.from_records(run, home, saved.classes) if run.is_dir() else saved.class_names
    return tuple(map(shown, names)) or tuple(map(str, range(saved.classes)))


def _parse_int(text: str) -> int | None:
    try:
        return int(text)
    except ValueError:
        return None
