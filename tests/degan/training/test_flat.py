"""The door between modules and flat vectors: views of parameters, gradients and buffers in module order."""

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, spectral_norm, weight_norm

from degan.errors import UsageError
from degan.training.learner.flat import Flat, count_parameters, to_numpy


def module():
    """A dense layer of six values, a frozen one, and a BatchNorm with two parameters and two float buffers of 2."""
    made = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 3), nn.BatchNorm1d(2))
    made[1].requires_grad_(False)
    with torch.no_grad():
        made[0].weight.copy_(torch.tensor([[1.0, 2], [3, 4]]))
        made[0].bias.copy_(torch.tensor([5.0, 6]))
        made[1].weight.fill_(100)
        made[2].weight.copy_(torch.tensor([7.0, 8]))
        made[2].bias.copy_(torch.tensor([9.0, 10]))
        made[2].running_mean.copy_(torch.tensor([11.0, 12]))
        made[2].running_var.copy_(torch.tensor([13.0, 14]))
        made[2].num_batches_tracked.fill_(15)
    return made


@pytest.mark.parametrize("is_given", [False, True])
def test_parameters_and_gradients_are_views_in_module_order(is_given):
    net = module()
    memory = [torch.full((22,), 99.0), torch.full((22,), 99.0)] if is_given else []
    both = [piece[4:18].zero_() for piece in memory]
    assert count_parameters(net) == 10
    flat = Flat(net, *both)
    assert flat.size == 10 and flat.module is net
    assert flat.values.tolist() == [1, 2, 3, 4, 5, 6, 0, 0, 7, 8, 0, 0, 9, 10] and flat.gradient.tolist() == [0] * 14
    assert flat.dense_values.read().tolist() == list(range(1, 11))
    assert flat.statistics().tolist() == [11, 12, 13, 14] and flat.statistics().dtype == torch.float32
    for piece, own in zip(both, (flat.values, flat.gradient), strict=False):
        assert own.data_ptr() == piece.data_ptr()
    for piece in memory:
        assert piece[3] == piece[18] == 99
    # A write to the vector shows in the module, and the other way round.
    with torch.no_grad():
        flat.values[4] = -5
        net[2].bias[1] = -10
        net[2].running_var[0] = -13
    assert net[0].bias[0] == -5 and flat.values[13] == -10
    assert flat.statistics().tolist() == [11, 12, -13, 14]
    flat.load_statistics(torch.tensor([1.0, 2, 3, 4]))
    assert net[2].running_mean.tolist() == [1, 2] and net[2].running_var.tolist() == [3, 4]
    assert (net[1].weight == 100).all() and net[2].num_batches_tracked == 15
    # An optimiser of the one tensor moves the module by the module's gradients.
    net[0](torch.tensor([[1.0, 10]])).sum().backward()
    assert flat.dense_gradient.read().tolist() == [1, 10, 1, 10, 1, 1, 0, 0, 0, 0]
    net[0](torch.tensor([[1.0, 10]])).sum().backward()
    assert flat.dense_gradient.read().tolist() == [2, 20, 2, 20, 2, 2, 0, 0, 0, 0], "gradients gather"
    torch.optim.SGD([flat.values], lr=0.5).step()
    assert net[0].weight.tolist() == [[0, -8], [2, -6]] and net[0].bias.tolist() == [-6, 5]
    flat.clear_gradient()
    assert net[0].weight.grad.abs().sum() == 0
    net[0](torch.ones(1, 2)).sum().backward()
    assert flat.gradient[:6].tolist() == [1] * 6, "still views"


def test_a_frozen_module_passes_gradients_on_and_gathers_none():
    net = module()
    flat = Flat(net)
    flat.freeze(True)
    samples = torch.ones(1, 2, requires_grad=True)
    net[0](samples).sum().backward()
    assert samples.grad.tolist() == [[4, 6]] and flat.gradient.abs().sum() == 0
    flat.freeze(False)
    assert not net[1].weight.requires_grad, "what never trained does not begin to"
    net[0](samples).sum().backward()
    assert flat.gradient[:6].tolist() == [1] * 6


def test_a_module_without_float_buffers_has_none():
    assert Flat(nn.Linear(2, 1)).statistics().shape == (0,)


def test_on_the_cpu_an_array_is_the_tensor():
    tensor = torch.zeros(3, requires_grad=True)
    array = to_numpy(tensor)
    array[1] = 2
    assert isinstance(array, np.ndarray) and tensor.tolist() == [0, 2, 0]


# --- a person's modules, which replace their tensors ----------------------------------------------

RATE = 0.1
SAMPLES = torch.arange(12.0).view(4, 3) / 6 - 1


