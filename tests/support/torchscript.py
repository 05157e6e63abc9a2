"""PyTorch 2.16 has removed the functions of TorchScript."""

from __future__ import annotations

import pytest
import torch

HAS_TORCHSCRIPT = hasattr(torch.jit, "trace")
# The suffix of an export that holds the network's computation. TorchScript is faster to write.
TRACED = ".pt" if HAS_TORCHSCRIPT else ".onnx"

needs_torchscript = pytest.mark.skipif(not HAS_TORCHSCRIPT, reason="this PyTorch has no TorchScript")
