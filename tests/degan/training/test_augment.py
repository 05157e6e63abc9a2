"""The random changes of images: what each policy may do, by hand, and that the generator learns through them."""

import pytest
import torch
import torch.nn.functional as F

from degan.training.gan.augment import augment

SIDE = 16
POLICIES = "color", "translation", "cutout", "shift"


def drawn(images, *policies, seed=3):
    return augment(images, policies, torch.Generator().manual_seed(seed))


def test_without_policies_the_images_stay():
    images = torch.rand(2, 3, SIDE, SIDE)
    assert drawn(images) is images


def test_a_translation_moves_each_image_by_itself_and_fills_with_zeros():
    images = 1 + torch.arange(2.0 * SIDE**2).view(1, 2, SIDE, SIDE).repeat(64, 1, 1, 1)
    found = drawn(images, "translation")
    shifts = set()
    for before, after in zip(images, found, strict=True):
        fits = []
        for down in range(-2, 3):
            for right in range(-2, 3):
                moved = torch.roll(before, (down, right), dims=(1, 2))
                rows, columns = torch.arange(SIDE) - down, torch.arange(SIDE) - right
                inside = ((rows >= 0) & (rows < SIDE))[:, None] & ((columns >= 0) & (columns < SIDE))
                if torch.equal(after, moved * inside):
                    fits.append((down, right))
        assert len(fits) == 1, "a shift of at most an eighth"
        shifts.add(fits[0])
    assert len(shifts) > 15


def test_a_shift_is_a_crop_of_each_image_with_mirrored_borders():
    images = torch.rand(128, 2, 32, 48, generator=torch.Generator().manual_seed(0))
    padded = F.pad(images, (3, 3, 2, 2), mode="reflect")
    corners = [(top, left) for top in range(5) for left in range(7)]
    taken = set()
    for large, after in zip(padded, drawn(images, "shift"), strict=True):
        (corner,) = [(top, left) for top, left in corners if torch.equal(after, large[:, top:, left:][:, :32, :48])]
        taken.add(corner)
    assert len(taken) > 30


@pytest.mark.parametrize("side", [1, 8])
def test_an_image_that_is_too_small_for_a_shift_stays(side):
    images = torch.rand(4, 1, side, side)
    assert torch.equal(drawn(images, "shift"), images)


def test_a_cutout_is_a_square_of_half_the_side():
    found = drawn(torch.ones(200, 3, SIDE, SIDE), "cutout") == 0
    assert torch.equal(found[:, 0], found[:, 2])
    heights, widths = found[:, 0].any(dim=2).sum(dim=1), found[:, 0].any(dim=1).sum(dim=1)
    assert torch.equal(found[:, 0].sum(dim=(1, 2)), heights * widths)
    # A square whose middle is at the border has a half of its side, or a quarter of its area, inside.
    assert heights.max() == widths.max() == SIDE // 2 and heights.min() == widths.min() == SIDE // 4


def test_colours_change_within_their_bounds():
    grey = drawn(torch.full((500, 3, 4, 4), 0.25), "color")
    # An image of one grey has no saturation and no contrast; its brightness moves by a half at most.
    assert (grey.flatten(1).std(dim=1) < 1e-6).all()
    moves = grey[:, 0, 0, 0] - 0.25
    assert -0.5 <= moves.min() < -0.45 and 0.45 < moves.max() <= 0.5
    images = torch.randn(500, 3, 4, 4)
    spread = drawn(images, "color").mean(dim=1).flatten(1).std(dim=1) / images.mean(dim=1).flatten(1).std(dim=1)
    assert 0.5 <= spread.min() < 0.55 and 1.45 < spread.max() <= 1.5 + 1e-5


@pytest.mark.parametrize("policy", POLICIES)
def test_gradients_pass_and_a_seed_repeats(policy):
    images = torch.rand(8, 3, SIDE, SIDE, requires_grad=True)
    found = drawn(images, policy)
    found.sum().backward()
    assert images.grad.abs().sum() > 0
    assert torch.equal(found, drawn(images, policy)) and not torch.equal(found, drawn(images, policy, seed=4))


def test_the_generator_may_be_on_another_device_than_the_images():
    images = torch.zeros(4, 1, 8, 8, device="meta")
    assert augment(images, POLICIES, torch.Generator().manual_seed(1)).shape == images.shape
