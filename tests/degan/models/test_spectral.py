"""Layers with spectral or weight normalisation keep their norm in the EMA and in an average of workers."""

import pytest
import torch
from torch import nn
from torch.nn import utils

import degan.settings
from degan import user_code
from degan.models import spectral
from degan.storage.artifacts.rebuilding import rebuild
from degan.training import build

pytestmark = pytest.mark.filterwarnings("ignore:.*weight_norm")
SHAPE = (1, 4, 4)
NORMS = {
    "parametrization": utils.parametrizations.spectral_norm,
    "hook": utils.spectral_norm,
    "after weight norm": lambda layer: utils.parametrizations.spectral_norm(utils.parametrizations.weight_norm(layer)),
}


@pytest.fixture(params=NORMS)
def network(request):
    def network():
        norm = NORMS[request.param]
        layers = norm(nn.Linear(16, 16)), nn.Unflatten(1, (4, 2, 2)), norm(nn.ConvTranspose2d(4, 1, 2, 2))
        return nn.Sequential(*layers)

    torch.manual_seed(0)
    yield network
    user_code.give({})


def learner_of(network, is_gan=True, **more):
    def discriminator():
        return nn.Sequential(nn.Flatten(), nn.Linear(16, 1))

    gan = {"generator": network, "discriminator": discriminator}
    user_code.give(gan if is_gan else {"model": network, "loss": nn.MSELoss()})
    block = {"model": {"name": "own", "latent": 16}} if is_gan else {"classifier": {"name": "task"}}
    settings = degan.settings.build(
        {"name": "own", "data": {"name": "digits"}, "mode": {"name": "local"}} | block | more
    )
    return build.build(settings, SHAPE, 2, 0, torch.device("cpu"))


@torch.no_grad()
def norms(network, runs=True):
    if runs:
        network.eval()(torch.zeros(1, 16))
    return pytest.approx([float(torch.linalg.matrix_norm(network[0].weight, 2)), float(network[2].weight.norm())], 0.05)


@torch.no_grad()
def move_far(learner):
    """Give the first network unrelated weights with fitting vectors, as a long training would."""
    network = next(iter(learner.trained_modules.values())).train()
    for parameter in network.parameters():
        parameter.normal_()
    for _ in range(30):
        network(torch.zeros(1, 16))


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"keep_local": ["generator.0"]}])
def test_the_vectors_of_the_ema_follow_its_weights(network, more):
    learner = learner_of(network, **more)
    for _ in range(4):
        move_far(learner)
        learner.generator.clear_gradient()
        learner.apply((0, learner.size), torch.zeros(learner.size))
        learner.average((0, learner.size))
        assert norms(learner.modules["ema"]) == [1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("by_name", [False, True])
@pytest.mark.parametrize("is_gan", [False, True])
def test_an_average_of_workers_has_norm_one(network, is_gan, by_name):
    learner, other = learner_of(network, is_gan), learner_of(network, is_gan)
    whole = 0, learner.size
    for one in (learner, other):
        move_far(one)
        one.average(whole)
    if by_name:
        learner.load({name: (learner.view(name) + other.view(name)) / 2 for name in learner.sizes}, {})
    else:
        learner.load_parameters(whole, (learner.parameters(whole) + other.parameters(whole)) / 2)
        learner.load_statistics((learner.statistics() + other.statistics()) / 2)
    assert norms(learner.modules["ema" if is_gan else "classifier"]) == [1, 1]


def test_vectors_that_were_not_averaged_are_loaded_bitwise(network):
    learner = learner_of(network, is_gan=False)
    before = learner.statistics()
    learner.load_statistics(before)
    assert (learner.statistics() == before).all()


@pytest.mark.slow
@pytest.mark.parametrize("length", [0.0, 0.2])
def test_an_ema_that_an_earlier_version_stored_is_repaired(network, length):
    learner = learner_of(network)
    move_far(learner)
    stored = learner.modules["generator"]
    for layer in spectral.layers_of(stored):
        layer.u.mul_(length)
        layer.v.mul_(length)
    assert norms(rebuild(learner.settings, SHAPE, 1, stored.state_dict()), runs=False) == [1, 1]


@pytest.mark.parametrize("norm", [utils.weight_norm, utils.parametrizations.weight_norm])
def test_weight_norm_keeps_its_averaged_lengths(norm):
    learner = learner_of(lambda: nn.Sequential(norm(nn.Linear(16, 16)), nn.Unflatten(1, SHAPE)))
    move_far(learner)
    learner.average((0, learner.size))
    tensors = learner.modules["ema"].state_dict()
    (lengths,) = (one for one in tensors.values() if one.shape == (16, 1))
    loaded = rebuild(learner.settings, SHAPE, 1, tensors)
    user_code.give({})
    torch.testing.assert_close(loaded[0].weight.norm(dim=1, keepdim=True), lengths.abs())
