"""Copies from and to a stand-in for MPS, where a conversion within a copy gives zeros and a late copy garbage."""

import pytest
import torch

import degan
from degan.training.device import transfers
from degan.training.device.moving import move_to_device

CPU, MPS = torch.device("cpu"), torch.device("mps:0")
VALUES = [0.5, 1.0] * 5


class OnMps(torch.Tensor):
    is_cpu = False

    def cpu(self):
        return self.as_subclass(torch.Tensor)

    def to(self, *arguments, **options):
        moved = self.cpu().to(*arguments, **options)
        return torch.zeros_like(moved) if moved.dtype == torch.float64 else moved


class BoundForMps(torch.Tensor):
    def to(self, device, non_blocking=False):
        assert device == MPS
        return torch.full(self.shape, torch.nan) if non_blocking else self.as_subclass(torch.Tensor)


@pytest.mark.parametrize("copy", [transfers.to_host, lambda values, dtype: transfers.to_device(values, CPU, dtype)])
def test_values_reach_the_host_as_float64(copy):
    found = copy(torch.tensor(VALUES).as_subclass(OnMps), torch.float64)
    assert found.dtype == torch.float64 and found.tolist() == VALUES


def test_a_score_is_the_mean_of_the_values_on_the_device():
    assert degan.score({"dice": torch.tensor(VALUES).as_subclass(OnMps)})["dice"] == 0.75


def test_a_batch_is_copied_before_it_is_freed():
    assert move_to_device({"x": torch.tensor(VALUES).as_subclass(BoundForMps)}, MPS)["x"].tolist() == VALUES
