"""Two stars cross folders, also within a name; one star does not."""

import pytest

from degan.data.folder import patterns

PATHS = ("a/1_mask.png", "a/b/2_mask.png", "a/b/.3.png", "c/a/4.jpg")


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("/a/*.png", [0]),
        ("/a/**.png", [0, 1, 2]),
        ("/a/**mask**", [0, 1]),
        ("./c**", [3]),
        ("b/*", [1, 2]),
        ("?", [0, 1, 2, 3]),
    ],
)
def test_stars(pattern, expected):
    assert [number for number, path in enumerate(PATHS) if patterns.matches(pattern, path)] == expected
