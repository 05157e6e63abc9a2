"""The implementation of `degan predict` and of `Run.predict`."""

import contextlib
import itertools
import math
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.console import Console
from rich.progress import Progress

from degan import user_code
from degan.data.custom.forms import to_array
from degan.data.names import few, shown
from degan.errors import DataError, UsageError
from degan.storage.artifacts.description import Description, TrainingOrigin
from degan.storage.runs.folder import worker_folders
from degan.storage.runs.model_names import Name
from degan.trained.as_called import OUTPUTS
from degan.trained.prediction import output
from degan.trained.prediction.inputs import Arguments, Inputs, NamedSamples
from degan.trained.prediction.predictor import PROBABILITIES, BatchOutputs, Predictor
from degan.utils.atomic import write_atomically
from degan.utils.pacing import Pacer


@dataclass(frozen=True)
class Request:
    """A prediction request.

    Attributes:
        model: a run folder or an export.
        inputs: files and folders; or arrays by their keys.
        out: the output file; None keeps the predictions in memory.
        as_samples: whether degan reads the files itself, although the user's `dataset` takes a root.
    """

    model: Path
    inputs: Sequence[Path] | Mapping[str, Any]
    out: Path | None = None
    worker: int | None = None
    name: Name | None = None
    device: str | None = None
    window: Sequence[float] | None = None
    as_samples: bool = False


@dataclass
class Predictions:
    """The outputs of a model, in the order of `files`.

    Attributes:
        training: the origin of the model that made the predictions.
        classes: a classifier's class names, in the order of the columns of `probabilities`; else empty.
        files: the name of each sample: `a.png`, and `volume.nii#12` for one of several in a file.
        predictions: a classifier's class for each sample.
        outputs: by name, the arrays of any other model, as in its .npz file; empty if they were written to a file.
        failed: by name, why a file or a sample has no prediction.
        notes: further messages for the user.
    """

    training: TrainingOrigin
    classes: tuple[str, ...]
    files: list[str] = field(default_factory=list, repr=False)
    predictions: list[str] = field(default_factory=list, repr=False)
    probabilities: np.ndarray | None = field(default=None, repr=False)
    outputs: dict[str, Any] = field(default_factory=dict, repr=False)
    count: int = 0
    failed: dict[str, str] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


def as_inputs(given: Any) -> Sequence[Path] | Mapping[str, Any]:
    """Convert a path, a list of paths, an array or a dict of arrays to `Request.inputs`. Raises UsageError."""
    if isinstance(given, Mapping) or hasattr(given, "__array__"):
        return given if isinstance(given, Mapping) else {"": given}
    paths = list(given) if isinstance(given, Iterable) and not isinstance(given, str) else [given]
    if not paths or not all(isinstance(one, str | os.PathLike) for one in paths):
        raise UsageError("inputs: expected a file or a folder, a list of them, an array, or a dict of arrays")
    return [Path(one).expanduser() for one in paths]


def predict(request: Request, keeps_answers: bool) -> Predictions:
    """Apply a model, and write `request.out` atomically.

    Args:
        keeps_answers: whether the result holds the predictions; otherwise it only counts them.

    Raises:
        UsageError: the model or the request cannot be used, or no sample can be read; nothing is written.
    """
    _check(request)
    predictor = Predictor.load(request.model, request.worker, request.name, request.device)
    if request.window is not None:
        predictor.use_window((float(request.window[0]), float(request.window[1])))
    described, out = predictor.described, request.out
    is_classifier = described.kind == "classifier"
    if out is not None and out.suffix.lower() == ".csv" and not is_classifier:
        raise UsageError(f"--out {out}: a .csv file needs a classifier; use --out {out.with_suffix('.npz')}")

    classes = (described.class_names or tuple(map(str, range(described.classes)))) if is_classifier else ()
    result = Predictions(described.training, classes)
    inputs = Inputs(described, predictor.parameters)
    collected: list[BatchOutputs] = []

    def batches() -> Iterator[tuple[list[str], BatchOutputs]]:
        samples = read_samples(request, described, inputs, [] if out is None else [out])
        with progress("predicting") as show:
            for names, outputs in _predict_batches(predictor, samples, inputs):
                result.count += len(names)
                show(inputs.done, result.count)
                if keeps_answers:
                    result.files += names
                    collected.extend([outputs] if is_classifier or out is None else [])
                yield names, outputs
        if not result.count:
            raise no_samples_error(inputs)

    # Seed the user's code for reproducibility, and restore the caller's random generators afterwards.
    with user_code.fixed_seed():
        if out is None:
            for _ in batches():
                pass
        else:
            write = output.write_table if out.suffix.lower() == ".csv" else output.write_arrays
            out.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(out, lambda file: write(file, batches(), classes))

    if collected:
        _store_outputs(result, collected)
    result.failed = inputs.failed
    result.notes = input_notes(request, described, inputs)
    if unseen := described.training.unseen:
        how = " alone," if described.training.is_alone else ""
        result.notes.append(f"this model has trained{how} without any {few(unseen)}, so it cannot recognise these")
    if is_classifier and not described.class_names:
        result.notes.append("the run does not record the names of its classes, so they are numbered; see data.classes")
    return result


def _check(request: Request) -> None:
    out = request.out
    if out is not None and (out.suffix.lower() not in output.KINDS or out.is_dir()):
        raise UsageError(f"--out {out}: expected a file that ends with {' or '.join(output.KINDS)}")
    check_inputs(request)
    if out is not None and output.is_other_table(out):
        raise UsageError(f"--out {out} is a table of something other than predictions; choose another name")


