"""Exports a model of a run as a self-describing file or network."""

from __future__ import annotations

from pathlib import Path

import msgspec
import torch

from degan.models.custom import trial_samples
from degan.models.endings import remove_corrections, without_corrections
from degan.storage.artifacts import formats, model_file
from degan.storage.artifacts.as_called import as_called, input_of
from degan.storage.artifacts.description import Description, with_outputs
from degan.storage.artifacts.saved import Saved, check_no_choice
from degan.storage.runs.model_names import Name

# The number of random inputs on which the outputs are compared.
TRIED = 5
SEED = 1


def export(saved: Saved, out: Path) -> tuple[Description, float | None]:
    """Export the network without degan's corrections, in the format of `out`'s suffix; `saved` is unchanged.

    Returns:
        The exported description, and the largest difference from the network's outputs (None if not compared).

    Raises:
        UsageError, OSError: as `formats.write`.
    """
    described = saved.description
    if described.kind == "model" and out.suffix == model_file.SAFETENSORS:
        formats.write_tensors(saved.network, out, described.as_metadata())
        return described, None
    if described.kind == "model":
        called, traced = as_called(saved)
        described = msgspec.structs.replace(described, inputs=traced)
        return described, formats.write(called, called.inputs, out, is_relative=True, metadata=described.as_metadata())

    described = _described(saved)
    with without_corrections(saved.network):
        # Logits may have any magnitude.
        is_relative = described.kind != "generator"
        return described, formats.write(saved.network, _trial_inputs(saved), out, is_relative, described.as_metadata())


def for_user(path: Path, worker: int | None, model: Name | None) -> torch.nn.Module:
    """Load a run or an export without degan's corrections, and attach its description. Raises as `Saved.load`."""
    network: torch.nn.Module
    if model_file.is_onnx(path):
        check_no_choice(path, worker, model)
        network = graph = model_file.OnnxNetwork(path)
        described = graph.described
    else:
        saved = Saved.load(path, worker, model)
        described = _described(saved)
        network = remove_corrections(saved.network)

    # Plain values, so that a copy or a pickle of a custom network needs nothing of degan.
    earlier = vars(network).get("degan_description")
    plain = described.as_dict()
    is_free = getattr(network, "description", earlier) is earlier
    vars(network).update(dict.fromkeys(["degan_description", *["description"] * is_free], plain))
    return network


def _described(saved: Saved) -> Description:
    """Describe the network without degan's corrections, including its inputs unless they need tracing."""
    described = with_outputs(saved.description, saved.network, is_corrected=False)
    if described.kind == "model":
        return described
    inputs = (input_of(name, one, place) for place, (name, one) in enumerate(_trial_inputs(saved).items()))
    return msgspec.structs.replace(described, inputs=tuple(inputs))


def _trial_inputs(saved: Saved) -> formats.Inputs:
    random = torch.Generator().manual_seed(SEED)
    if saved.description.kind == "recommender":
        cells = [torch.randint(count, (TRIED,), generator=random) for count in saved.sample_shape]
        return {"samples": torch.stack(cells, dim=1).float()}
    if saved.settings.model is None:
        return {"samples": trial_samples(saved.network, TRIED, saved.sample_shape, random)}
    inputs = {"latents": torch.randn(TRIED, saved.latent, generator=random)}
    return inputs | ({"labels": torch.arange(TRIED) % saved.classes} if saved.settings.conditional else {})
