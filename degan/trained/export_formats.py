"""Writes a network for other programs: ONNX, a program of `torch.export`, or its tensors alone.

The file gets its final name only after its outputs have been compared with the network's. Both draw any noise from one
seed. A format with its own random generator, such as ONNX, must instead agree in the mean and the spread of many calls.

Each format holds the metadata as named strings: safetensors in its header, ONNX in `metadata_props`, and `.pt2` as
extra files. `degan.storage.artifacts.model_file` reads them.
"""

import copy
import importlib
import sys
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load, save
from torch import nn

from degan.errors import UsageError
from degan.trained import exported_program
from degan.trained.exported_program import Call, seeded_call
from degan.utils.atomic import write_atomically
from degan.utils.installing import install_command
from degan.utils.signatures import make_inspectable, signature_of

# The tolerance for rounding errors when outputs are compared.
TOLERANCE = 1e-5
# Outputs with this many values a sample, such as large images, come from longer sums, and have more extreme errors.
# Their tolerance is an eighth of a grey level.
LARGE_OUTPUT_VALUES, LARGE_TOLERANCE = 128 * 128, 1e-3
# Outputs with noise: the number of calls, by how many standard errors their means may differ in any value, and by which
# factor their spreads.
NOISY_CALLS, MAX_STANDARD_ERRORS, MAX_SPREAD_RATIO = 32, 8, 2

# The arguments of a network, by the names that they have in the file.
Inputs = dict[str, torch.Tensor]
Metadata = Mapping[str, str]


@torch.no_grad()
def write(network: nn.Module, inputs: Inputs, out: Path, metadata: Metadata, is_relative: bool = False) -> float:
    """Write a network in the format of `out`'s suffix; returns the largest difference of the outputs on `inputs`.

    Args:
        is_relative: whether the tolerance scales with the magnitude of the outputs.

    Raises:
        UsageError: the format cannot hold this network; an existing `out` is kept.
        OSError: the file cannot be written.
    """
    arguments = tuple(inputs.values())
    expected = seeded_call(network, arguments)
    difference = 0.0
    if is_relative:
        tolerance = TOLERANCE * max(1.0, float(expected.abs().max()))
    else:
        tolerance = LARGE_TOLERANCE if expected.shape[1:].numel() >= LARGE_OUTPUT_VALUES else TOLERANCE

    def write_and_compare(file: Path) -> None:
        nonlocal difference
        loaded, outputs = _write_and_run(network, inputs, file, out, metadata)
        difference = float((outputs - expected).abs().max())
        is_same = difference <= tolerance
        if not is_same and not torch.equal(network(*arguments), network(*arguments)):
            difference, is_same = _compare_noisy(network, loaded, arguments, tolerance)
        if not is_same:
            raise UsageError(
                f"{out} would differ from the network's outputs, by up to {difference:.2g}; try another format"
            )

    out.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(out, write_and_compare)
    return difference


def _compare_noisy(
    network: Call, loaded: Call, arguments: tuple[torch.Tensor, ...], tolerance: float
) -> tuple[float, bool]:
    """Return the largest difference of the mean outputs, and whether both have one distribution."""
    (variance, mean), (loaded_variance, loaded_mean) = (
        torch.var_mean(torch.stack([call(*arguments) for _ in range(NOISY_CALLS)]).float(), dim=0)
        for call in (network, loaded)
    )
    differences = (mean - loaded_mean).abs()
    limits = tolerance + MAX_STANDARD_ERRORS * ((variance + loaded_variance) / NOISY_CALLS).sqrt()
    # A tracer records noise from outside torch as a constant.
    low, high = sorted(float(one.mean().sqrt()) for one in (variance, loaded_variance))
    return float(differences.max()), bool((differences <= limits).all()) and high <= MAX_SPREAD_RATIO * low + tolerance


def write_tensors(network: nn.Module, out: Path, metadata: Metadata) -> None:
    """Write the tensors of a network whose inputs are unknown, as safetensors. Raises OSError."""
    out.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(out, _as_bytes(network, metadata))


def _as_bytes(network: nn.Module, metadata: Metadata) -> bytes:
    # Copies, because layers may share a tensor.
    tensors = {name: tensor.contiguous().clone() for name, tensor in network.state_dict().items()}
    # Hugging Face refuses a file whose metadata has no `format`.
    return save(tensors, {"format": "pt", **metadata} if metadata else None)


