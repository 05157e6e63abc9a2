"""The changes of a student's pictures: each is a part of the picture with its black border, mirrored or not."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from degan.features.one_shot.student import PADDING, Student


@pytest.mark.slow
@pytest.mark.parametrize("size", [(8, 8), (12, 9), (9, 12)])
@pytest.mark.parametrize("kind", ["crop", "crop_and_flip"])
def test_pictures_of_any_size_keep_it(size, kind):
    images = torch.rand(40, 3, *size)
    student = SimpleNamespace(_rules=SimpleNamespace(augment=kind))
    found = Student._augmented(student, images, np.random.default_rng(1))
    assert found.shape == images.shape
    height, width = size
    padded = F.pad(images, (PADDING,) * 4, value=-1.0)
    moves = [(down, right) for down in range(2 * PADDING + 1) for right in range(2 * PADDING + 1)]
    flipped = 0
    for one, changed in zip(padded, found, strict=True):
        parts = [one[:, down : down + height, right : right + width] for down, right in moves]
        is_plain = any(torch.allclose(part, changed, atol=1e-6) for part in parts)
        assert is_plain or any(torch.allclose(part.flip(2), changed, atol=1e-6) for part in parts)
        flipped += not is_plain
    assert (flipped > 5) == (kind == "crop_and_flip")