def check_inputs(request: Request) -> None:
    """Refuse an invalid window, a missing input, and an output that is an input. Raises UsageError."""
    window, out = request.window, request.out
    if window is not None and not (len(window) == 2 and -math.inf < window[0] < window[1] < math.inf):
        raise UsageError("--window: expected the lowest and the highest value, such as -160 240; not centre and width")
    for path in () if isinstance(request.inputs, Mapping) else request.inputs:
        if not path.exists():
            raise UsageError(f"there is no {shown(path)}; name the file or the folder with the new data")
        if out is not None and out.exists() and out.samefile(path):
            raise UsageError(f"--out {out} would replace the input; choose another name")


def read_samples(request: Request, described: Description, inputs: Inputs, outputs: Sequence[Path]) -> NamedSamples:
    """The samples of the request's inputs, without the files that the command itself writes."""
    if isinstance(request.inputs, Mapping):
        return inputs.read_memory({key: to_array(one) for key, one in request.inputs.items()})
    make = user_code.optional_part("dataset") if described.preprocessing.origin == "dataset" else None
    if make is not None and make.root is not None and not request.as_samples:
        return inputs.read_dataset(make, request.inputs, has_prefix=len(request.inputs) > 1)
    if described.preprocessing.origin == "dataset" and described.sample_shape:
        inputs.notes.append("your dataset has not read these files; they are treated as samples that it would give")
    return inputs.read_paths(request.inputs, outputs)


def _predict_batches(
    predictor: Predictor, samples: NamedSamples, inputs: Inputs
) -> Iterator[tuple[list[str], BatchOutputs]]:
    """Yield the outputs by batch. A sample with non-finite probabilities fails, since it would get the first class."""

    def form(named: tuple[str, Any]) -> list[tuple[str, torch.Size, torch.dtype]]:
        arguments = named[1] if isinstance(named[1], Arguments) else {}
        return [(name, one.shape, one.dtype) for name, one in arguments.items()]

    for _, group in itertools.groupby(samples, form):
        while batch := list(itertools.islice(group, predictor.batch_size)):
            names = [name for name, _ in batch]
            outputs = predictor.answers([sample for _, sample in batch])
            if predictor.described.kind == "classifier":
                is_finite = np.asarray(np.isfinite(outputs[PROBABILITIES]).all(axis=1))
                failed = itertools.compress(names, ~is_finite)
                inputs.failed |= dict.fromkeys(failed, "the model's outputs are not finite; has its training diverged?")
                names = list(itertools.compress(names, is_finite))
                outputs = {PROBABILITIES: outputs[PROBABILITIES][is_finite]}
            else:
                rows = zip(names, outputs[OUTPUTS], strict=True)
                not_finite = [name for name, row in rows if not np.isfinite(row).all()]
                inputs.remarks.add("with outputs that are not finite; is a value missing?", *not_finite)
            if names:
                yield names, outputs


def _store_outputs(result: Predictions, collected: list[BatchOutputs]) -> None:
    if result.classes:
        result.probabilities = np.concatenate([outputs[PROBABILITIES] for outputs in collected])
        result.predictions = [result.classes[label] for label in result.probabilities.argmax(axis=1)]
        return
    for key in (key for key in collected[0] if all(key in outputs for outputs in collected)):
        arrays = [outputs[key] for outputs in collected]
        is_uniform = len({array.shape[1:] for array in arrays}) == 1
        result.outputs[key] = np.concatenate(arrays) if is_uniform else [row for array in arrays for row in array]


def no_samples_error(inputs: Inputs) -> DataError:
    if not inputs.failed:
        reason, (_, example) = next(iter(inputs.left_out.items()))
        return DataError(f"no usable sample ({reason}: {example}); name other files")
    (name, reason) = next(iter(inputs.failed.items()))
    more = len(inputs.failed) - 1
    return DataError(f"{shown(name)}: {reason}" + (f" (and none of the {more:,} others can be used)" if more else ""))


def input_notes(request: Request, described: Description, inputs: Inputs) -> list[str]:
    """The messages about how the inputs have been read."""

    def counted(count: int, example: str) -> str:
        return example + (f" and {count - 1:,} more" if count > 1 else "")

    notes = [
        *inputs.notes,
        *inputs.remarks.as_remarks(),
        *(f"left out, {reason}: {counted(*entry)}" for reason, entry in inputs.left_out.items()),
    ]
    for kind in sorted(inputs.preprocessor.kinds_by_site) if request.worker is None else ():
        has_sites = request.model.is_dir() and len(worker_folders(request.model)) > 1
        notes.append(
            f"{kind} are scaled by {described.preprocessing.scales[kind]}, as at worker {described.training.worker}, "
            "but each site has trained with its own range; for another site's images, "
            + ("add its --worker N" if has_sites else "give its range as --window LOW HIGH")
        )
    if request.window is not None and not inputs.preprocessor.has_scaled:
        notes.append("--window is not applied: no input has values that degan scales by a range")
    if request.as_samples and described.preprocessing.origin != "dataset":
        notes.append("--as-samples has no effect, because the model has no custom dataset; leave it out")
    return notes


@contextlib.contextmanager
def progress(activity: str) -> Iterator[Callable[[float, int], None]]:
    """Yield a callback that takes the completed fraction and the number of samples; it writes to standard error."""
    if sys.stderr.isatty():
        with Progress(console=Console(stderr=True), transient=True, redirect_stdout=False) as bar:
            task = bar.add_task(activity, total=1)
            yield lambda done, count: bar.update(task, completed=done, description=f"{count:,} samples")
        return
    pacer = Pacer(time.monotonic)

    def line(done: float, count: int) -> None:
        if pacer.is_due():
            print(f"{activity}: {done:.0%}, {count:,} samples", file=sys.stderr, flush=True)

    yield line
