"""Imports the results of Lipizzaner's released code as an ensemble.

Its master writes one folder for each client. There `mixture.yml` has a line for each generator, and the generators are
PyTorch state dicts in the same folder:

    generator-127.0.0.1-5000.pkl: 0.25

Invariants: only weights are read, and a file that needs more than `weights_only` is refused; nothing is written before
all generators are read.

Its `four_layer_perceptron` for MNIST is exactly the model `mlp`: the same layers in the same order, with the same
slopes, latents and pixels.

Source: Schmiedlechner et al., "Lipizzaner" (arXiv:1811.12843), and its released code.
"""

import math
from pathlib import Path

import numpy as np
import torch

import degan.settings
from degan import models
from degan.errors import UsageError
from degan.features.cellular import mixture_files
from degan.features.cellular.coevolution.mixture import normalise
from degan.models.state_dict_file import read_state_dict
from degan.settings import Experiment
from degan.settings.loading import FILE as SETTINGS
from degan.utils import text_files

FILE = "mixture.yml"
SAMPLE_SHAPE = (1, 28, 28)
EXPERIMENT = {
    "name": "lipizzaner",
    "data": {"name": "mnist", "root": "~/data", "split": {"kind": "all"}},
    "model": {"name": "mlp", "latent": 64, "hidden": 256, "image_size": 28},
    "mode": {"name": "cellular"},
}


def import_ensemble(folder: Path, out: Path) -> dict[str, float]:
    """Write the mixture of a client of Lipizzaner as an ensemble.

    Args:
        folder: the client's folder, which contains `mixture.yml`.
        out: the new folder.

    Returns:
        The mixture weights by file name, normalised to sum to 1. Generators with weight 0 are omitted.

    Raises:
        UsageError: the mixture or a generator cannot be read, or a generator has a different architecture.
        OSError: `out` cannot be written.
    """
    raw_weights = _read_weights(folder)
    shares = normalise(np.array(list(raw_weights.values()))).tolist()
    weights = {name: share for name, share in zip(raw_weights, shares, strict=True) if share}
    settings = degan.settings.build(EXPERIMENT)
    members = [
        mixture_files.MixtureMember(weight, number, 0, 0, _load_generator(settings, folder / name))
        for number, (name, weight) in enumerate(weights.items())
    ]
    out.mkdir(parents=True, exist_ok=True)
    # The mixture's index file is written last, so its presence marks a complete folder.
    (out / SETTINGS).write_text(degan.settings.dump(settings), encoding="utf-8")
    mixture_files.write(out, members, SAMPLE_SHAPE)
    return weights


def _read_weights(folder: Path) -> dict[str, float]:
    """The weights in `mixture.yml` by the name of the generator's file. Raises UsageError."""
    path = folder / FILE
    if not path.exists():
        nested = min(folder.glob(f"*/{FILE}"), default=None)
        hint = (
            "Lipizzaner's master writes it for each client; for a lone generator.pkl write the line generator.pkl: 1"
            if nested is None
            else f"give the folder of one client, such as {nested.parent}"
        )
        raise UsageError(f"{folder} has no {FILE}; {hint}")
    weights = degan.settings.parse(text_files.read(path, str(path)), str(path))
    if not isinstance(weights, dict) or not all(
        isinstance(name, str) and type(weight) in (int, float) and 0 <= weight < math.inf
        for name, weight in weights.items()
    ):
        raise UsageError(f"{path}: expected a line FILE.pkl: WEIGHT for each generator, with weights of 0 or more")
    if weights and not any(weights.values()):
        raise UsageError(f"{path}: expected a weight above 0, but all are 0; give at least one generator a weight")
    for name in weights:
        if Path(name).name != name:
            raise UsageError(f"{path}: {name} is not in the folder; copy the generator there, and give its name alone")
    return weights


def _load_generator(settings: Experiment, path: Path) -> dict[str, torch.Tensor]:
    """Load a generator's state dict, with the keys of the `mlp` model. Raises UsageError."""
    state = read_state_dict(path, f"each line of {FILE} must name a file of torch.save(net.state_dict(), FILE)")
    network, _ = models.build(settings.gan, SAMPLE_SHAPE)
    try:
        network.get_submodule("body").load_state_dict(state)
    except RuntimeError:
        raise UsageError(
            f"{path} has a different architecture; of Lipizzaner's generators only the four_layer_perceptron for "
            "MNIST can be read (64 latents, 784 pixels)"
        ) from None
    return network.state_dict()
