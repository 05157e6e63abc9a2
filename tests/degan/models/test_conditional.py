"""Networks that know classes: the formulas by hand, and a pair that learns which picture belongs to which class."""

import copy

import numpy as np
import pytest
import torch

import degan.settings
from degan import models
from degan.core.runtime.rivals import Rivals
from degan.data.base import Batch
from degan.training.gan.gan_pair import GanPair
from degan.training.optim.names import DISCRIMINATOR, GENERATOR
from tests.support.leaves import SMALLEST

SHAPE = (1, 4, 4)
TINY = {"name": "mlp", "latent": 4, "hidden": 16, "image_size": 4}


def settings_of(**more):
    return degan.settings.build({**SMALLEST, "model": TINY, "conditional": True, **more})


def test_both_networks_by_hand():
    torch.manual_seed(1)
    generator, discriminator = models.pair_of(settings_of(), SHAPE, 3)
    plain = generator.network, copy.deepcopy(discriminator.network)
    latents, labels = torch.randn(6, 4), torch.tensor([2, 0, 1, 1, 0, 2])
    assert torch.equal(generator(latents, labels), plain[0](latents + generator.places.weight[labels]))
    assert torch.equal(generator(latents), generator(latents, torch.tensor([0, 1, 2, 0, 1, 2])))
    samples = torch.randn(6, *SHAPE)
    assert torch.equal(discriminator(samples, labels), plain[1](samples)), "at first the class says nothing"
    torch.nn.init.normal_(discriminator.directions.weight)
    features = plain[1].body[:-1](samples.flatten(1))
    expected = plain[1](samples) + (features * discriminator.directions.weight[labels]).sum(dim=1)
    torch.testing.assert_close(discriminator(samples, labels), expected)
    # A copy watches its own layers.
    other = copy.deepcopy(discriminator)
    torch.testing.assert_close(other(samples, labels), expected)


def dark_and_bright(random: np.random.Generator) -> Batch:
    """Pictures of two classes: 0 is dark, and 1 is bright."""
    labels = torch.from_numpy(random.integers(0, 2, 32))
    samples = (1.4 * labels - 0.7)[:, None, None, None].expand(32, *SHAPE).float() + 0.05 * torch.randn(32, *SHAPE)
    return Batch(samples, labels)


@pytest.mark.costly
@pytest.mark.parametrize("is_bred", [False, True])
def test_a_pair_learns_which_picture_belongs_to_a_class(is_bred):
    """By the steps of all modes, and by those of a cell."""
    torch.manual_seed(0)
    rates = {"generator_lr": 2e-3, "discriminator_lr": 2e-3, "ema_decay": 0.9}
    pair = GanPair(settings_of(optimiser=rates), SHAPE, 0, torch.device("cpu"), 2)
    rivals = Rivals(pair)
    random, border = np.random.default_rng(1), pair.generator.size
    for _ in range(400):
        batch = dark_and_bright(random)
        if is_bred:
            for role, section in ((GENERATOR, (0, border)), (DISCRIMINATOR, (border, pair.size))):
                pair.apply(section, rivals.duel(role, batch, None, "non_saturating")[0])
        else:
            pair.apply((0, pair.size), pair.gradients((0, pair.size), batch)[0])
        pair.average((0, pair.size))
    made = pair.ema.module(torch.randn(64, 4)).detach().mean(dim=(1, 2, 3))
    assert (made[::2] < 0).float().mean() > 0.9 and (made[1::2] > 0).float().mean() > 0.9
    # Another GAN of the population makes the classes in turn, too, and is judged with them.
    own, _ = pair.state()
    shown = rivals.samples_of(own, torch.randn(64, 4)).mean(dim=(1, 2, 3))
    assert (shown[::2] < shown[1::2]).float().mean() > 0.9
    swapped = Batch(batch.samples, 1 - batch.labels)
    right, wrong = (
        rivals.losses_of_all([own], [own], real, torch.zeros(32, 4), "non_saturating")[1][0, 0]
        for real in (batch, swapped)
    )
    assert right < wrong and rivals.loss_of(DISCRIMINATOR, batch, torch.zeros(32, 4), own, "non_saturating") < wrong


def test_a_sample_has_the_same_class_however_many_go_through_at_once(monkeypatch):
    """Large images go through in passes of a few."""
    pair = GanPair(settings_of(), (1, 8, 8), 0, torch.device("cpu"), classes=5)
    latents = torch.randn(12, pair.latent)
    together = pair.sample(latents)
    monkeypatch.setattr("degan.training.gan.gan_pair.batch_size_for", lambda most, shape: 4)
    torch.testing.assert_close(pair.sample(latents), together)
