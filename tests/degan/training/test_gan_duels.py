"""The networks of a GAN against those of others, as an algorithm has them in `self.gan`."""

import numpy as np
import pytest

from degan.assemble import program_of
from degan.core.runtime.rivals import Rivals
from degan.core.runtime.stand_in import StandIn
from degan.core.runtime.training import Training
from tests.support.cells import BATCH, Stream, experiment, new_pair

SETTINGS = experiment(2)


def algorithm_of(learner):
    return program_of(SETTINGS).driver(0, Training(SETTINGS, learner, lambda line: None)).algorithm


@pytest.fixture
def cells():
    """Two workers with GANs of their own."""
    pairs = [new_pair(SETTINGS, worker) for worker in range(2)]
    Rivals(pairs[1]).renew(7)
    return [algorithm_of(pair) for pair in pairs]


@pytest.mark.slow
def test_a_network_gets_better_against_its_opponent_and_no_other_network_changes(cells):
    own, other = cells
    real, latents = Stream(0)(), np.random.default_rng(0).standard_normal((BATCH, own.gan.latent), dtype=np.float32)
    rivals = {"generator": other.network("discriminator"), "discriminator": other.network("generator")}

    def losses():
        generators = own.network("generator"), rivals["discriminator"]
        discriminators = own.network("discriminator"), rivals["generator"]
        return own.gan.losses(generators, discriminators, latents, real)

    of_generators, of_discriminators = losses()
    assert of_generators.shape == of_discriminators.shape == (2, 2) and len(np.unique(of_generators)) == 4
    for network, rival in rivals.items():
        before = {name: own.network(name) for name in rivals}
        own.gan.set_rate(network, 0.0)
        own.gan.duel(network, real, rival)
        assert (own.network(network) == before[network]).all(), "it does not learn at a rate of zero"
        own.gan.set_rate(network, 0.01)
        assert all(np.isfinite(own.gan.duel(network, real, rival)) for _ in range(30))
        (same,) = rivals.keys() - {network}
        assert (own.network(same) == before[same]).all()
    assert losses()[0][0, 1] < of_generators[0, 1] and losses()[1][0, 1] < of_discriminators[0, 1]
    assert losses()[0][1, 1] == of_generators[1, 1]


def test_a_duel_of_an_unknown_network_names_the_known_ones(cells):
    with pytest.raises(ValueError, match="no network 'ema' for a duel; expected generator or discriminator"):
        cells[0].gan.duel("ema", Stream(0)())


def test_a_stand_in_has_losses_of_the_same_shapes(cells):
    own = algorithm_of(StandIn(SETTINGS, cells[0]._training.learner))
    networks = [own.network(name) for name in ("generator", "discriminator")]
    latents = np.zeros((BATCH, own.gan.latent), np.float32)
    found = own.gan.losses(networks[:1] * 3, networks[1:] * 2, latents, Stream(0)())
    assert [table.shape for table in found] == [(3, 2), (2, 3)]
    own.gan.set_rate("generator", 0.1)
    assert np.isfinite(own.gan.duel("generator", Stream(0)(), networks[1]))
