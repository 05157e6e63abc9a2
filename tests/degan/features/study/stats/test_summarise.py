"""A site's summary equals NumPy's, and has neither a small count nor a name."""

import msgspec
import numpy as np
import pytest

import degan.settings
from degan import user_code
from degan.features.study.stats.messages import ALL_SAMPLES, SIZE_EDGES, Omission
from degan.features.study.stats.summarise import summarise
from tests.support.blocks import tiny_blocks
from tests.support.statistics import settings_of, summary_of, write_images


@tiny_blocks("degan.features.study.stats")
def test_the_figures_are_numpys_over_all_parts(tmp_path):
    parts = [
        write_images(tmp_path / part, {"a": 3, "b": 4}, seed) for seed, part in enumerate(("train", "val", "test"))
    ]
    summary = summary_of(tmp_path)

    images = {name: np.concatenate([part[name] for part in parts]).astype(float) for name in "ab"}
    assert [(one.name, one.samples, one.is_suppressed) for one in summary.classes] == [
        ("a", 9, False),
        ("b", 12, False),
        ("rare", 0, False),
    ]
    for one in summary.classes[:2]:
        grey = images[one.name].mean(axis=3)
        brightness, colours = grey.mean(axis=(1, 2)), images[one.name].mean(axis=(1, 2))
        features = [brightness, grey.std(axis=(1, 2)), colours[:, 0] - brightness, colours[:, 2] - brightness]
        assert one.means == pytest.approx(np.mean(features, axis=1), abs=0.006)
        assert one.deviations == pytest.approx(np.std(features, axis=1), abs=0.006)
    pixels = np.concatenate(list(images.values())).reshape(-1, 3)
    expected = [np.histogram(channel, 32, (0, 256))[0] / len(pixels) for channel in pixels.T]
    np.testing.assert_allclose(summary.histograms, expected, atol=1e-5)
    assert (summary.usual_size, summary.sizes[0], summary.names_patients, summary.has_colour) == (
        (8, 8),
        21,
        False,
        True,
    )


@pytest.mark.parametrize("classes", [["a", "b", "rare"], []])
def test_a_small_class_leaves_no_trace_of_its_count_or_its_pixels(tmp_path, classes):
    found = []
    for count in (1, 4):
        root = tmp_path / str(count)
        write_images(root, {"a": 6, "b": 5}, high=128)
        write_images(root, {"rare": count}, seed=count, size=8 * count)
        found.append(summary_of(root, 5, classes=classes))
    assert found[0] == found[1] and (found[0].samples, found[0].patients) == (11, 11)
    assert [one.is_suppressed for one in found[0].classes] == ([False, False, True] if classes else [False])


def test_one_odd_image_is_in_no_bin_and_follows_from_no_total(tmp_path):
    write_images(tmp_path / "odd", {"a": 6}, high=64)
    write_images(tmp_path / "odd", {"a": 1}, seed=1, size=100)
    summary = summary_of(tmp_path / "odd", 5)
    assert summary.samples == 7 and summary.sizes == (5, *[0] * (len(SIZE_EDGES) - 1))
    assert not any(summary.histograms[0][8:]) and sum(summary.histograms[0]) == pytest.approx(1, abs=1e-4)


def test_patients_count_once_across_the_parts_and_decide_what_is_small(tmp_path):
    rows = ["file,label,patient,split"]
    for name, patients in (("a", 4), ("b", 2)):
        write_images(tmp_path, {name: 8}, seed=patients)
        for number in range(8):
            part = "test" if number > 5 else "train"
            rows.append(f"{name}/Mueller-{patients}-{number}.png,{name},Schmidt{name}{number % patients},{part}")
    (tmp_path / "labels.csv").write_text("\n".join(rows))
    summary = summary_of(tmp_path, group_by="patient", label_column="label", part_column="split")
    assert (summary.samples, summary.patients, summary.names_patients) == (8, 4, True)
    assert [(one.patients, one.is_suppressed) for one in summary.classes] == [(3, False), (0, True), (0, False)]


def test_an_archive_names_patients_too(tmp_path):
    images = np.random.default_rng(0).integers(0, 256, (12, 8, 10), dtype=np.uint8)
    np.savez(tmp_path / "site.npz", images=images, labels=np.zeros(12, int), patient=np.arange(12) % 4)
    summary = summary_of(tmp_path / "site.npz", group_by="patient")
    assert (summary.samples, summary.patients, summary.names_patients) == (12, 4, True)
    assert (summary.usual_size, summary.has_colour) == ((10, 8), False)


@pytest.mark.parametrize("classes", [["a", "b"], []])
def test_no_name_of_a_file_or_a_folder_leaves_and_what_is_left_out_is_rounded(tmp_path, classes):
    write_images(tmp_path, {"a": 4, "Mueller": 7})
    for number in range(4):
        (tmp_path / "a" / f"{number}.mueller").touch()
    summary = summary_of(tmp_path, classes=classes)
    assert b"mueller" not in msgspec.json.encode(summary).lower()
    assert [one.name for one in summary.classes] == (classes or [ALL_SAMPLES])
    left_out = {reason: count for reason, count in zip(Omission, summary.left_out, strict=True) if count}
    assert left_out == {Omission.OTHER: 3} | ({Omission.OTHER_LABEL: 6} if classes else {})


def test_a_site_without_a_large_class_has_no_summary(tmp_path):
    write_images(tmp_path, {"a": 2, "b": 2})
    assert summary_of(tmp_path) is None


def test_a_divided_dataset_counts_only_the_shard(tmp_path):
    write_images(tmp_path / "train", {"a": 20, "b": 20})
    write_images(tmp_path / "test", {"a": 2, "b": 2}, seed=1)
    settings = settings_of(tmp_path, split={"kind": "classes", "groups": [[0], [1]]})
    assert [[one.samples for one in summarise(settings, worker, 3).classes] for worker in (0, 1)] == [
        [10, 0, 0],
        [0, 10, 0],
    ]


TABLE = """
import torch

def dataset():
    return torch.arange(46.0).reshape(23, 2), (torch.arange(23) > 20).long()

def model():
    return torch.nn.Linear(2, 2)

def loss(outputs, targets):
    return torch.nn.functional.cross_entropy(outputs, targets)
"""


@pytest.mark.parametrize(("classes", "samples"), [([0, 1], [21, 0]), ([], [20])])
def test_a_table_is_only_counted_and_without_classes_its_total_is_rounded(tmp_path, classes, samples):
    (code := tmp_path / "table.py").write_text(TABLE)
    (file := tmp_path / "study.yaml").write_text(
        f"name: a\ndata: {{name: own, classes: {classes}, split: {{kind: own}}}}"
    )
    user_code.use(str(code))
    try:
        summary = summarise(degan.settings.load(file, code=str(code)), 0, 5)
    finally:
        user_code.give({})
    assert [one.samples for one in summary.classes] == samples
    assert (summary.has_images, summary.sizes, summary.is_rounded) == (False, (), not classes)
