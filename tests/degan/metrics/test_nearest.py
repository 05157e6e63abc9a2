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


@pytest.mark.parametrize("shape", [(3, 15, 15), (1, 9, 14), (3, 15, 8), (2, 3, 5)])
def test_the_distance_is_the_lowest_of_all_windows_and_orientations(shape):
    images, queries = (torch.rand(5 + 7, *shape) * 2 - 1).split([5, 7])
    margin = min(shape[1:]) // 8
    height, width = shape[1] - 2 * margin, shape[2] - 2 * margin

    def distance(query, image):
        centre = image[:, margin : margin + height, margin : margin + width]
        views = [one.rot90(turns, (1, 2)) for one in (query, query.flip(2)) for turns in range(4)]
        return min(
            (view[:, top : top + height, left : left + width] - centre).std(correction=0)
            for view in views
            if view.shape == shape
            for top, left in itertools.product(range(2 * margin + 1), repeat=2)
        )

    expected = torch.tensor([[distance(query, image) for image in images] for query in queries]).sort()
    found = nearest.NearestIndex(images).search(queries)
    torch.testing.assert_close(found.distances, expected.values)
    assert torch.equal(found.indices, expected.indices)
