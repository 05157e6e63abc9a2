"""Writes a network as a program of `torch.export`, which PyTorch runs without the network's code.

The archive also has an index of the network's tensors, by which `degan.storage.artifacts.model_file` finds them without
loading the program.
"""

import contextlib
import io
import json
import logging
import zipfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import torch
from torch import nn
from torch.export import Dim, ExportedProgram

from degan.storage.artifacts import model_file
from degan.trained.as_called import TracedCall

# Detects another computation, and is far above any rounding error.
_SINGLE_SAMPLE_TOLERANCE = 1e-3

Call = Callable[..., torch.Tensor]


def seeded_call(network: Call, arguments: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return a network's outputs, with the same noise at each call."""
    with torch.random.fork_rng(devices=[]):
        torch.default_generator.manual_seed(0)
        return torch.as_tensor(network(*arguments))


def write(network: nn.Module, inputs: Mapping[str, torch.Tensor], file: Path, metadata: Mapping[str, str]) -> Call:
    """Write a program that takes any batch size, and return it as loaded. Raises whatever the tracer raises."""
    arguments = tuple(inputs.values())
    batch_size = next((len(one) for one in arguments if one.dim()), 0)
    batched = [one.shape[:1] == (batch_size,) for one in arguments]
    program = _trace(network, arguments, batched)
    _remove_private_records(program, arguments)

    # Use the custom model's tensor names, without the wrapper's prefix.
    tensors = (network.network if isinstance(network, TracedCall) else network).state_dict()
    content = _archive(program, tensors, metadata)
    file.write_bytes(content)

    # Loading unpickles, so it reads the bytes that this process has made, and never a file.
    loaded: nn.Module = torch.export.load(io.BytesIO(content)).module()
    single = [one[:1] if is_batched else one for one, is_batched in zip(arguments, batched, strict=True)]
    _check_single_sample(network, loaded, single)
    return loaded


def _trace(network: nn.Module, arguments: tuple[torch.Tensor, ...], batched: list[bool]) -> ExportedProgram:
    # With a named dimension, the tracer refuses a network that works for only some batch sizes.
    batch = Dim("batch", min=1)
    shapes = torch.export.ShapesCollection()
    # The collection knows tensors by identity, and a loss may pass one tensor twice.
    arguments = tuple(one.clone() for one in arguments)
    for one, is_batched in zip(arguments, batched, strict=True):
        if is_batched:
            shapes[one] = {0: batch}
        elif one.dim():
            shapes[one] = {0: Dim.AUTO}

    with _silenced():
        try:
            return torch.export.export(network, arguments, dynamic_shapes=shapes, strict=False)
        except Exception:
            # The strict tracer supports less of Python, but only it keeps `len(batch)` variable.
            with contextlib.suppress(Exception):
                return torch.export.export(network, arguments, dynamic_shapes=shapes, strict=True)
            raise


@contextlib.contextmanager
def _silenced() -> Iterator[None]:
    """Hide the graphs and logs that a tracer prints when it fails; its exception has the reason."""
    level = logging.root.manager.disable
    logging.disable()
    try:
        with contextlib.redirect_stderr(io.StringIO()):
            yield
    finally:
        logging.disable(level)


def _remove_private_records(program: ExportedProgram, arguments: tuple[torch.Tensor, ...]) -> None:
    """A program records its example inputs, which may be real data, and the paths of its source files."""
    program.example_inputs = (tuple(map(torch.zeros_like, arguments)), {})
    for module in program.graph_module.modules():
        if isinstance(module, torch.fx.GraphModule):
            for node in module.graph.nodes:
                node.meta.pop("stack_trace", None)


def _archive(program: ExportedProgram, tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str]) -> bytes:
    index = model_file.tensor_index(tensors)
    # torch's file writer gives no reason when a write fails.
    content = io.BytesIO()
    torch.export.save(program, content, extra_files={**metadata, model_file.TENSORS: json.dumps(index)})

    with zipfile.ZipFile(content, "a") as archive:
        present = model_file.entries_by_digest(archive)
        root, _, _ = archive.namelist()[0].partition("/")
        # torch stores storages, so a view has no entry with its own bytes.
        missing = {digest: name for name, (digest, _, _) in index.items() if digest not in present}
        for digest, name in missing.items():
            archive.writestr(f"{root}/degan/{digest}", model_file.bytes_of(tensors[name]))
    return content.getvalue()


def _check_single_sample(network: nn.Module, loaded: nn.Module, single: list[torch.Tensor]) -> None:
    """The tracers assume several samples, and so miss a branch for one. Raises ValueError."""
    try:
        expected = seeded_call(network, single)
    except Exception:  # A network that needs several samples has no result to compare.
        return
    tolerance = _SINGLE_SAMPLE_TOLERANCE
    if not torch.allclose(seeded_call(loaded, single), expected, rtol=tolerance, atol=tolerance, equal_nan=True):
        raise ValueError("the traced network gives other outputs for a single sample")
