"""The page of `degan stats` names the site that differs, and no other."""

import msgspec
import numpy as np
import pytest

from degan.features.study.stats import site_differences, statistics_page
from degan.features.study.stats.messages import BINS, SIZE_EDGES, ClassSummary, Omission, Statistics, Summary

NAMES = ("a", "b", "<i>c</i>")
# The classes differ in brightness by three standard deviations.
MEANS = np.array([[100, 40, 5, -5], [130, 40, 5, -5], [160, 40, 5, -5]])


def site(seed, counts=(60, 60, 60), shift=(0, 0, 0, 0), size=64, **changes):
    random, classes = np.random.default_rng(seed), []
    for name, count, means in zip(NAMES, map(int, counts), MEANS, strict=True):
        if count < 10:
            classes.append(ClassSummary(name, is_suppressed=count > 0))
            continue
        features = random.normal(means + shift, 10, (count, 4))
        moments = (tuple(values.tolist()) for values in (features.mean(axis=0), features.std(axis=0)))
        classes.append(ClassSummary(name, count, count - count % 10, False, *moments))
    total = sum(one.samples for one in classes)
    sizes = tuple((total - total % 10) * (edge == size) for edge in SIZE_EDGES)
    histograms = ((1 / BINS,) * BINS,) * 3
    summary = Summary(10, tuple(classes), total, True, False, (0,) * len(Omission), sizes, (size, size), histograms)
    return msgspec.structs.replace(summary, **changes)


def found(*summaries):
    return site_differences.find({f"site{number}": one for number, one in enumerate(summaries)})


@pytest.mark.slow
@pytest.mark.parametrize("patients", [60, 300, 3000])
def test_like_sites_raise_no_alarm(patients):
    random = np.random.default_rng(patients)
    studies = [
        [site(random, random.multinomial(patients * scale, [0.55, 0.4, 0.05])) for scale in (1, 1, 3)]
        for _ in range(40)
    ]
    # A small site may have no patient of the rare class, which is then said.
    alarms = [one for study in studies for one in found(*study) if "has no samples" not in one.text]
    assert alarms == []


@pytest.mark.parametrize(
    ("odd", "topic", "word"),
    [
        ({"shift": (-12, -8, 0, 0)}, "brightness", "darker"),
        ({"shift": (12, 0, 0, 0)}, "brightness", "brighter"),
        ({"shift": (0, -10, 0, 0)}, "contrast", "lower"),
        ({"shift": (0, 0, 0, 10)}, "blue", "bluer"),
        ({"counts": (60, 0, 60)}, "classes", "no samples of b."),
        ({"counts": (60, 4, 60)}, "classes", "half the usual share of b."),
        ({"counts": (200, 200, 20)}, "classes", "half the usual share of <i>c</i>."),
        ({"size": 128}, "sizes", "128 x 128"),
        ({"size": 128, "usual_size": None}, "sizes", "128–191"),
        ({"left_out": (50, 0, 0, 0, 0, 0, 0, 0)}, "left out", "not a class"),
        ({"histograms": ((1 / BINS,) * BINS,) * 2 + ((0,) * BINS,)}, "colour", "colour"),
    ],
)
def test_only_the_odd_site_is_named_and_only_for_its_difference(odd, topic, word):
    (difference,) = found(site(0), site(1, **odd), site(2))
    assert difference[:2] == ("site1", topic) and word in difference.text


def test_two_sites_that_differ_are_named_once():
    (difference,) = found(site(0), site(1, shift=(-20, 0, 0, 0)))
    assert difference.site == "site1" and "darker" in difference.text and "site0" in difference.text


def test_page_and_table_mark_lower_bounds_and_keep_names_as_text():
    sites = {"hamburg": site(0, (61, 3, 0)), "berlin": site(1)}
    statistics = Statistics("lungs", sites, site(2, sites=3), ("x", "y", "z"), {"porto": "it has declined"})
    rows = [line.split() for line in statistics_page.text(statistics).splitlines()]
    assert ["samples", "≥61", "180", "≥180"] in rows and ["b", "few", "60", "≥60"] in rows
    assert ["a", "60–69", "60–69", "≥60"] in rows and ["<i>c</i>", "0", "60", "≥60"] in rows
    page = statistics_page.page(statistics)
    assert "<i>" not in page and "porto is not included: it has declined" in page and "5 of 6 sites" in page


def test_sites_without_a_common_class_are_said_to_be_not_compared():
    sites = {"hamburg": site(0, (60, 0, 0)), "berlin": site(1, (0, 60, 0), shift=(-50, 0, 0, 0))}
    assert "hamburg, berlin are not compared" in statistics_page.text(Statistics("lungs", sites, None, (), {}))
