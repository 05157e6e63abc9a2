"""Operators that a device refuses in 16 bits, under degan's autocast. `test_on_cuda.py` has CUDA's own refusal."""

import pytest
import torch
import torch.nn.functional as F

from degan.training.device.precision import HALF_DTYPES, autocast

CPU = torch.device("cpu")
REFUSED = {
    "bce": lambda x: F.binary_cross_entropy(x, torch.eye(4), weight=x.detach()),
    "fft": lambda x: torch.fft.rfft2(x).abs(),
    "det": torch.det,
    "eigvalsh": torch.linalg.eigvalsh,
    "nuclear norm": lambda x: torch.linalg.norm(x, "nuc"),
    "quantile": lambda x: x.quantile(0.3),
    "polar": lambda x: torch.polar(x, torch.ones_like(x)).real,
}


@pytest.mark.parametrize("dtype", HALF_DTYPES, ids=str)
@pytest.mark.parametrize("name", REFUSED)
def test_value_and_gradient_are_those_of_float32(name, dtype):
    values = torch.rand(4, 4, generator=torch.Generator().manual_seed(0)).to(dtype).requires_grad_()
    with autocast(CPU, dtype):
        found = REFUSED[name](values).sum()
    expected = REFUSED[name](values.float()).sum()

    assert found.dtype == torch.float32 and found == expected
    torch.testing.assert_close(torch.autograd.grad(found, values), torch.autograd.grad(expected, values))


@pytest.mark.parametrize("operator", [torch.linalg.norm, torch.fft.fftshift, lambda x: torch.linalg.matmul(x, x)])
def test_an_operator_that_works_in_16_bits_stays_there(operator):
    with autocast(CPU, torch.bfloat16):
        assert operator(torch.ones(4, 4, dtype=torch.bfloat16)).dtype == torch.bfloat16