class Custom(nn.Module):
    """A dense layer whose `forward` first does something to it."""

    def __init__(self, change=lambda layer: None):
        super().__init__()
        torch.manual_seed(5)
        self.layer, self.change = nn.Linear(3, 2), change

    def forward(self, samples):
        self.change(self.layer)
        return self.layer(samples).square()


def learn(flat, steps=3):
    for _ in range(steps):
        flat.clear_gradient()
        flat(SAMPLES).sum().backward()
        torch.optim.SGD([flat.values], lr=RATE).step()
    return flat.dense_values.read()


def learn_plainly(module, steps=3):
    for _ in range(steps):
        module.zero_grad()
        module(SAMPLES).sum().backward()
        with torch.no_grad():
            for parameter in module.parameters():
                parameter.sub_(RATE * parameter.grad)
    return torch.cat([parameter.detach().reshape(-1) for parameter in module.parameters()])


def renormalise(layer):
    """The constraint of EEGNet and others."""
    layer.weight.data = torch.renorm(layer.weight.data, p=2, dim=0, maxnorm=0.5)


def replace(layer):
    layer.weight = nn.Parameter(layer.weight.detach().clamp(-0.3, 0.3))


def reload(layer):
    layer.load_state_dict({name: 0.9 * tensor for name, tensor in layer.state_dict().items()}, assign=True)


@pytest.mark.parametrize("change", [renormalise, replace, reload])
def test_a_parameter_that_forward_replaces_is_trained_as_in_plain_torch(change):
    flat = Flat(Custom(change))
    assert torch.allclose(learn(flat), learn_plainly(Custom(change)), atol=1e-6)
    assert flat.module.layer.weight.data_ptr() == flat.values.data_ptr(), "a view again"


@pytest.mark.parametrize("change", [nn.Module.double, nn.Module.zero_grad, copy.deepcopy])
def test_a_module_that_was_converted_or_cleared_trains_on_as_if_nothing_had_happened(change):
    flat, expected = Flat(Custom()), learn(Flat(Custom()), 4)
    learn(flat, 2)
    change(flat.module)
    flat.rebind_parameters()
    assert torch.equal(learn(flat, 2), expected)


@pytest.mark.parametrize(
    "norm", [weight_norm, spectral_norm, parametrizations.weight_norm, parametrizations.spectral_norm]
)
@pytest.mark.filterwarnings("ignore:.*weight_norm.*:FutureWarning")
def test_a_normalised_layer_trains_as_in_plain_torch(norm):
    flat, plain = Custom(), Custom()
    for module in (flat, plain):
        torch.manual_seed(6)
        norm(module.layer)
    assert torch.allclose(learn(Flat(flat)), learn_plainly(plain), atol=1e-6)


def test_layers_that_share_a_parameter_have_one_part_of_the_vector():
    module, plain = (nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3)) for _ in range(2))
    plain.load_state_dict(module.state_dict())
    for one in (module, plain):
        one[1].weight = one[0].weight
    flat = Flat(module)
    assert flat.size == 9 + 3 + 3
    assert torch.allclose(learn(flat), learn_plainly(plain), atol=1e-6)
    assert module[1].weight is module[0].weight


class Holder(nn.Module):
    """All kinds of tensors beside a trained one."""

    def __init__(self):
        super().__init__()
        self.weight, self.frozen = nn.Parameter(torch.ones(2)), nn.Parameter(torch.ones(2), requires_grad=False)
        self.scalar, self.empty = nn.Parameter(torch.tensor(3.0)), nn.Parameter(torch.zeros(0, 2))
        for name, tensor in {
            "mean": torch.zeros(()),
            "precise": torch.ones(3, dtype=torch.float64),
            "expanded": torch.ones(1).expand(2),
            "transposed": torch.ones(2, 3).t(),
            "mask": torch.tensor([0.0, -torch.inf]),
            "large": torch.tensor([-1e9]),
            "index": torch.arange(4),
            "flag": torch.tensor(False),
            "wave": torch.ones(2, dtype=torch.complex64),
            "nothing": torch.zeros(0),
        }.items():
            self.register_buffer(name, tensor)
        self.register_buffer("cache", torch.ones(2), persistent=False)


def test_of_all_kinds_of_tensors_each_is_trained_a_statistic_or_left_alone():
    module = Holder()
    flat = Flat(module)
    assert flat.size == 2 + 1 + 0
    flat.load_statistics(torch.arange(1.0, 13))
    assert flat.statistics().tolist() == list(range(1, 13))
    assert module.mean == 1 and module.precise.tolist() == [2, 3, 4] and module.precise.dtype == torch.float64
    assert module.expanded.tolist() == [5, 6] and module.transposed.tolist() == [[7, 8], [9, 10], [11, 12]]
    assert set(flat.others()) == {"frozen", "mask", "large", "index", "flag", "wave", "cache"}


