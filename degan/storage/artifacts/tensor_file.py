"""Writes a safetensors file tensor by tensor, without a copy of the whole state.

The library needs all tensors on the CPU at once, contiguous and untied, which takes such a copy. The
format is a header's length (8 bytes, little-endian), the header as JSON, and the tensors' bytes.
"""

import ctypes
import functools
import json
from collections.abc import Iterator, Mapping
from pathlib import Path

import safetensors.torch
import torch

from degan.utils.advancing import advance

ALIGNMENT = 8


def write_tensors(path: Path, tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str] | None = None) -> None:
    """Write tensors of any device and memory format. Each block counts as progress. Raises OSError."""
    with path.open("wb") as file:
        for block in file_blocks(tensors, metadata):
            file.write(block)
            advance()


def file_size(tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str] | None = None) -> int:
    """The bytes that `write_tensors` writes."""
    header = next(file_blocks(tensors, metadata))
    return len(header) + sum(one.numel() * one.element_size() for one in tensors.values())


def file_blocks(
    tensors: Mapping[str, torch.Tensor], metadata: Mapping[str, str] | None = None
) -> Iterator[bytes | memoryview]:
    # The widest elements come first, so that every tensor is aligned.
    names = sorted(tensors, key=lambda name: (-tensors[name].element_size(), name))
    header: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    start = 0
    for name in names:
        tensor = tensors[name]
        stop = start + tensor.numel() * tensor.element_size()
        header[name] = {"dtype": _dtype_name(tensor.dtype), "shape": list(tensor.shape), "data_offsets": [start, stop]}
        start = stop

    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % ALIGNMENT)
    yield len(text).to_bytes(8, "little") + text
    for name in names:
        yield from tensor_bytes(tensors[name])


def tensor_bytes(tensor: torch.Tensor, block_bytes: int = 2**22) -> Iterator[memoryview]:
    """Yield a tensor's bytes in row-major order, block by block. They may be views of its memory."""
    values = tensor.detach().resolve_conj().resolve_neg().reshape(-1)
    for block in values.split(block_bytes // tensor.element_size()) if values.numel() else ():
        if type(block) is torch.Tensor and block.is_cpu and block.is_contiguous():
            # Not by `numpy`, which would forbid resizing the tensor's storage for good.
            memory = (ctypes.c_ubyte * block.nbytes).from_address(block.data_ptr())
            vars(memory)["owner"] = block
            yield memoryview(memory).cast("B")
        else:
            yield block.cpu().clone(memory_format=torch.contiguous_format).view(torch.uint8).numpy().data


@functools.cache
def _dtype_name(dtype: torch.dtype) -> str:
    """The library's name for a dtype, which also refuses one that it cannot read."""
    data = safetensors.torch.save({"one": torch.empty(1, dtype=dtype, device="cpu")})
    return str(json.loads(data[8 : 8 + int.from_bytes(data[:8], "little")])["one"]["dtype"])
