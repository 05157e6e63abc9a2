"""Exports a model of a run as a self-describing file or network."""

import contextlib
from pathlib import Path

import msgspec
import torch

from degan.data.data_set import Reader
from degan.data.proportions import restore_in
from degan.models.custom import trial_samples
from degan.models.endings import remove_corrections, without_corrections
from degan.storage.artifacts import model_file
from degan.storage.artifacts.description import Description, with_output_type
from degan.storage.runs.model_names import Name
from degan.trained import export_formats
from degan.trained.as_called import describe_input, trace_call
from degan.trained.saved import Saved, check_no_model_options

# The number of random inputs on which the outputs are compared.
TRIAL_BATCH_SIZE = 5
SEED = 1


def export(read: Reader, saved: Saved, out: Path) -> tuple[Description, float | None]:
    """Export the network without degan's corrections, in the format of `out`'s suffix; `saved` is unchanged.

    Returns:
        The exported description, and the largest difference from the network's outputs (None if not compared).

    Raises:
        UsageError, OSError: as `export_formats.write`.
    """
    described = saved.description
    if described.kind == "model" and out.suffix == model_file.SAFETENSORS:
        export_formats.write_tensors(saved.network, out, described.as_metadata())
        return described, None
    if described.kind == "model":
        called, traced = trace_call(read, saved)
        described = msgspec.structs.replace(described, inputs=traced)
        return described, export_formats.write(called, called.inputs, out, described.as_metadata(), is_relative=True)

    described = _describe(saved)
    aspect = described.preprocessing.aspect
    with without_corrections(saved.network), restore_in(saved.network, saved.sample_shape, aspect):
        # Logits may have any magnitude.
        is_relative = described.kind != "generator"
        inputs = _trial_inputs(saved)
        if described.kind == "classifier":
            inputs = {"samples": _accepted_samples(saved.network, inputs["samples"])}
        return described, export_formats.write(saved.network, inputs, out, described.as_metadata(), is_relative)


def load_for_user(path: Path, worker: int | None, model: Name | None, step: int | None = None) -> torch.nn.Module:
    """Load a run or an export without degan's corrections, and attach its description. Raises as `Saved.load`."""
    network: torch.nn.Module
    if model_file.is_onnx(path):
        check_no_model_options(path, worker, model, step)
        network = graph = model_file.OnnxNetwork(path)
        described = graph.described
    else:
        saved = Saved.load(path, worker, model, step)
        described = _describe(saved)
        network = remove_corrections(saved.network)
        restore_in(network, saved.sample_shape, described.preprocessing.aspect)

    # Plain values, so that a copy or a pickle of a custom network needs nothing of degan.
    previous = vars(network).get("degan_description")
    as_dict = described.as_dict()
    can_set_attribute = getattr(network, "description", previous) is previous
    vars(network).update(dict.fromkeys(["degan_description", *(["description"] if can_set_attribute else [])], as_dict))
    return network


def _describe(saved: Saved) -> Description:
    """Describe the network without degan's corrections, including its inputs unless they need tracing."""
    described = with_output_type(saved.description, saved.network, is_corrected=False)
    if described.kind == "model":
        return described
    if described.kind == "generator":
        output_range = (-1.0, 1.0) if len(described.sample_shape) == 3 else msgspec.UNSET
        described = msgspec.structs.replace(described, latent_distribution="standard_normal", output_range=output_range)
    inputs = (describe_input(name, one, index) for index, (name, one) in enumerate(_trial_inputs(saved).items()))
    return msgspec.structs.replace(described, inputs=tuple(inputs))


def _trial_inputs(saved: Saved) -> export_formats.Inputs:
    random = torch.Generator().manual_seed(SEED)
    if saved.description.kind == "recommender":
        cells = [torch.randint(count, (TRIAL_BATCH_SIZE,), generator=random) for count in saved.sample_shape]
        return {"samples": torch.stack(cells, dim=1).float()}
    if saved.settings.model is None:
        return {"samples": trial_samples(saved.network, TRIAL_BATCH_SIZE, saved.sample_shape, random)}
    inputs = {"latents": torch.randn(TRIAL_BATCH_SIZE, saved.latent, generator=random)}
    return inputs | ({"labels": torch.arange(TRIAL_BATCH_SIZE) % saved.classes} if saved.settings.conditional else {})


@torch.no_grad()
def _accepted_samples(network: torch.nn.Module, samples: torch.Tensor) -> torch.Tensor:
    """Return the most varied samples on which a classifier runs; it may use some of their values as indices."""
    for candidate in (samples, (samples > 0).to(samples.dtype)):
        with contextlib.suppress(IndexError, RuntimeError):
            network(candidate)
            return candidate
    # Every custom classifier has run on zeros when it was built.
    return torch.zeros_like(samples)
