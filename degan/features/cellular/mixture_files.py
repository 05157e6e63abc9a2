"""A mixture of generators on disk: `mixture.yaml`, and one safetensors file per member beside it.

    score: 3.21                  the Frechet distance of the mixture, if it was measured
    cell: 4, generation: 60      its origin
    sample_shape: [1, 28, 28]
    members:
      - {file: mixture/4-0-60.safetensors, weight: 0.7, cell: 4, place: 0, generation: 60}

Each cell of a cellular run writes its mixture into its folder; `degan ensemble` writes a mixture of the whole grid.
The networks' settings are in the run's `experiment.yaml`, of which an ensemble has a copy.

Invariant: `mixture.yaml` names only complete files.
"""

import contextlib
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save

import degan.settings
from degan.errors import UsageError
from degan.features.cellular.coevolution.mixture import counts
from degan.models.evaluating import device_of
from degan.models.input_forms import latent_of
from degan.settings import Experiment
from degan.settings.yaml_text import dump
from degan.storage.artifacts.rebuilding import load_settings, rebuild, run_generator
from degan.utils import text_files
from degan.utils.atomic import write_atomically

FILE, FOLDER, BEST = "mixture.yaml", "mixture", "best.yaml"
NO_MIXTURE_HINT = "a run with mode.name: cellular writes it at its sync points, and other modes need no --mixture"
_BATCH_SIZE = 256


class MixtureMember(NamedTuple):
    """A generator of a mixture.

    Attributes:
        weight: the fraction of the samples that it generates.
        cell, place, generation: the cell that has it, its index there, and the generation of its last training.
        tensors: its state dict.
    """

    weight: float
    cell: int
    place: int
    generation: int
    tensors: Mapping[str, torch.Tensor]


class _MemberEntry(msgspec.Struct):
    file: str
    weight: float
    cell: int
    place: int
    generation: int


class _MixtureScore(msgspec.Struct, kw_only=True):
    """The part of `mixture.yaml` by which mixtures are compared."""

    score: float | None = None


class _MixtureFile(_MixtureScore, kw_only=True):
    cell: int | None = None
    sample_shape: tuple[int, ...]
    members: list[_MemberEntry]


def write(folder: Path, members: Sequence[MixtureMember], sample_shape: Sequence[int], **more: Any) -> None:
    """Write a mixture into a folder, replacing an earlier one.

    Args:
        more: plain values for the top of the file, such as `score`.

    Raises:
        OSError: a full disk; the earlier mixture stays.
    """
    (folder / FOLDER).mkdir(parents=True, exist_ok=True)
    entries = []
    for member in members:
        name = f"{FOLDER}/{member.cell}-{member.place}-{member.generation}.safetensors"
        # Overwrite an existing file too: a resumed run may have trained another network by then.
        write_atomically(folder / name, save({key: tensor.contiguous() for key, tensor in member.tensors.items()}))
        entries.append(_MemberEntry(name, member.weight, member.cell, member.place, member.generation))
    content = {**more, "sample_shape": list(sample_shape), "members": list(map(msgspec.structs.asdict, entries))}
    write_atomically(folder / FILE, dump(content))

    referenced = {folder / entry.file for entry in entries}
    for path in set((folder / FOLDER).glob("[0-9]*.safetensors")) - referenced:
        path.unlink(missing_ok=True)


