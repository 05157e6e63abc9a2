"""Draws labelled samples from a run's stored generator or mixture, and resolves the names of its classes."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import torch

from degan.data.names import few, normal, shown
from degan.data.proportions import generated_shape
from degan.data.units import Units, has_wide_files
from degan.errors import UsageError
from degan.models.private_generator import Generator as PrivateGenerator
from degan.settings import Experiment
from degan.storage.artifacts.class_names import safe_folder_names
from degan.storage.artifacts.description import Description
from degan.storage.artifacts.samples import Generated
from degan.storage.runs.folder import METRICS, recorded_classes
from degan.storage.runs.likeness import summary
from degan.storage.runs.lines import read_lines
from degan.storage.runs.model_names import Name
from degan.trained.saved import Saved
from degan.trained.synthetic.inputs import Inputs, StoredInputs, check_indices, latents_of_seeds, rows_of
from degan.trained.synthetic.interpolation import arc, loop
from degan.trained.synthetic.options import DrawOptions
from degan.trained.synthetic.rendering import Renderer
from degan.training.device.choice import pick_for_command
from degan.training.device.random_generators import CPU
from degan.utils.seeds import spawn_seed


@dataclass(frozen=True)
class StoredGenerator:
    """A stored generator.

    Attributes:
        origin: a description that completes "samples ...".
        worker: the worker that it belongs to; None for an ensemble.
        classes: the names of all classes; empty if the generator is not conditional.
        drawn: the classes that it has been trained on; (0,) if it is not conditional.
        data_digest: the digest of the training data; None if the run does not record it.
        passes: yields random `latents` for a number of samples in batches; with `members` if they do not select these.
        device: the generator's device; its samples stay there, and their labels are on the CPU.
        units: the units of its training images; None for 8 bits, and if they are unknown.
        units_caveat: why the samples of wide images lack units, or why these are doubtful; "" if there is no reason.
        truncation: the factor of all latents; a lower one gives more typical and less varied samples.
        likeness: the DINOv2 metrics that the run has recorded for it, as sentences.
        aspect: the proportions of its training images, if they were stretched.
        has_copies: whether the run has found that it copies training images.
        is_export: whether it comes from an export, which does not locate the training data.
    """

    settings: Experiment
    origin: str
    worker: int | None
    sample_shape: tuple[int, ...]
    classes: tuple[str, ...]
    drawn: tuple[int, ...]
    data_digest: str | None
    passes: Callable[[int, torch.Generator], Iterator[Inputs]]
    renderer: Renderer
    device: torch.device = CPU
    units: Units | None = None
    units_caveat: str = ""
    truncation: float = 1.0
    likeness: Sequence[str] = ()
    aspect: float | None = None
    has_copies: bool = False
    is_export: bool = False
    step: int = 0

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

        def passes(count: int, random: torch.Generator) -> Iterator[Inputs]:
            if mixture is None:
                return ({"latents": latents} for latents in saved.latents(count, random))
            return (
                {"latents": latents, "members": torch.full((len(latents),), mixture.networks.index(network))}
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
            renderer=Renderer(saved, target_device),
            device=target_device,
            units=saved.description.units or None,
            units_caveat=_units_caveat(saved.description),
            likeness=_recorded_likeness(run, saved),
            aspect=saved.description.preprocessing.aspect,
            has_copies=saved.description.training.has_copies is True,
            is_export=run.is_file(),
            step=saved.step,
        )

    def with_options(self, options: DrawOptions) -> StoredGenerator:
        """Return a copy with their truncation and bit depth."""
        truncated = replace(self, truncation=options.truncation)
        return replace(truncated, units=None, units_caveat="") if options.as_8_bits else truncated

    def batches(self, count: int, seed: int, labels: Sequence[int], balanced: bool = True) -> Iterator[Generated]:
        """Yield `count` samples that cycle through these labels.

        Args:
            balanced: whether the cycle continues from batch to batch. Without `--dataset` it restarts in each, so that
                a seed gives the same samples as in earlier releases.
        """
        for number, inputs in enumerate(self._labelled_passes(count, seed, labels, balanced)):
            yield from self._render_batch(inputs, spawn_seed(seed, "batch", number))

    def paths(self, count: int, steps: int, seed: int, labels: Sequence[int]) -> Iterator[Generated]:
        """Yield `count` interpolations of `steps` samples, from each sample of `batches` to a new one of its class."""
        random = torch.Generator().manual_seed(spawn_seed(seed, "interpolation"))
        for inputs in self._labelled_passes(count, seed, labels, balanced=False):
            # The truncated latent selects the member.
            starts = self.renderer.with_members(self._truncated(inputs)) | inputs
            for start in _rows(starts):
                end = torch.randn(self.renderer.latent, generator=random)
                for points, _ in arc(start, end, steps, intervals=steps - 1):
                    yield from self._render_batch(points, spawn_seed(seed, "path", *points["latents"][0].tolist()))

    def loop(self, keys: Inputs, steps: int) -> Iterator[Generated]:
        """Yield `steps` samples from each row of `keys` towards the next, and from the last towards the first."""
        for points in loop(_rows(self.renderer.with_members(keys)), steps):
            yield from self.renderer.render(points)

    def inputs_of_seeds(self, seeds: Sequence[int], label: int | None) -> Inputs:
        """Return a row for each seed. Without a label, the seed also selects the class."""
        labels = [self.drawn[seed % len(self.drawn)] if label is None else label for seed in seeds]
        latents = latents_of_seeds(seeds, self.renderer.latent)
        return self._truncated({"latents": latents, "labels": torch.tensor(labels)})

    def inputs_of_latents(self, stored: StoredInputs, label: int | None, where: str, label_option: str) -> Inputs:
        """Return stored rows for this generator. Their classes are matched by name, unless a label replaces them.

        Raises:
            UsageError: they do not fit this generator.
        """
        inputs = dict(stored.inputs)
        count = len(inputs["latents"])
        if label is not None:
            inputs = {"latents": inputs["latents"], "labels": torch.full((count,), label)}
        elif not self.classes:
            inputs.pop("next_labels", None)
            inputs["labels"] = torch.zeros(count, dtype=torch.int64)
        elif "labels" not in inputs:
            raise UsageError(f"{where} has no `labels`, and the generator has classes; add them, or {label_option}")
        elif stored.class_names and stored.class_names != self.classes:
            for name in inputs.keys() & {"labels", "next_labels"}:
                inputs[name] = self._own_labels(inputs[name], stored.class_names, where, label_option)
        if len(self.renderer.members) == 1:
            inputs = {name: values for name, values in inputs.items() if name not in ("members", "next_members")}

        check_indices(inputs, "labels", self.drawn, where)
        check_indices(inputs, "members", range(len(self.renderer.members)), where)
        return self._truncated(inputs)

    def _own_labels(self, labels: torch.Tensor, names: Sequence[str], where: str, label_option: str) -> torch.Tensor:
        """Translate the labels of another model with these class names. Raises UsageError."""
        own = {}
        for label in labels.unique().tolist():
            if not 0 <= label < len(names):
                raise UsageError(
                    f"{where} has the label {label}, but {len(names)} `class_names`; keep that array whole"
                )
            if (found := self._find_by_name(names[label])) is None:
                raise UsageError(
                    f"{where} has the class {shown(names[label])}, and this generator has {few(self.classes)}; choose "
                    f"one by {label_option}, or use the model that the latents were made for"
                )
            own[label] = found
        return torch.tensor([own[label] for label in labels.tolist()])

    def _truncated(self, inputs: Inputs) -> Inputs:
        return inputs | {"latents": inputs["latents"] * self.truncation}

    def _render_batch(self, inputs: Inputs, batch_id: int) -> Iterator[Generated]:
        return self.renderer.render(
            self._truncated(inputs) | {"batch_ids": torch.full_like(inputs["labels"], batch_id)}
        )

    def _labelled_passes(self, count: int, seed: int, labels: Sequence[int], balanced: bool) -> Iterator[Inputs]:
        cycle = torch.tensor(labels)
        done = 0
        for inputs in self.passes(count, torch.Generator().manual_seed(seed)):
            size = len(inputs["latents"])
            yield inputs | {"labels": cycle[(torch.arange(size) + (done if balanced else 0)) % len(cycle)]}
            done += size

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


def _rows(inputs: Inputs) -> list[Inputs]:
    return [rows_of(inputs, slice(row, row + 1)) for row in range(len(inputs["latents"]))]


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
