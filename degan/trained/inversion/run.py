"""The implementation of `degan project` and of `Run.project`."""

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
import torch

from degan import user_code
from degan.data import generated
from degan.data.declared import find_class_index
from degan.data.names import few, shown
from degan.data.proportions import resized_to
from degan.errors import CacheError, UsageError, WeightsError, os_errors
from degan.settings.schema.models import RESNET, Projected
from degan.storage.artifacts.image_grids import to_uint8
from degan.trained.inversion import output
from degan.trained.inversion.distance import Distance
from degan.trained.inversion.generator import Differentiable
from degan.trained.inversion.options import ProjectOptions
from degan.trained.inversion.search import Search
from degan.trained.prediction import run as prediction
from degan.trained.prediction.inputs import Inputs, NamedSamples, Parameters
from degan.trained.prediction.run import Request
from degan.trained.saved import Saved
from degan.trained.synthetic.drawing import StoredGenerator
from degan.training.device import device_memory
from degan.training.device.random_generators import seeded

Note = Callable[[str], None]


class Projection(NamedTuple):
    """The arrays of the .npz file, the number of images that have no latent, and `StoredGenerator.origin`."""

    arrays: dict[str, np.ndarray]
    failed: int
    origin: str


class _Target(NamedTuple):
    name: str
    image: torch.Tensor
    label: int | None


@device_memory.explain_oom("projecting", "add --device cpu")
@torch.inference_mode(False)
@torch.enable_grad()
def project(request: Request, options: ProjectOptions, note: Note, label_option: str = "--class ") -> Projection:
    """Project the request's images, and write its output atomically.

    Args:
        note: called with each message for the user.
        label_option: what precedes the class in a message.

    Raises:
        UsageError: the model or the request cannot be used, or no image can be read; nothing is written.
    """
    written = _outputs(request)
    saved = Saved.load(request.model, request.worker, request.name, options.step)
    sampler = StoredGenerator.of(saved, request.model, request.device)
    if len(saved.sample_shape) != 3:
        raise UsageError(f"the samples of {request.model} are not images; name a generator of images")
    if options.class_folders and not sampler.classes:
        raise UsageError("class folders need a generator with classes, and this one has none; leave out the option")
    label = None if options.label is None else sampler.label_of(options.label, note, label_option)

    described = saved.description
    if request.window is not None:
        steps = described.preprocessing.with_window((float(request.window[0]), float(request.window[1])))
        described = msgspec.structs.replace(described, preprocessing=steps)
    inputs = Inputs(described, lambda: Parameters(()))
    targets = _targets(prediction.read_samples(request, described, inputs, written), label)
    if options.class_folders or (sampler.classes and label is None and not isinstance(request.inputs, Mapping)):
        targets = _with_folder_labels(targets, request, sampler, inputs, options.class_folders)

    with seeded(options.seed, sampler.device):
        generator = Differentiable(saved, sampler.device)
        distance = _distance(saved, options.pixels_only, note)
    search = Search(generator, distance, int(options.iterations), int(options.seed))
    rows: list[dict[str, np.ndarray]] = []
    pairs: list[np.ndarray] = []
    with prediction.progress("projecting") as show, _deterministic_convolutions():
        count = guessed = 0
        for batch in itertools.batched(targets, generator.batch_size * len(sampler.renderer.members), strict=False):
            arrays, tiles = _project_batch(batch, search, sampler)
            rows.append(arrays)
            pairs.extend(tiles[: output.max_pairs(sampler.written_shape) - len(pairs)])
            count += len(batch)
            guessed += sum(one.label is None for one in batch)
            show(inputs.done, count)
    if not rows:
        raise prediction.no_samples_error(inputs)

    arrays = {name: np.concatenate([row[name] for row in rows]) for name in rows[0]}
    if sampler.classes:
        arrays["class_names"] = np.array(sampler.classes, np.str_)
    if request.out is not None:
        with os_errors(f"cannot write {request.out}"):
            output.write(request.out, arrays, np.stack(pairs))
        _record(saved, written, note)
        if len(pairs) < count:
            note(f"{output.pairs_path(request.out)} shows only the first {len(pairs):,} pairs")
    if sampler.classes and label is None and 0 < guessed < count:
        note(f"{guessed:,} of {count:,} images are in no folder with a class's name, and have the class that fits best")
    for line in prediction.input_notes(request, described, inputs):
        note(line)
    for name, why in inputs.failed.items():
        note(f"no latent for {shown(name)}: {why}")
    return Projection(arrays, len(inputs.failed), sampler.origin)


