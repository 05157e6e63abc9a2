"""The copy check: what it flags, what it leaves alone, and what follows from its counts."""

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from degan.data.base import Batch, ImageSource
from degan.metrics import copies
from degan.metrics.copies import CopyCheck, CopyCount, SourceCheck, crossed_out
from degan.storage.artifacts.image_grids import to_uint8


def textures(count: int, seed: int, shape: tuple[int, ...] = (1, 16, 16)) -> torch.Tensor:
    random = torch.Generator().manual_seed(seed)

    def field(side: int) -> torch.Tensor:
        return F.interpolate(torch.randn(count, shape[0], side, side, generator=random), shape[1:], mode="bicubic")

    return (0.3 * field(4) + 0.2 * field(12)).clamp(-1, 1)


def as_batch(samples: torch.Tensor, label: int = 0) -> Batch:
    return Batch(samples, torch.full((len(samples),), label))


def blurred(images: torch.Tensor, side: int = 3) -> torch.Tensor:
    return F.avg_pool2d(images, side, 1, side // 2, count_include_pad=False)


def is_flagged(check: CopyCheck, samples: torch.Tensor) -> torch.Tensor:
    """Each sample has its own class, so that none is memorised."""
    return CopyCount(check).flag(Batch(samples, torch.arange(len(samples))))


TRAINING = textures(40, 0)


@pytest.fixture(scope="module")
def check():
    return CopyCheck(as_batch(TRAINING))


@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("shape", [(3, 32, 32), (1, 28, 28), (1, 32, 48)])
@pytest.mark.parametrize("duplicates", [1, 5])
def test_changed_copies_are_found_and_new_images_are_not(shape, duplicates):
    originals = textures(16, 0, shape)
    check = CopyCheck(as_batch(torch.cat([originals] * duplicates)))
    images = originals[:2]
    changed = {
        "mirrored": images.flip(2),
        "shifted": images.flip(3).roll((2, -1), dims=(2, 3)),
        "blurred": blurred(images),
        "noisy": images + 0.05 * torch.randn(images.shape, generator=torch.Generator().manual_seed(0)),
        "recoloured": 0.3 * images.roll(1, dims=1) + 0.4,
        "all": 0.5 * blurred(images).flip(3).roll(1, dims=2),
    }
    assert [name for name, samples in changed.items() if not is_flagged(check, samples).all()] == []
    assert not is_flagged(check, torch.cat([textures(8, 3, shape), torch.full((1, *shape), torch.nan)])).any()


def test_noisy_copies_are_found_in_classes_of_four_images():
    def cells(count: int, seed: int) -> Batch:
        labels = torch.arange(count) % 4
        return Batch(textures(4, 5)[labels] + 0.3 * textures(count, seed), labels)

    training = cells(16, 0)
    check = CopyCheck(training)
    assert not is_flagged(check, cells(16, 3).samples).any()
    assert is_flagged(check, training.samples + 0.05 * textures(16, 2)).all()


@pytest.mark.parametrize("images", [1, 2])
def test_a_copy_of_the_only_images_is_found(images):
    check = CopyCheck(as_batch(TRAINING[:images]))
    assert is_flagged(check, TRAINING[:4]).tolist() == [number < images for number in range(4)]


def test_the_slices_of_a_patient_do_not_lower_the_threshold():
    slices = as_batch(TRAINING[:20].repeat(2, 1, 1, 1) + 0.5 * textures(40, 1))
    assert CopyCheck(slices, np.tile(np.arange(20), 2)).threshold > CopyCheck(slices).threshold + 0.1


def test_flat_samples_copy_neither_the_flattest_image_nor_a_blank_one():
    training = TRAINING.clone()
    training[0] *= 0.2
    training[1] = -1
    count = CopyCount(CopyCheck(as_batch(training)))
    assert not count.flag(as_batch(torch.cat([0.01 * textures(10, 2), training[1:2]]))).any()
    assert not count.is_finding and count.flag(as_batch(training[[0, 2]])).all()


def test_poor_copies_are_flagged_in_a_class_that_is_mostly_copied(check):
    poor = (TRAINING + 1.2 * textures(40, 2)) / 2
    poor = poor[~is_flagged(check, poor)]
    count = CopyCount(check)
    is_copy = count.flag(as_batch(torch.cat([poor, TRAINING, TRAINING])))
    assert len(poor) > 2 and is_copy[: len(poor)].sum() > len(poor) / 4 and count.memorised == {0}


@pytest.mark.parametrize(("originals", "is_conclusive"), [(1, False), (10, True)])
def test_a_collapse_onto_one_false_alarm_is_not_conclusive(check, monkeypatch, originals, is_conclusive):
    matches = copies.Matches(torch.full((50,), 0.39), torch.arange(50) % originals)
    monkeypatch.setattr(check, "match", lambda samples: matches)
    count = CopyCount(check)
    assert count.flag(as_batch(torch.zeros(50, 1, 16, 16))).all()
    assert count.is_conclusive == is_conclusive


def test_a_grid_keeps_nothing_of_a_copy_and_all_of_the_rest(check):
    samples = torch.cat([blurred(TRAINING[:2]), textures(3, 9)])
    shown = crossed_out(samples, check)
    assert torch.equal(shown[0], shown[1]) and torch.equal(shown[2:], samples[2:])


def test_a_large_set_is_searched_in_part_but_its_rare_class_whole(monkeypatch):
    monkeypatch.setattr(copies, "MAX_SEARCHED", 20)
    source = ImageSource(to_uint8(TRAINING).transpose(0, 3, 1, 2), np.arange(40) >= 32, ["common", "rare"])
    check = SourceCheck(source)
    count = check.count(lambda total: TRAINING[32:], 8)
    assert check.searched == 0.5 and count.flagged.total() == 8
    samples, originals = check.pairs(count).tensor_split(2)
    assert (samples - originals).abs().max() < 0.01