def test_a_buffer_that_is_assigned_anew_is_the_statistic():
    module = Holder()
    flat = Flat(module)
    module.mean = module.mean + 7
    assert flat.statistics()[0] == 7
    flat.load_statistics(flat.statistics() + 1)
    assert module.mean == 8


def test_what_does_not_learn_is_taken_from_another_module():
    source, taker = Holder(), Holder()
    flat, other = Flat(source), Flat(taker)
    source.index, source.mask[0], source.frozen.data[0] = torch.arange(4, 8), 5, 6
    other.copy_others(flat)
    source.index.zero_()
    assert taker.index.tolist() == [4, 5, 6, 7] and taker.mask[0] == 5 and taker.frozen[0] == 6


class Remembering(nn.Module):
    """A running mean without `detach`, whose graph reaches back to the first pass."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(3, 2)
        self.register_buffer("mean", torch.zeros(2))

    def forward(self, samples):
        found = self.layer(samples)
        self.mean = 0.9 * self.mean + 0.1 * found.mean(dim=0)
        return found - self.mean


def test_a_running_statistic_without_detach_has_the_gradient_of_its_own_pass():
    flat = Flat(Remembering())
    assert learn(flat).isfinite().all()
    with flat.lent() as module:
        copy.deepcopy(module)


@pytest.mark.parametrize(
    ("name", "hidden"),
    [
        ("scale", lambda: torch.ones(2, requires_grad=True)),
        ("layers", lambda: [nn.Linear(2, 2)]),
        ("heads", lambda: {"a": nn.Parameter(torch.ones(2))}),
    ],
)
def test_what_should_learn_and_is_no_parameter_is_refused_by_its_name(name, hidden):
    module = Custom()
    setattr(module.layer, name, hidden())
    with pytest.raises(UsageError, match=rf"critic\.layer\.{name} .*nn.Parameter"):
        Flat(module, name="critic")


def test_layers_that_are_listed_twice_and_frozen_ones_are_fine():
    module = Custom()
    module.all, module.critic = [module.layer], [nn.Linear(2, 2).requires_grad_(False)]
    assert Flat(module).size == 8


class Growing(nn.Module):
    """A layer, and what `change` makes of the module in a pass of training."""

    def __init__(self, change):
        super().__init__()
        self.layer, self.change = nn.Linear(3, 2), change
        self.register_buffer("late", None)
        self.register_buffer("queue", torch.zeros(2))

    def forward(self, samples):
        if self.training:
            self.change(self)
        return self.layer(samples)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda one: setattr(one, "late", torch.zeros(3)), r"critic\.late was not there at the start, and now it is 3"),
        (lambda one: setattr(one, "queue", torch.zeros(5)), r"critic\.queue was 2 at the start, and now it is 5"),
        (lambda one: one.add_module("new", nn.Linear(1, 1)), r"critic\.new\.bias was not there at the start"),
        (
            lambda one: setattr(one, "layer", nn.Linear(3, 1)),
            r"critic\.layer\.bias was 2 at the start, and now it is 1",
        ),
    ],
)
def test_a_module_that_changes_its_shape_in_training_is_refused_in_its_first_pass(change, message):
    flat = Flat(Growing(change), name="critic")
    flat.module.eval()
    flat(SAMPLES)
    flat.module.train()
    with pytest.raises(UsageError, match=message):
        flat(SAMPLES)


@pytest.mark.parametrize(
    ("layer", "message"),
    [
        (nn.Linear(2, 2).double(), "critic.0.weight is float64, and only float32 is trained"),
        (nn.Linear(2, 2).bfloat16(), "critic.0.weight is bfloat16"),
        (nn.Linear(2, 2, dtype=torch.complex64), "critic.0.weight is complex64"),
        (nn.LazyLinear(2), "critic.0.weight has no shape yet"),
    ],
)
def test_a_parameter_that_cannot_be_trained_is_refused_by_its_name(layer, message):
    with pytest.raises(UsageError, match=message):
        Flat(nn.Sequential(layer), name="critic")


def test_a_parameter_that_is_not_finite_is_refused_by_its_name():
    layer = nn.Linear(2, 2)
    layer.bias.data[0] = -torch.inf
    with pytest.raises(UsageError, match="critic.0.bias .*not finite"):
        Flat(nn.Sequential(layer), name="critic")