def _outputs(request: Request) -> list[Path]:
    """Check the paths before the long search, and return the files to write. Raises UsageError."""
    prediction.check_inputs(request)
    if request.out is None:
        return []
    output.check_writable(request.out)
    return [request.out, output.pairs_path(request.out)]


def _distance(saved: Saved, pixels_only: bool, note: Note) -> Distance:
    model = saved.settings.model
    if not pixels_only and saved.sample_shape[0] in (1, 3):
        try:
            return Distance(model.features if isinstance(model, Projected) else RESNET)
        except (WeightsError, CacheError) as error:
            note(f"only the pixels are compared, because {error}")
    return Distance()


def _targets(samples: NamedSamples, label: int | None) -> Iterator[_Target]:
    while True:
        # For each image, so that a custom dataset's random transforms do not depend on the earlier images.
        with user_code.fixed_seed():
            sample = next(samples, None)
        if sample is None:
            return
        yield _Target(*sample, label)


def _with_folder_labels(
    targets: Iterator[_Target], request: Request, sampler: StoredGenerator, inputs: Inputs, is_required: bool
) -> Iterator[_Target]:
    """Give each image the class of the innermost folder that is named after one.

    Args:
        is_required: whether an image without one fails. Only then do the folders above the inputs count, whose names
            may be a coincidence.
    """
    # The names are relative to a single input.
    root = Path()
    if not isinstance(request.inputs, Mapping) and len(request.inputs) == 1:
        root = request.inputs[0] if request.inputs[0].is_dir() else request.inputs[0].parent

    given = [] if isinstance(request.inputs, Mapping) else [Path(os.path.abspath(one)) for one in request.inputs]
    tops = {one if one.is_dir() else one.parent for one in given}

    for target in targets:
        folders = list(Path(os.path.abspath(root / target.name)).parents)
        if not is_required:
            folders = [one for one in folders if not tops.isdisjoint((one, *one.parents))]
        labels = (find_class_index(sampler.classes, shown(one.name), sampler.settings.data) for one in folders)
        label = next((one for one in labels if one is not None), None)
        if label in sampler.drawn:
            yield target._replace(label=label)
        elif not is_required:
            yield target
        else:
            known = few([sampler.classes[one] for one in sampler.drawn])
            inputs.failed[target.name] = f"its folder is not named after one of the generator's classes, {known}"


def _project_batch(
    batch: Sequence[_Target], search: Search, sampler: StoredGenerator
) -> tuple[dict[str, np.ndarray], np.ndarray]:
    """Return the rows of the .npz file, and each image beside its reconstruction."""
    images = torch.stack([one.image for one in batch]).float()
    found = search.find(images, [one.label for one in batch])
    samples = torch.cat([one.samples for one in sampler.renderer.render(found)]).float().cpu()
    errors = 127.5 * np.sqrt((samples - images).square().flatten(1).numpy().mean(axis=1))
    if not np.isfinite(errors).all():
        raise UsageError("the generator's samples are not finite; if its training has diverged, choose an earlier step")

    if not sampler.classes:
        del found["labels"]
    if len(sampler.renderer.members) == 1:
        del found["members"]
    arrays = {name: values.numpy() for name, values in found.items()}
    arrays |= {"files": np.array([one.name for one in batch], np.str_), "errors": errors}
    shown_pair = [resized_to(one, sampler.written_shape) for one in (images, samples)]
    return arrays, to_uint8(torch.cat(shown_pair, dim=3))


def _record(saved: Saved, files: Sequence[Path], note: Note) -> None:
    try:
        generated.record(saved.settings.data, files)
    except OSError as error:
        note(f"a run may train on the pairs, as data.root cannot record them ({error.strerror}); move them out of it")


@contextlib.contextmanager
def _deterministic_convolutions() -> Iterator[None]:
    """By default cuDNN may sum a gradient in any order, and the search would amplify the difference."""
    before = torch.backends.cudnn.deterministic
    torch.backends.cudnn.deterministic = True
    try:
        yield
    finally:
        torch.backends.cudnn.deterministic = before
