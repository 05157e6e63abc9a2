"""`degan.Standardise` in a worker's learner, against scikit-learn's `StandardScaler`."""

import numpy as np
import pytest
import torch
from sklearn.preprocessing import StandardScaler
from torch import nn
from torch.utils.data import TensorDataset

import degan
from degan import user_code
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime import final_model
from degan.core.runtime.connect import agreed_values, fingerprint
from degan.errors import UsageError
from tests.support.memory_bus import MemoryHub
from tests.support.tasks import set_up, train

NOISE = {"name": "gossip", "noise": {"kind": "gaussian", "std": 1.0}}


@pytest.fixture(autouse=True)
def no_code():
    yield
    user_code.give({})


def table():
    """An ordinary feature, one whose mean dwarfs its deviation, a constant one, and one with gaps."""
    inputs = torch.randn(61, 4, generator=torch.Generator().manual_seed(1)) * torch.tensor([3, 0.5, 0, 1])
    inputs += torch.tensor([0, 1e5, 0.1, 7])
    inputs[::5, 3] = torch.nan
    return inputs


def model():
    return nn.Sequential(degan.Standardise(4), nn.Linear(4, 1))


def loss(model, batch):
    return model[1](model[0](batch[0]).nan_to_num()).square().mean()


def worker(inputs, settings=None, **parts):
    data = TensorDataset(inputs, torch.zeros(len(inputs)))
    return set_up(settings, **{"model": model, "loss": loss, "dataset": (data, data)} | parts)


def layer_of(setup):
    return setup.learner.modules["classifier"][0]


def assert_scales_as(layer, inputs):
    scaler = StandardScaler().fit(inputs.double().numpy())
    np.testing.assert_allclose(layer.mean, scaler.mean_, rtol=1e-6)
    np.testing.assert_allclose(layer.deviation, scaler.scale_, rtol=1e-4)
    assert layer.count.tolist() == (~inputs.isnan()).sum(dim=0).tolist()


@pytest.mark.slow
def test_a_worker_has_its_own_statistics_and_then_those_of_the_total_which_training_leaves_alone():
    inputs = table()
    first, second = worker(inputs[:10]), worker(inputs[10:])
    assert_scales_as(layer_of(first), inputs[:10])
    assert first.learner.untrained_metadata() == second.learner.untrained_metadata()

    first.learner.summed.take(first.learner.summed.term + second.learner.summed.term)
    assert_scales_as(layer_of(train(first, 3)), inputs)
    assert not first.learner.statistics().size, "they are in no exchange"

    # A worker that is away at the end gets them with the final model.
    hub, settings = MemoryHub(), first.settings
    final_model.give(hub.bus(0, (1,)), settings, first.learner, first.facts, {}, outgoing=outgoing_of(settings))
    digest = fingerprint(agreed_values(settings, first.learner, first.facts))
    assert final_model.take_from(hub.bus(1, (0,)), settings, {0: "1"}, digest, second.learner, None)
    assert_scales_as(layer_of(second), inputs)


@pytest.mark.slow
def test_the_channels_of_images():
    images = torch.randn(9, 2, 3, 3, generator=torch.Generator().manual_seed(1))
    network = nn.Sequential(degan.Standardise(2, dim=1), nn.Conv2d(2, 1, 1))
    layer = layer_of(worker(images, model=lambda: network))
    assert_scales_as(layer, images.movedim(1, -1).reshape(-1, 2))
    torch.testing.assert_close(layer(images).std(dim=(0, 2, 3), correction=0), torch.ones(2))


@pytest.mark.slow
def test_statistics_that_are_there_or_local_are_in_no_sum():
    inputs = table()
    again = worker(inputs[30:], model=_loaded(inputs[:30]))
    assert_scales_as(layer_of(again), inputs[:30])
    local = worker(inputs, {"keep_local": ["model.0"], "peers": 1})
    assert_scales_as(layer_of(local), inputs)
    assert again.learner.summed.term is local.learner.summed.term is None and not local.learner.fixed_sizes


def _loaded(inputs):
    network = model()
    network[0].take(network[0].sums_of(inputs))
    return lambda: network


@pytest.mark.parametrize(
    ("layers", "said"),
    [
        (lambda: [nn.Linear(4, 4), degan.Standardise(4)], "change with training"),
        (lambda: [degan.Standardise(4), degan.Standardise(4), nn.Linear(4, 1)], "change with training"),
        (lambda: [degan.Standardise(5), nn.Linear(4, 1)], "gets inputs of 8 x 4"),
        (lambda: [nn.Identity(), nn.Linear(4, 1), degan.Standardise(1)], "no values"),
        (lambda: [degan.Standardise(4).requires_grad_(), nn.Linear(4, 1)], "must stay frozen"),
    ],
)
def test_a_layer_in_the_wrong_place_is_refused(layers, said):
    with pytest.raises(UsageError, match=said):
        worker(table()[:8], model=lambda: nn.Sequential(*layers()))


@pytest.mark.slow
def test_infinite_values_noise_and_a_loop_without_sums_are_refused():
    with pytest.raises(UsageError, match="feature 3 .* infinite"):
        worker(table().nan_to_num(torch.inf, torch.inf))
    with pytest.raises(UsageError, match="mode.noise"):
        worker(table(), {"peers": 3, "mode": NOISE})
    with pytest.raises(UsageError, match="has no statistics"):
        model()(table())
