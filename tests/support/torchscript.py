"""PyTorch 2.16 has removed the functions of TorchScript, which a user's networks may still have."""

import pytest
import torch

HAS_TORCHSCRIPT = hasattr(torch.jit, "trace")

needs_torchscript = pytest.mark.skipif(not HAS_TORCHSCRIPT, reason="this PyTorch has no TorchScript")
