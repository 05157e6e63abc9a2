"""Every figure of `run.metrics: [dinov2]` on samples that must fail, with the real DINOv2 and CIFAR-10's photos."""

import functools
import io
import os
import tarfile
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from benchmarks.recipes.bad_samples import bad_samples
from degan.data.base import ImageSource
from degan.metrics import real_images
from degan.metrics.dinov2 import FAST_INPUT_SIDE, Dinov2
from degan.metrics.dinov2_metrics import Likeness
from degan.models import pretrained
from degan.storage.runs import likeness
from tests.support.pretrained import need

pytestmark = pytest.mark.slow


def photos(count):
    """The first training images of each of the ten classes, shuffled: uint8 (count, 3, 32, 32)."""
    path = Path(os.environ.get("DEGAN_TEST_DATA", ""), "cifar10-jpeg.tar.xz")
    if not path.is_file():
        pytest.skip(f"DEGAN_TEST_DATA names no folder with {path.name}")
    names = {f"{number:04d}.jpg" for number in range(count // 10)}
    with tarfile.open(path) as archive:
        members = (one for one in archive if one.name.startswith("train/") and os.path.basename(one.name) in names)
        images = [np.array(Image.open(io.BytesIO(archive.extractfile(one).read()))) for one in members]
    return np.random.default_rng(1).permutation(images).transpose(0, 3, 1, 2).copy()


@pytest.fixture(scope="module", params=[30, pytest.param(150, marks=pytest.mark.release)])
def figures_of(request):
    """A function from the name of a set of samples to its figures."""
    count = request.param
    parts = np.split(photos(4 * count), [count])
    need(pretrained.DINOV2)
    test, train = (ImageSource(part, np.zeros(len(part), np.int64), ["all"]) for part in parts)
    comparison = Likeness(Dinov2(torch.device("cpu"), FAST_INPUT_SIDE), train, None, count=count)

    reals = test.take(np.arange(count))
    sets = bad_samples(reals, seed=1)
    copies = train.take(real_images.split(train, 1024, count, False).reference[:1]).expand_as(reals)
    sets |= {"real": reals, "one training image": copies, "one jittered training image": copies + sets["noise"] / 255}
    return functools.cache(lambda name: likeness.of_values(comparison.measure([sets[name]])))


@pytest.mark.costly
def test_other_real_images_pass_every_figure(figures_of):
    figures = figures_of("real")
    assert min(figures.proximity.value, figures.proximity.real) > 0.8 and not figures.sentence


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "name", ["blobs", "noise", "blur", "one repeated image", "one training image", "one jittered training image"]
)
def test_bad_samples_fail_proximity_distance_and_recall(figures_of, name):
    proximity, distance, precision, recall = figures = figures_of(name)
    assert proximity.value <= 0.1 and recall.value <= 0.1
    assert distance.value > max(distance.real, figures_of("real").distance.value)
    assert "far from real" in figures.sentence and "(proximity)" in figures.failures[0]
    # Precision fails these sets or not, depending on the reference images. It is never the stricter figure.
    assert proximity.value <= precision.value <= 1


@pytest.mark.parametrize("name", ["blur", "one training image"])
def test_precision_prefers_some_bad_samples_to_real_images(figures_of, name):
    precision = figures_of(name).precision
    assert precision.value > precision.real
