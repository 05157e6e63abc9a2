"""The simulated device refuses what CUDA refuses. A real one would not survive these tests."""

import pytest
import torch
import torch.nn.functional as F

from tests.support.devices import REAL, counted, on_device

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(REAL), reason="these are tests of the simulation")]


@on_device
def test_each_rule_refuses_its_case_and_no_other(device):
    vector, maps = torch.ones(12, device=device), torch.ones(2, 4, 3, 3, device=device, requires_grad=True)
    F.batch_norm(maps, None, None, vector[4:8], training=True)
    with pytest.raises(torch.AcceleratorError, match="misaligned address"):
        F.batch_norm(maps, None, None, vector[3:7], training=True)
    with pytest.raises(torch.AcceleratorError, match="misaligned address"):
        F.linear(maps[:, :, 0, 0].clone(), torch.ones(4, 4, device=device), vector[1:5])
    with pytest.raises(RuntimeError, match="contiguous"):
        F.batch_norm(maps, None, None, vector[:8:2], training=True)
    with pytest.raises(NotImplementedError):
        vector.long().view(3, 4) @ vector.long().view(4, 3)
    with pytest.raises(RuntimeError, match="32-bit"):
        F.pad(vector[:1].expand(2**15, 1, 2**8, 2**8), (1, 1, 1, 1), "replicate")
    with torch.autocast(device.type, torch.bfloat16):
        assert F.group_norm(maps.bfloat16(), 2).dtype == torch.float32
    with counted() as counts:
        torch.linalg.eigh(torch.eye(2, device=device))
    assert counts["wait"]

    F.adaptive_avg_pool2d(maps, 2).sum().backward()
    torch.use_deterministic_algorithms(True)
    with pytest.raises(RuntimeError, match="deterministic"):
        F.adaptive_avg_pool2d(maps, 2).sum().backward()


@on_device
def test_an_index_out_of_range_breaks_the_device(device):
    table = torch.ones(2, 4, device=device)
    for later in (lambda: F.embedding(torch.tensor([2]).to(device), table), table.cpu, table.sum):
        with pytest.raises(torch.AcceleratorError, match="device-side assert"):
            later()
