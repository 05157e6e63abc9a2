"""`data.flip` mirrors half of the training images, and all that is computed from a shard knows it."""

import numpy as np
import pytest
import torch

import degan.settings
from degan.data.base import ImageSource
from degan.data.shard import Shard
from degan.datasets import load
from degan.errors import UsageError
from degan.training.gan.encoder import Encoder


def shard_of(flips):
    """Noise that grows brighter from left to right."""
    images = np.random.default_rng(0).integers(0, 50, (400, 1, 8, 8)) + 25 * np.arange(8)
    return Shard(ImageSource(images.astype(np.uint8), np.zeros(400, np.int64), ["a"]), np.arange(400), 1, 0, 200, flips)


def test_half_of_the_images_are_mirrored_and_a_resume_mirrors_the_same():
    plain, shard, resumed = shard_of(False), shard_of(True), shard_of(True)
    choices = []
    for _ in range(3):
        resumed.load_state(shard.state())
        real, drawn = plain.next_batch().samples, shard.next_batch().samples
        is_mirrored = (real != drawn).flatten(1).any(1)
        assert torch.equal(drawn[is_mirrored], real[is_mirrored].flip(3)) and 75 < is_mirrored.sum() < 125
        assert torch.equal(resumed.next_batch().samples, drawn)
        choices.append(tuple(is_mirrored.tolist()))
    assert len(set(choices)) == 3 and not degan.settings.load("smoke").data.flip


def test_the_latents_are_those_of_the_mirrored_data():
    shard = shard_of(True)
    noise = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
    latents = Encoder(shard, (1, 8, 8), 4, 1, torch.device("cpu"))(shard.next_batch().samples, None, noise)
    assert latents.mean(0).abs().max() < 0.3 and (latents.std(0) - 1).abs().max() < 0.2


@pytest.mark.parametrize("overrides", [["model=null", "classifier.name=mlp"], ["data.name=gaussian-ring"]])
def test_it_is_refused_where_it_would_have_no_effect(overrides):
    with pytest.raises(UsageError, match="data.flip"):
        settings = degan.settings.load("smoke", ["data.flip=true", *overrides])
        Shard(load(settings.data, 8, "train"), np.arange(9), 0, 0, 2, settings.data.flip)
