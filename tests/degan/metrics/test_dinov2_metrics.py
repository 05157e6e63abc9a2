"""The distance in DINOv2's features."""

import math

import numpy as np
import pytest
import torch

from degan.data.base import ImageSource
from degan.metrics.dinov2 import Dinov2
from degan.metrics.dinov2_metrics import Dinov2Metrics
from degan.models import pretrained
from tests.support.pretrained import need


class Pixels:
    """A feature network whose features are the pixels."""

    key, seen = "pixels", 0

    def features(self, images):
        self.seen += len(images)
        return images.flatten(1)


def pictures(count, seed):
    pixels = np.random.default_rng(seed).integers(0, 256, (count, 1, 8, 8), dtype=np.uint8)
    return ImageSource(pixels, np.zeros(count, np.int64), ["all"])


TRAIN, TEST, NEW = pictures(200, 1), pictures(50, 2), pictures(100, 3).take(np.arange(100))


@pytest.fixture
def likeness(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path))
    return Dinov2Metrics(Pixels(), TRAIN, TEST)


def test_new_pictures_are_at_the_floor_and_repeated_ones_far_above(likeness):
    new, repeated = (likeness.measure([samples]) for samples in (NEW, NEW[torch.arange(100) % 3]))
    assert new["fd100_dinov2"] == pytest.approx(new["fd100_dinov2_floor"], rel=0.2)
    assert repeated["fd100_dinov2"] > 3 * new["fd100_dinov2"]
    assert (new["variety100_dinov2"], repeated["variety100_dinov2"]) == pytest.approx((1, 0), abs=0.05)


def test_samples_that_are_not_finite_have_no_figures(likeness):
    values = likeness.measure([NEW * math.nan])
    assert math.isnan(values["fd100_dinov2"])


@pytest.mark.slow
def test_the_network_gives_the_values_of_the_library_transformers():
    need(pretrained.DINOV2)
    image = torch.linspace(0, 300, 3 * 224 * 224).sin().view(1, 3, 224, 224)
    expected = [-1.566, 1.471, 1.854, -0.783]
    assert Dinov2(torch.device("cpu")).features(image)[0, :4].tolist() == pytest.approx(expected, abs=0.01)
