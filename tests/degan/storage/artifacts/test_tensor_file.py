"""The streaming writer of safetensors files, against the library."""

import safetensors
import safetensors.torch
import torch

from degan.storage.artifacts.tensor_file import tensor_bytes, write_tensors


def test_the_library_reads_tensors_of_any_layout(tmp_path):
    matrix = torch.arange(12.0).reshape(3, 4)
    tensors = {"a": matrix, "tied": matrix, "turned": matrix.T, "strided": matrix[0, ::2], "one": matrix[:1, 1]}
    tensors |= {"é": torch.tensor(3), "empty": torch.zeros(0, 2), "flags": matrix[0, :3] > 0}
    tensors |= {"half": matrix.bfloat16(), "wide": matrix.double().requires_grad_(), "same": torch.ones(1).expand(5)}
    write_tensors(tmp_path / "file", tensors, {"classes": "a, b"})

    torch.testing.assert_close(safetensors.torch.load_file(tmp_path / "file"), tensors, rtol=0, atol=0)
    with safetensors.safe_open(tmp_path / "file", "pt") as file:
        assert file.metadata() == {"classes": "a, b"}


def test_blocks_cover_a_tensor():
    tensor = torch.arange(7, dtype=torch.int16)
    assert b"".join(tensor_bytes(tensor, block_bytes=6)) == tensor.numpy().tobytes()
