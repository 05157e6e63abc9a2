"""PyTorch 2.16 has removed the functions of TorchScript."""

import pytest
import torch

from degan.cli import export

HAS_TORCHSCRIPT = hasattr(torch.jit, "trace")
# The suffix of an export that holds the network's computation. TorchScript is faster to write.
TRACED = ".pt" if HAS_TORCHSCRIPT else ".onnx"

needs_torchscript = pytest.mark.skipif(not HAS_TORCHSCRIPT, reason="this PyTorch has no TorchScript")
EXPORTS = [pytest.param(kind, marks=needs_torchscript) if kind == ".pt" else kind for kind in export.KINDS]
