"""The grid with a named row for each class."""

import numpy as np
import pytest
import torch

from degan.storage.artifacts.class_grid import class_grid, drawable_name


def sheet_of(names, absent=()):
    """Each class has a red of its own."""

    def take(label, count):
        colour = torch.tensor([(100 + label) / 127.5 - 1, -1, -1]).reshape(1, 3, 1, 1)
        return None if label in absent else colour.expand(count, 3, 8, 8)

    return class_grid(names, (3, 8, 8), take, "none")


def reds(pixels):
    return list(dict.fromkeys(pixels[(pixels[..., 1] == 0) & (pixels[..., 2] == 0)][:, 0].tolist()))


def test_each_class_has_one_row_below_its_name():
    sheet = sheet_of(["cat", "dog", "eel"], absent=[1])
    assert [reds(row) for row in np.split(sheet, 3)] == [[100], [], [102]]
    renamed = sheet_of(["cat", "dog", "owl"], absent=[1])
    assert [np.array_equal(*rows) for rows in zip(np.split(sheet, 3), np.split(renamed, 3), strict=True)] == [
        True,
        True,
        False,
    ]


@pytest.mark.slow
@pytest.mark.parametrize("classes", [13, 100, 150])
def test_many_classes_stand_in_blocks(classes):
    sheet = sheet_of([f"kind {label}" for label in range(classes)])
    assert sorted(reds(sheet)) == list(range(100, 100 + min(classes, 100)))
    assert 0.5 < sheet.shape[0] / sheet.shape[1] < 2


def test_long_names_keep_their_end():
    assert not np.array_equal(*(sheet_of(["very " * 60 + end]) for end in ("early", "late")))


def test_a_name_that_the_font_lacks_becomes_the_number():
    assert drawable_name("two\nlines") == "two lines" and drawable_name("Blüte") in ("Blüte", "Blute")
    assert np.array_equal(sheet_of(["白血球", " "]), sheet_of(["class 0", "class 1"]))
