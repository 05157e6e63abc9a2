"""A command lists a folder once, and decodes each image once."""

from collections import Counter

import pytest

from degan.cli import evaluate, generate
from degan.data.data_set import reading_once
from degan.data.folder import packed, source
from degan.datasets import load
from degan.metrics import utility
from tests.degan.test_on_device import SMALL, output_of, run_of
from tests.support.pictures import folder_of, make

NAMES = [f"{label}/{number}.png" for label in "ab" for number in range(20)]


def test_sources_are_shared_only_within_the_context_and_for_equal_settings(tmp_path):
    data = folder_of(make(tmp_path, *NAMES))
    with reading_once():
        first = load(data, 4, "train")
        assert load(folder_of(tmp_path), 4, "train") is first
        assert load(data, 8, "train").sample_shape == (1, 8, 8)
        assert len(load(data, 4, "test")) == len(NAMES) - len(first)
        assert load(folder_of(tmp_path, channels=3), 4, "train").sample_shape == (3, 4, 4)

    make(tmp_path, *NAMES, *(f"c/{number}.png" for number in range(5)))
    assert len(load(data, 4, "train")) > len(first)


@pytest.mark.slow
def test_a_command_lists_the_folder_once_and_decodes_no_image_twice(tmp_path, monkeypatch):
    root = make(tmp_path / "images", *NAMES, size=8)
    run = run_of(tmp_path / "run", *SMALL, "conditional=true", "data.name=folder", f"data.root={root}")
    calls = Counter()

    def count_calls(module, name):
        function = getattr(module, name)
        monkeypatch.setattr(module, name, lambda path, *more: calls.update([path]) or function(path, *more))

    count_calls(packed, "read_root")
    count_calls(source, "decode_file")
    monkeypatch.setattr(utility, "STEPS", 5)
    for command in (
        (evaluate.main, run, "--samples", 64, "--set", "run.metrics=[utility]"),
        (generate.main, run, "--dataset", "--out", tmp_path / "made"),
    ):
        calls.clear()
        output_of(*command)
        assert calls == Counter([root, *(root / name for name in NAMES)])
