"""Draws labelled samples from a run's stored generator or mixture, and resolves the names of its classes."""

import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from degan.data.base import Batch
from degan.data.names import few, normal, shown
from degan.data.proportions import generated_shape
from degan.data.units import Units, has_wide_files
from degan.errors import UsageError
from degan.models.class_mixture import ClassMixture, with_member_of
from degan.models.private_generator import Generator as PrivateGenerator
from degan.settings import Experiment
from degan.storage.artifacts.class_names import safe_folder_names
from degan.storage.artifacts.description import Description
from degan.storage.artifacts.rebuilding import run_generator
from degan.storage.runs.folder import METRICS, recorded_classes
from degan.storage.runs.likeness import summary
from degan.storage.runs.lines import read_lines
from degan.storage.runs.model_names import Name
from degan.synthetic.interpolation import slerp
from degan.synthetic.options import DrawOptions
from degan.trained.saved import Saved
from degan.training.device import pick_for_command
from degan.training.random_generators import CPU
from degan.utils.seeds import spawn_seed

_PATH_BATCH_SIZE = 256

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
        device: the generator's device; its samples stay there, and their labels are on the CPU.
        units: the units of its training images; None for 8 bits, and if they are unknown.
        units_caveat: why the samples of wide images lack units, or why these are doubtful; "" if there is no reason.
        truncation: the factor of all latents; a lower one gives more typical and less varied samples.
        is_mixture: whether the latents also select one of several generators.
        likeness: the DINOv2 metrics that the run has recorded for it, as sentences.
        aspect: the proportions of its training images, if they were stretched.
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
    units: Units | None = None
    units_caveat: str = ""
    truncation: float = 1.0
    is_mixture: bool = False
    likeness: Sequence[str] = ()
    aspect: float | None = None

    @property
    def written_shape(self) -> tuple[int, ...]:
        """The shape in which the user gets a sample. The checks take `sample_shape`."""
        return generated_shape(self.sample_shape, self.aspect)

    @classmethod
    def load(
        cls,
        run: Path,
        worker: int | None,
        model: Name | None = None,
        device: str | None = None,
        step: int | None = None,
    ) -> StoredGenerator:
        """Load a run's generator; see `Saved.load`, and `pick_for_command` for the device. Raises UsageError."""
        return cls.of(Saved.load(run, worker, model, step), run, device)

    @classmethod
    def of(cls, saved: Saved, run: Path, device: str | None = None) -> StoredGenerator:
        """Like `load`, for a model of `run` that has been loaded."""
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
            units=saved.description.units or None,
            units_caveat=_units_caveat(saved.description),
            is_mixture=mixture is None and isinstance(saved.network, ClassMixture),
            likeness=_recorded_likeness(run, saved),
            aspect=saved.description.preprocessing.aspect,
        )

    def with_options(self, options: DrawOptions) -> StoredGenerator:
        """Return a copy with their truncation and bit depth."""
        truncated = replace(self, truncation=options.truncation)
        return replace(truncated, units=None, units_caveat="") if options.as_8_bits else truncated

    @torch.no_grad()
    def batches(self, count: int, seed: int, labels: Sequence[int], balanced: bool = True) -> Iterator[Batch]:
        """Yield `count` samples that cycle through these labels.

        Args:
            balanced: whether the cycle continues from batch to batch. Without `--dataset` it restarts in each, so that
                a seed gives the same samples as in earlier releases.
        """
        for generate, latents, batch_labels in self._labelled_passes(count, seed, labels, balanced):
            yield self._draw(generate, latents * self.truncation, batch_labels)

    @torch.no_grad()
    def paths(self, count: int, steps: int, seed: int, labels: Sequence[int]) -> Iterator[Batch]:
        """Yield `count` interpolations of `steps` samples, from each sample of `batches` to a new one of its class."""
        random = torch.Generator().manual_seed(spawn_seed(seed, "interpolation"))
        for generate, starts, path_labels in self._labelled_passes(count, seed, labels, balanced=False):
            for start, label in zip(starts, path_labels, strict=True):
                end = torch.randn(len(start), generator=random)
                for first in range(0, steps, _PATH_BATCH_SIZE):
                    fractions = torch.arange(first, min(first + _PATH_BATCH_SIZE, steps)) / (steps - 1)
                    latents = slerp(start, end, fractions) * self.truncation
                    if self.is_mixture:
                        latents = with_member_of(start * self.truncation, latents)
                    yield self._draw(generate, latents, label.repeat(len(latents)))

    def _draw(self, generate: Generate, latents: torch.Tensor, labels: torch.Tensor) -> Batch:
        return Batch(generate(latents, labels if self.classes else None), labels)

    def _labelled_passes(
        self, count: int, seed: int, labels: Sequence[int], balanced: bool
    ) -> Iterator[tuple[Generate, torch.Tensor, torch.Tensor]]:
        cycle = torch.tensor(labels)
        done = 0
        for generate, latents in self.passes(count, torch.Generator().manual_seed(seed)):
            yield generate, latents, cycle[(torch.arange(len(latents)) + (done if balanced else 0)) % len(cycle)]
            done += len(latents)

    def label_of(self, text: str, note: Callable[[str], None], option: str = "--class ") -> int:
        """Resolve `--class` to a label, given the class's index, its name, or the name of its folder.

        Args:
            note: called with a warning if an index is also the name of another class.
            option: what precedes the class in a message.

        Raises:
            UsageError: there is no such class, or the generator has not been trained on it.
        """
        where = f"{option}{shown(text)}"
        if not self.classes:
            raise UsageError(f"{where}: the generator has no classes, because the run is not conditional; leave it out")

        indices = range(len(self.classes))
        named = self._find_by_name(text)
        label = _parse_int(text)
        if label is not None and label in indices:
            if named not in (None, label):
                note(f"{where} is the index of the class {self.classes[label]}; the class {text} is {option}{named}")
        elif named is None:
            raise UsageError(f"{where}: the generator's classes are 0 to {indices[-1]}, or by name {few(self.classes)}")
        elif label is not None and any(_parse_int(self.classes[one]) in set(indices) - {one} for one in indices):
            # With the names 1, 2, 3 a loop over them would get the classes 2, 3, 3.
            raise UsageError(f"{where}: a number is an index, from 0 to {indices[-1]}; this class is {option}{named}")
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


def _recorded_likeness(run: Path, saved: Saved) -> list[str]:
    if "dinov2" not in saved.settings.run.metrics or not saved.is_as_recorded or not (run / METRICS).is_file():
        return []
    lines = read_lines(run / METRICS)
    return summary(line for line in lines if (line.get("worker"), line.get("step")) == (saved.worker, saved.step))


def _units_caveat(described: Description) -> str:
    steps = described.preprocessing
    if described.units and steps.by_site:
        return "the window is that of this worker's site, and other sites may have trained with others; set data.window"
    if not described.units and has_wide_files(steps):
        return (
            "the samples have 8 bits, because the model records no single window for all its training images; for "
            "their own units, train on one format with data.window, and name the run or a new export"
        )
    return ""


def _class_names(run: Path, home: Path, saved: Saved) -> tuple[str, ...]:
    """Return the class names from the run's records or an export, without reading data; else the indices."""
    names = recorded_classes(run, home, saved.classes) if run.is_dir() else saved.class_names
    return tuple(map(shown, names)) or tuple(map(str, range(saved.classes)))


def _parse_int(text: str) -> int | None:
    try:
        return int(text)
    except ValueError:
        return None
