"""What determines a generated sample: a row of arrays, which an .npz file stores under these names.

| name | for each sample | present |
| --- | --- | --- |
| `latents` | float32 (latent,), after any truncation | always |
| `labels` | the class; 0 without classes | always, but stored only with classes |
| `members` | the index of its generator | for a mixture |
| `batch_ids` | consecutive rows with one id are one batch, whose noise it seeds | for samples of `--count` |
| `blends`, `next_labels`, `next_members` | how far it is towards another class or member | in a loop that needs it |

A file may also name the classes of its labels, in `class_names`, and the image that each row reconstructs, in `files`.
"""

import os
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch

from degan.data.names import error_line, few
from degan.errors import UsageError

Inputs = dict[str, torch.Tensor]

_NAMES = "latents", "labels", "members", "batch_ids", "blends", "next_labels", "next_members"
_FLOAT_NAMES = "latents", "blends"
_TEXT_NAMES = "class_names", "files"


class StoredInputs(NamedTuple):
    """The rows of a file. Either list of names may be empty."""

    inputs: Inputs
    class_names: tuple[str, ...]
    files: tuple[str, ...]


def rows_of(inputs: Inputs, rows: slice) -> Inputs:
    return {name: values[rows] for name, values in inputs.items()}


def latents_of_seeds(seeds: Sequence[int], latent: int) -> torch.Tensor:
    """Return float32 (seeds, latent) as StyleGAN draws them. NumPy guarantees this stream in all its versions."""
    random = np.random.RandomState()
    latents = np.empty((len(seeds), latent), np.float32)
    for row, seed in enumerate(seeds):
        random.seed(seed)
        latents[row] = random.randn(latent)
    return torch.from_numpy(latents)


def read(source: Any, latent: int, where: str) -> StoredInputs:
    """Read a file, a mapping of arrays, or one array of latents. Other arrays than those above are ignored.

    Args:
        where: the option in a message.

    Raises:
        UsageError: there are no latents of this size, or another array does not fit them.
    """
    try:
        arrays = _load(source)
    except OSError as error:
        raise UsageError(f"{where} cannot be read ({error.strerror}); name an .npz file with `latents`") from None
    except (ValueError, TypeError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        cause = "not a NumPy file of numbers" if "pickle" in str(error) else error_line(error)
        raise UsageError(f"{where} cannot be read ({cause}); expected an .npz file with `latents`") from None
    if "latents" not in arrays:
        raise UsageError(f"{where} has no array `latents`; write one with degan generate or degan project")

    arrays["latents"] = np.atleast_2d(arrays["latents"])
    count, *shape = arrays["latents"].shape
    if not count or shape != [latent]:
        raise UsageError(
            f"{where} has latents of the shape {arrays['latents'].shape}, and this generator takes (N, {latent}); "
            "use the model that they were made for"
        )
    class_names, files = (tuple(map(str, arrays.pop(name, np.empty(0)).ravel())) for name in _TEXT_NAMES)
    inputs = {name: _as_tensor(name, array, count, where) for name, array in arrays.items()}
    # The user may have selected rows of the other arrays only.
    return StoredInputs(inputs, class_names, files if len(files) == count else ())


def check_indices(inputs: Inputs, name: str, known: Sequence[int], where: str) -> None:
    """Refuse labels or members that the generator does not have. Raises UsageError."""
    for key in (name, f"next_{name}"):
        if key in inputs and (unknown := set(inputs[key].tolist()) - set(known)):
            raise UsageError(
                f"{where} has {min(unknown)} in `{key}`, and this generator has {few(list(map(str, known)))}; "
                "use the model that the latents were made for"
            )


def _load(source: Any) -> dict[str, np.ndarray]:
    if isinstance(source, str | os.PathLike):
        with open(Path(source).expanduser(), "rb") as file:
            return _load(np.load(file, allow_pickle=False))
    if not isinstance(source, Mapping):
        source = {"latents": source}
    return {name: _as_array(source[name]) for name in (*_NAMES, *_TEXT_NAMES) if name in source}


def _as_array(values: Any) -> np.ndarray:
    return values.numpy(force=True) if isinstance(values, torch.Tensor) else np.atleast_1d(values)


def _as_tensor(name: str, array: np.ndarray, count: int, where: str) -> torch.Tensor:
    if name != "latents" and array.shape != (count,):
        raise UsageError(
            f"{where} has {count:,} latents, but `{name}` of the shape {array.shape}; take the same rows of each array"
        )
    if name not in _FLOAT_NAMES:
        if array.dtype.kind not in "iu":
            raise UsageError(f"{where} has `{name}` of {array.dtype}; expected integers")
        return torch.from_numpy(array.astype(np.int64))

    if array.dtype.kind not in "iuf" or not (np.abs(array) <= np.finfo(np.float32).max).all():
        raise UsageError(f"{where} has invalid values in `{name}`; expected finite numbers")
    return torch.from_numpy(array.astype(np.float32, order="C"))
