"""`min_count` counts patients in every figure of a site's statistics, however many images they have."""

import numpy as np
import pytest

from degan.features.study.stats.messages import BINS, SIZE_EDGES
from tests.support.pictures import save
from tests.support.statistics import summary_of

MIN_COUNT = 3
# Each patient's class, grey level, image side and number of images.
COMMON = [("a", 20, 8, 1), ("b", 60, 8, 2), ("a", 21, 8, 3), ("b", 61, 8, 1), ("a", 23, 8, 1), ("b", 63, 8, 2)]


def summary(root, patients):
    rows = []
    for patient, (label, level, side, images) in enumerate(patients):
        for image in range(images):
            pixels = np.full((side, side), level, np.uint8)
            # No image is a copy of another.
            pixels.flat[np.random.default_rng([patient, image]).permutation(side * side)[: side * side // 2]] ^= 1
            part = ("train", "test", "val")[(patient + image) % 3]
            rows.append(f"{save(root / f'{image}-{patient}.png', pixels).name},{label},p{7 * patient % 11},{part}")
    (root / "labels.csv").write_text("\n".join(["file_name,label,patient_id,split", *sorted(rows)]))
    return summary_of(root, MIN_COUNT, group_by="patient_id", part_column="split")


@pytest.mark.parametrize("images", [(20, 21), (20, 1, 19)], ids=["two patients", "three patients"])
def test_a_size_or_an_intensity_needs_enough_patients(tmp_path, images):
    found = summary(tmp_path, [*COMMON, *(("a", 200, 100, count) for count in images)])
    is_shown = len(images) >= MIN_COUNT
    sizes = dict(zip(SIZE_EDGES, found.sizes, strict=True))
    assert [count for count in sizes.values() if count] == [9, 39][: 1 + is_shown]
    assert found.usual_size == ((100, 100) if is_shown else None)
    assert (found.histograms[0][200 * BINS // 256] > 0) == is_shown


@pytest.mark.parametrize("images", [(4, 7), (4, 1, 6)], ids=["two patients", "three patients"])
def test_a_class_needs_enough_patients_and_each_has_one_vote_in_its_mean(tmp_path, images):
    levels = 100, 130, 190
    found = summary(
        tmp_path, [*COMMON, *(("rare", level, 8, count) for level, count in zip(levels, images, strict=False))]
    )
    rare = found.classes[2]
    if len(images) < MIN_COUNT:
        assert rare.is_suppressed and (rare.samples, found.samples, found.patients) == (0, 10, 6)
    else:
        assert (rare.samples, rare.patients, found.samples, found.patients) == (11, 3, 21, 9)
        assert (rare.means[0], rare.deviations[0]) == pytest.approx((np.mean(levels) + 0.5, np.std(levels)), abs=0.01)