def _write_and_run(
    network: nn.Module, inputs: Inputs, file: Path, out: Path, metadata: Metadata
) -> tuple[Call, torch.Tensor]:
    """Write `file` in the format of `out`; returns it as loaded, and its outputs. Raises UsageError, OSError."""
    writer = {".onnx": _write_onnx, ".pt2": exported_program.write, ".safetensors": _write_safetensors}[out.suffix]
    for module in network.modules():
        # The exporters read the signature of `forward`.
        make_inspectable(module.forward)
    try:
        # The tracers emit deprecation warnings, on which the user cannot act.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            loaded = writer(network, inputs, file, metadata)
            return loaded, seeded_call(loaded, tuple(inputs.values()))
    except UsageError, OSError:
        raise
    except Exception as error:
        first_line, _, _ = str(error).strip().partition("\n")
        reason = f"{type(error).__name__}: {first_line}"
        alternative = out.with_suffix(".onnx" if out.suffix == ".safetensors" else ".safetensors")
        raise UsageError(f"cannot write this network as {out.suffix} ({reason}); use --out {alternative}") from None


def _write_onnx(network: nn.Module, inputs: Inputs, file: Path, metadata: Metadata) -> Call:
    try:
        import onnxruntime
        import onnxscript  # noqa: F401
    except ModuleNotFoundError as error:
        fix = install_command("export")
        if sys.version_info >= (3, 15):
            fix += "; if ONNX Runtime has no build for this Python yet, use Python 3.14, or export to .safetensors"
        raise UsageError(f"ONNX needs the package {error.name}; {fix}") from None

    pointers = [parameter.data_ptr() for parameter in network.parameters()]
    network(*inputs.values())
    if pointers != [parameter.data_ptr() for parameter in network.parameters()]:
        # torch's exporter would end this process with a segmentation fault.
        raise UsageError("ONNX cannot hold a network that replaces its parameters in forward; use .safetensors")

    _compile_to_onnx(network, inputs, file, metadata)
    session = onnxruntime.InferenceSession(file, providers=["CPUExecutionProvider"])

    def run(*arguments: torch.Tensor) -> torch.Tensor:
        arrays = {name: tensor.numpy() for name, tensor in zip(inputs, arguments, strict=True)}
        return torch.as_tensor(session.run(None, arrays)[0])

    return run


def _compile_to_onnx(network: nn.Module, inputs: Inputs, file: Path, metadata: Metadata) -> None:
    shapes = tuple({0: torch.export.Dim.DYNAMIC} if tensor.dim() else {} for tensor in inputs.values())
    has_varargs = any(one.kind is one.VAR_POSITIONAL for one in signature_of(network.forward).parameters.values())
    program = torch.onnx.export(
        network,
        tuple(inputs.values()),
        input_names=list(inputs),
        output_names=["outputs"],
        dynamo=True,
        dynamic_shapes=(shapes,) if has_varargs else shapes,
        custom_translation_table={
            torch.ops.aten.dropout.default: _onnx_dropout,
            torch.ops.aten.native_dropout.default: _onnx_dropout_and_mask,
        },
        verbose=False,
    )
    assert program is not None, "the exporter of dynamo returns its program"
    for graph in (program.model.graph, *(function.graph for function in program.model.functions.values())):
        for node in graph.all_nodes():
            # The exporter's notes have the paths of the source files.
            node.metadata_props.clear()
    program.model.metadata_props.update(metadata)
    program.save(file, external_data=False)


def _onnx_dropout(values: Any, p: float, train: bool) -> Any:
    return _onnx_dropout_and_mask(values, p, train)[0]


def _onnx_dropout_and_mask(values: Any, p: float, train: bool) -> tuple[Any, Any]:
    """ONNX Runtime removes a `Dropout` node even if it is a generator's noise, or repeats much of its mask."""
    op = importlib.import_module("onnxscript").opset18
    if not train or p == 0:
        return op.Identity(values), op.Equal(values, values)
    is_kept = op.GreaterOrEqual(op.RandomUniformLike(values), op.CastLike(op.Constant(value_float=p), values))
    scale = op.CastLike(op.Constant(value_float=1 / (1 - p)), values)
    return op.Mul(op.Mul(values, op.CastLike(is_kept, values)), scale), is_kept


def _write_safetensors(network: nn.Module, inputs: Inputs, file: Path, metadata: Metadata) -> Call:
    file.write_bytes(_as_bytes(network, metadata))
    reloaded = copy.deepcopy(network)
    reloaded.load_state_dict(load(file.read_bytes()))
    return reloaded
