"""The two networks of a GAN apart, as an algorithm has them in `self.gan`."""

import numpy as np
import pytest
import torch

from degan.assemble import program_of
from degan.core.job.faults import FaultInjector
from degan.core.runtime.stand_in import StandIn
from degan.core.runtime.training import Training
from degan.training.device.random_generators import WorkerRandomState
from peers.chaos.faults import Faults
from tests.support import classifiers
from tests.support.learner_views import tensors_of, unlabelled
from tests.support.multi_discriminators import BATCH, assert_like, by_hand, experiment, new_pair, reals
from tests.support.plain_gans import PlainGan

FAST = {"generator_lr": 0.001, "discriminator_lr": 0.002, "betas": (0.6, 0.9), "ema_decay": 0.22}


def algorithm_of(settings, learner):
    return program_of(settings).driver(0, Training(settings, learner, lambda line: None)).algorithm


def spoilt(batch):
    return unlabelled(batch.samples * float("nan"))


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("batches", [1, 2])
def test_steps_of_each_network_are_plain_alternating_gan_steps(batches):
    """The reference has autograd through both networks at once."""
    settings = experiment(2, "dcgan", discriminator_steps=2, optimiser=FAST, batches=batches)
    pair, data = new_pair(settings, 0), reals(settings, 100)
    own, start = algorithm_of(settings, pair), PlainGan(settings, pair.sample_shape, 0)
    (gan,), losses = by_hand(settings, 1, 3)
    for step in range(3):
        own._training.begin(lambda: next(data))
        fakes = np.split(own.gan.make_fakes(batches), batches)
        for real in own.data(2):
            own.gan.train_discriminator(real, fakes[-1])
        own.gan.train_generator({0: own.gan.feedback(fakes[0])})
        pair.average((0, pair.size))
        shown = own._training.losses
        assert (shown["d_loss"], shown["g_loss"]) == pytest.approx(losses[step][0], rel=1e-4)
    assert_like(pair, gan, gan, start)


def test_a_step_that_cannot_be_used_changes_nothing():
    settings = experiment(1, "dcgan")
    pair, data = new_pair(settings, 0), reals(settings, 100)
    own = algorithm_of(settings, pair)
    fake = own.gan.make_fakes(1)
    before = tensors_of(pair)
    before = {name: tensor.clone() for name, tensor in before.items() if tensor.is_floating_point()}
    own.gan.train_discriminator(spoilt(next(data)), fake)
    assert not own.gan.feedback(fake * np.float32("nan")).any()
    own.gan.train_generator({0: fake * np.float32("nan")})
    assert own._training.guard.counts == {"own_not_finite": 2, "not_finite": 1}
    after = tensors_of(pair)
    for name, tensor in before.items():
        np.testing.assert_array_equal(after[name], tensor, name)


def test_a_stand_in_has_vectors_of_the_same_sizes():
    settings = experiment(1)
    pair = new_pair(settings, 0)
    for learner in (pair, StandIn(settings, pair)):
        own = algorithm_of(settings, learner)
        fakes = own.gan.make_fakes(2)
        assert (fakes.dtype, fakes.size) == (np.float32, 2 * BATCH * 64)
        fake = fakes[: fakes.size // 2]
        own.gan.train_discriminator(next(reals(settings, 1)), fake)
        assert own.gan.feedback(fake).shape == fake.shape
        own.gan.train_generator({1: fake})


def test_a_classifier_has_no_networks_apart():
    settings = classifiers.experiment()
    with pytest.raises(ValueError, match="this run trains a classifier"):
        _ = algorithm_of(settings, classifiers.new_classifier(settings)).gan


@pytest.mark.slow
def test_dropout_in_the_networks_of_others_draws_from_the_generator_of_its_worker():
    """Workers that are threads of one process share torch's generator."""
    settings = experiment(1, "lsgan")

    def loss(seed_of_process):
        pair = new_pair(settings, 0)
        pair.wrap(WorkerRandomState(3, pair.device).hold)
        own = algorithm_of(settings, pair)
        latents = np.ones((BATCH, own.gan.latent), np.float32)
        torch.manual_seed(seed_of_process)
        return own.gan.losses([own.network("generator")], [own.network("discriminator")], latents)[0]

    np.testing.assert_array_equal(loss(1), loss(2))


def test_an_injected_fault_reaches_the_pieces_of_a_step():
    settings = experiment(1)
    pair, injector = new_pair(settings, 0), FaultInjector(Faults.parse("w0@step2:nan").for_worker(0))
    pair.wrap(lambda part: injector.hold(part, settings))
    own = algorithm_of(settings, pair)
    for step in (1, 2, 3):
        injector.begin(step)
        assert own.gan.feedback(own.gan.make_fakes(1)).any() == (step != 2)
