"""The tensors of a network as one vector: each value once, in place, and a clear line for what has no average."""

import json

import numpy as np
import pytest
import torch
from torch import nn

from peers.errors import SetupError
from peers.vectors.tensors import Tensors


class Masked(nn.Linear):
    """A layer with a mask that is saved, or not."""

    def __init__(self, is_saved: bool):
        super().__init__(2, 1)
        self.register_buffer("mask", torch.tensor([0.0, -torch.inf]), persistent=is_saved)


def test_all_floating_values_are_read_and_written_and_counts_stay():
    net = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3))
    net[1].num_batches_tracked.fill_(7)
    tensors = Tensors(net)
    assert tensors.values.size == 9 + 4 * 3
    tensors.write(np.arange(21, dtype=np.float32))
    assert net[0].weight.tolist() == [[0, 1], [2, 3], [4, 5]] and net[1].running_var.tolist() == [18, 19, 20]
    assert net[1].num_batches_tracked == 7
    with torch.no_grad():
        net[0].bias.fill_(-1)
    assert tensors.read()[6:9].tolist() == [-1, -1, -1]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_each_floating_type_keeps_its_type(dtype):
    net = nn.Linear(2, 2).to(dtype)
    tensors = Tensors(net)
    assert tensors.values.dtype == np.float32
    np.testing.assert_array_equal(tensors.values[:4], net.weight.detach().float().numpy().ravel())
    tensors.write(np.full(6, 0.5, np.float32))
    assert net.weight.dtype == dtype and net.weight.unique().tolist() == [0.5]


def test_an_optimiser_goes_on_with_the_same_parameters():
    net = nn.Linear(2, 1)
    optimiser = torch.optim.SGD(net.parameters(), lr=1.0, momentum=0.9)
    tensors = Tensors(net)
    net(torch.ones(1, 2)).sum().backward()
    optimiser.step()
    tensors.write(np.zeros(3, np.float32))
    optimiser.step()
    # The gradient is 1, and the momentum of the first step is still there.
    torch.testing.assert_close(net.weight.detach(), torch.full((1, 2), -1.9))


def test_a_write_between_forward_and_backward_is_seen_by_autograd():
    net = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1))
    loss = net(torch.ones(1, 2)).sum()
    Tensors(net).write(np.zeros(9, np.float32))
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


def test_new_buffers_of_a_module_are_found():
    """A module that changes its device or type keeps its parameters and gets new buffers."""
    net = nn.BatchNorm1d(2)
    tensors = Tensors(net)
    net.double()
    tensors.write(np.arange(8, dtype=np.float32))
    assert net.running_mean.tolist() == [4, 5] and net.running_mean.dtype == torch.float64


def test_shared_weights_travel_once():
    net = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    net[1].weight = net[0].weight
    assert Tensors(net).values.size == 4 + 2 + 2


@pytest.mark.parametrize(
    "given", [list, tuple, iter, lambda found: dict(enumerate(found))], ids=["list", "tuple", "iterator", "dict"]
)
def test_a_collection_of_tensors(given):
    found = [torch.zeros(2, 2).T, torch.tensor(3.0), torch.arange(4)]
    tensors = Tensors(given(found))
    assert tensors.values.tolist() == [0, 0, 0, 0, 3]
    tensors.write(np.arange(5, dtype=np.float32))
    assert found[0].tolist() == [[0, 1], [2, 3]] and found[1] == 4 and found[2].tolist() == [0, 1, 2, 3]


def test_equal_networks_have_equal_descriptions():
    first, second, other = (str(Tensors(nn.Linear(2, size))) for size in (3, 3, 4))
    assert first == second != other and first.startswith("9 values in 2 tensors")
    assert str(Tensors([torch.zeros(2, 3)])) != str(Tensors([torch.zeros(3, 2)]))
    assert json.dumps(first)


@pytest.mark.parametrize(
    ("module", "line"),
    [
        (lambda: 3, "`module` .*type int"),
        (lambda: torch.zeros(2), "`module` .*type Tensor"),
        (lambda: [np.zeros(2)], "tensor 0 .*ndarray.*`values`"),
        (lambda: nn.ReLU(), "nothing to average"),
        (lambda: [torch.arange(3)], "nothing to average"),
        (lambda: nn.Linear(2, 2, device="meta"), "weight has no values yet"),
        (lambda: nn.LazyLinear(2), "weight has no values yet"),
        (lambda: {"wave": torch.zeros(2, dtype=torch.complex64)}, "wave has complex numbers"),
        (lambda: Masked(is_saved=True), "mask .*NaN"),
    ],
)
def test_what_has_no_average_is_refused(module, line):
    with pytest.raises(SetupError, match=line):
        Tensors(module())


def test_a_mask_that_is_not_saved_is_no_part():
    assert Tensors(Masked(is_saved=False)).values.size == 3


def test_a_shape_that_changes_is_refused():
    net = nn.Sequential(nn.Linear(2, 2))
    tensors = Tensors(net)
    net[0] = nn.Linear(2, 3)
    with pytest.raises(SetupError, match=r"0.bias was \(2,\).* \(3,\)"):
        tensors.read()
    net[0] = nn.Linear(2, 2, bias=False)
    with pytest.raises(SetupError, match=r"0.bias was \(2,\).* absent"):
        tensors.write(np.zeros(6, np.float32))