@dataclass(frozen=True)
class Mixture:
    """A mixture loaded from disk.

    Attributes:
        weights: the members' mixture weights, which sum to 1.
        networks: the generators, in evaluation mode on the CPU.
        origins: the cell, place and generation of each member.
        score: the mixture's Frechet distance; NaN if it was not measured.
        cell: the cell that owns the mixture; None for an ensemble.
    """

    settings: Experiment
    weights: list[float]
    networks: list[torch.nn.Module]
    origins: list[tuple[int, int, int]]
    sample_shape: tuple[int, ...]
    score: float
    cell: int | None

    @classmethod
    def load(cls, run: Path, cell: int | None = None) -> Mixture:
        """Load the mixture of an ensemble or of a cell; by default the cell with the best score.

        Raises:
            UsageError: there is no mixture, or it cannot be read.
        """
        settings = load_settings(run)
        is_ensemble = cell is None and (run / FILE).is_file()
        folder = run if is_ensemble else run / f"w{best_cell(run) if cell is None else cell}"
        if settings.model is None or not (folder / FILE).is_file():
            raise UsageError(f"{folder} has no mixture yet; {NO_MIXTURE_HINT}")

        listing = _read(folder / FILE, _MixtureFile)
        files = [folder / member.file for member in listing.members]
        if not files or not all(file.resolve().is_relative_to(folder.resolve()) for file in files):
            raise _invalid_mixture_error(folder / FILE)
        try:
            networks = [_load_generator(settings, listing.sample_shape, file) for file in files]
        except UsageError:
            if _read(folder / FILE, _MixtureFile).members == listing.members:
                raise
            # The worker has written a newer mixture in the meantime.
            return cls.load(run, cell)
        return cls(
            settings,
            weights=[member.weight for member in listing.members],
            networks=networks,
            origins=[(member.cell, member.place, member.generation) for member in listing.members],
            sample_shape=listing.sample_shape,
            score=math.nan if listing.score is None else listing.score,
            cell=listing.cell,
        )

    def passes(self, total: int, random: torch.Generator) -> Iterator[tuple[torch.nn.Module, torch.Tensor]]:
        """Yield (generator, batch of latents) for `total` samples, member by member in proportion to the weights."""
        assert self.settings.model is not None, "`load` has seen that the run has a generator"
        latent = latent_of(self.networks[0], self.settings.model.latent)
        for network, count in zip(self.networks, counts(self.weights, total), strict=True):
            for start in range(0, count, _BATCH_SIZE):
                yield network, torch.randn(min(_BATCH_SIZE, count - start), latent, generator=random)

    @torch.no_grad()
    def batches(self, total: int, random: torch.Generator) -> Iterator[torch.Tensor]:
        """Yield `total` samples in batches, float32 (batch, *sample_shape) in [-1, 1], cycling through the classes."""
        for network, latents in self.passes(total, random):
            yield run_generator(network, latents)

    def measure(self, evaluator: Any, random: torch.Generator) -> Any:
        """Evaluate the mixture on as many samples as the evaluator requests."""
        batches = self.batches(evaluator.count, random)
        waiting = torch.empty(0, *self.sample_shape, device=device_of(self.networks[0]))

        def sample(count: int) -> torch.Tensor:
            nonlocal waiting
            while len(waiting) < count:
                waiting = torch.cat([waiting, next(batches)])
            samples, waiting = waiting[:count], waiting[count:]
            return samples

        return evaluator.evaluate(sample)


def write_best(run: Path) -> None:
    """Record the cell with the best mixture in `best.yaml`. Raises UsageError, OSError."""
    cell = best_cell(run)
    path = f"w{cell}/{FILE}"
    write_atomically(run / BEST, dump({"cell": cell, "score": _read(run / path, _MixtureScore).score, "mixture": path}))


def load_cell_mixtures(run: Path) -> list[Mixture]:
    """Load the cells' mixtures, in order. Raises UsageError if there is none or one is unreadable."""
    return [Mixture.load(run, cell) for cell in sorted(_scores(run))]


def best_cell(run: Path) -> int:
    """The cell whose mixture has the best score; the lowest-numbered cell if no score was measured.

    Raises:
        UsageError: no cell has a mixture.
    """
    scores = _scores(run)
    return min(scores, key=lambda cell: (scores[cell], cell))


def _scores(run: Path) -> dict[int, float]:
    """The score of each cell's mixture, infinite if it was not measured. Raises UsageError without mixtures."""
    scores = {}
    for path in run.glob(f"w[0-9]*/{FILE}"):
        with contextlib.suppress(UsageError, ValueError):
            score = _read(path, _MixtureScore).score
            scores[int(path.parent.name[1:])] = score if score is not None and math.isfinite(score) else math.inf
    if not scores:
        raise UsageError(f"{run} has no mixture yet; {NO_MIXTURE_HINT}")
    return scores


def _read[Content: _MixtureScore](path: Path, schema: type[Content]) -> Content:
    """Parse the fields of `schema` from a mixture file. Raises UsageError."""
    values = degan.settings.parse(text_files.read(path, str(path)), str(path))
    try:
        return msgspec.convert(values, schema, strict=False)
    except msgspec.ValidationError:
        raise _invalid_mixture_error(path) from None


def _invalid_mixture_error(path: Path) -> UsageError:
    return UsageError(f"{path} is not a mixture; the run rewrites it at its next sync point")


def _load_generator(settings: Experiment, shape: tuple[int, ...], path: Path) -> torch.nn.Module:
    try:
        tensors = load_file(path)
        # `places.weight` has one row per class.
        classes = len(tensors["places.weight"]) if settings.conditional else 1
        return rebuild(settings, shape, classes, tensors)
    except (OSError, SafetensorError, RuntimeError, KeyError, ValueError) as error:
        reason = " ".join(str(error).split())
        raise UsageError(f"{path} is not a generator of this run: {reason}; restore it, or resume the run") from None
