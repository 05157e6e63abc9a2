"""The copy check of a training set calibrates on other patients' images."""

import numpy as np
import pytest

from degan.data.base import ImageSource
from degan.metrics.copies import SourceCheck
from degan.storage.artifacts.image_grids import to_uint8
from tests.degan.metrics.test_copies import textures


def source_of(images, patients):
    source = ImageSource(to_uint8(images).transpose(0, 3, 1, 2), np.zeros(len(images), np.int64), ["one"])
    source.groups = patients
    return source


def test_similar_images_of_one_patient_do_not_lower_the_threshold():
    patients = np.repeat(np.arange(20), 2)
    images = textures(20, 0)[patients] + 0.3 * textures(40, 1)
    grouped, ungrouped = SourceCheck(source_of(images, patients)), SourceCheck(source_of(images, None))
    unrelated = SourceCheck(source_of(textures(40, 0), None))
    assert grouped.threshold == pytest.approx(unrelated.threshold, rel=0.25)
    assert grouped.threshold > 1.5 * ungrouped.threshold
