"""The search for the nearest images."""

import itertools

import pytest
import torch

from degan.metrics import nearest


@pytest.mark.parametrize("side", [8, 16, 28, 32])
def test_the_shortlist_keeps_the_original_of_a_copy_at_any_shift(side, monkeypatch):
    monkeypatch.setattr(nearest, "_SHORTLIST", 20)
    coarse = torch.rand(400, 1, side // 4 + 2, side // 4 + 2, generator=torch.Generator().manual_seed(0))
    images = torch.nn.functional.interpolate(coarse * 2 - 1, (side, side), mode="bilinear")
    shifts = itertools.product(range(-(side // 8), side // 8 + 1), repeat=2)
    copies = torch.stack([image.roll(shift, (1, 2)).flip(2) for image, shift in zip(images, shifts, strict=False)])

    distances = nearest.NearestIndex(images).distances(copies)
    assert distances[:, 0].max() < 0.01 < distances[:, 1].min()
