"""An interval whose metric is undefined in some resamples says so wherever it is shown."""

import math
import re

import numpy as np
import pytest
from sklearn.metrics import roc_auc_score

from degan.features.study.reports.comparison import StudyComparison
from degan.features.verdict import across_sites, model_advice, verdict_text
from degan.features.verdict import records as verdict
from degan.features.verdict.model_tests import Estimate, ModelTest
from degan.features.verdict.records import OfClass, Personal, Verdict
from degan.metrics import difference_intervals, intervals
from degan.metrics.rows import WholeSet
from degan.reports.pages.run_page import render_sections
from degan.storage.runs.folder import read_run
from degan.storage.runs.values import Comparison
from tests.degan.features.study.test_study_comparison import ACROSS, site, submitted
from tests.degan.features.study.test_study_page import report, rows_of
from tests.degan.reports.test_compare import make_run
from tests.support.run_folders import Page
from tests.support.tiers import at_release


def auroc(events, patients, seed=0):
    labels = np.arange(patients) < events
    scores = np.random.default_rng(seed).normal(size=patients)

    def on(indices):
        return roc_auc_score(labels[indices], scores[indices]) if len(set(labels[indices])) == 2 else math.nan

    return WholeSet(on(np.arange(patients)), on)


def share_in(doubt):
    return int(match[1]) / 100 if (match := re.search(r"undefined in (\d+)%", doubt)) else 0.0


@pytest.mark.costly
@pytest.mark.parametrize(
    ("events", "patients"), [(1, 2), at_release(1, 5), at_release(1, 40), (3, 40), at_release(12, 40)]
)
def test_the_stated_share_is_the_chance_of_a_resample_with_one_class(events, patients):
    expected = (1 - events / patients) ** patients + (events / patients) ** patients
    close = pytest.approx(
        expected, abs=3 * math.sqrt(expected * (1 - expected) / difference_intervals.RESAMPLES) + 1e-5
    )
    first, second, ids = auroc(events, patients), auroc(events, patients, 1), np.arange(patients)
    share = share_in(difference_intervals.bootstrap_difference_interval(first, second, ids).doubt)
    assert share == close
    if patients >= difference_intervals.MIN_PATIENTS:
        bounds, doubt = intervals.with_doubt(first, ids)
        assert share_in(doubt) == share and bool(doubt) == (events < 5)
        assert bounds is None if events == 1 else bounds is not None or share_in(doubt) >= 0.05


def compared(share):
    return Comparison(9, 0.5, 0.75, -0.1, 0.6, "AUROC", doubt=difference_intervals.undefined_caveat(share))


VERDICT = Verdict(
    step=10,
    overall=compared(0.51),
    own=compared(0.52),
    unseen=compared(0.53),
    personal=Personal("fine-tuned", gain=compared(0.54)),
    classes=[OfClass("ill", 9, 9, 0.5, 0.5)],
    batches=5,
)
SOUND = Verdict(step=10, overall=compared(0.0), batches=5)


def test_every_row_of_a_study_has_its_own_share(tmp_path):
    report(tmp_path, [site(0, 0.5, verdict=SOUND), site(1, 0.5, verdict=VERDICT)])
    shares = [0.0, 0.51, 0.52, 0.53, 0.54, 0.51]
    assert [share_in(row["remark"]) for row in rows_of(tmp_path / "table.csv")] == shares
    assert list(map(share_in, (tmp_path / "table.md").read_text().splitlines()[2:8])) == shares
    figure = " ".join(re.sub("<[^>]*>", " ", (tmp_path / "gains.svg").read_text()).split())
    assert re.findall(r"undefined in (\d+)%", figure) == ["51", "52", "53", "54", "51"]
    assert share_in((tmp_path / "methods.md").read_text()) == 0.51


def test_every_row_of_a_run_has_its_own_share(tmp_path):
    verdicts = {"berlin": SOUND, "paris": VERDICT}
    lines = model_advice.for_terminal(verdicts).splitlines()
    assert [share_in(line) for line in lines if "-0.1 to +0.6" in line][:5] == [0.0, 0.51, 0.52, 0.54, 0.53]
    assert share_in(verdict_text.sentence({"paris": VERDICT})) == 0.51

    verdict.write(make_run(tmp_path / "run") / "w0", VERDICT)
    text = Page("".join(render_sections(read_run(tmp_path / "run")).values())).text
    assert all(f"undefined in {share}%" in text for share in (51, 52, 53, 54))


@pytest.mark.parametrize("fold", [None, 1])
def test_means_over_sites_and_folds_name_the_site(tmp_path, fold):
    found = [site(0, 0.5, verdict=SOUND), site(1, 0.5, verdict=VERDICT)]
    comparison = StudyComparison("lungs", [submitted(tmp_path, 1, found, fold)])
    comparison.write(tmp_path / "all")
    (row,) = rows_of(tmp_path / "all/table.csv")
    assert "paris" in row["remark"] and share_in(row["remark"]) == share_in(comparison.json()) == 0.51
    if fold:
        assert [share_in(one["remark"]) for one in rows_of(tmp_path / "all/folds-1.csv")] == [0.0, 0.51]


def test_a_test_without_an_interval_says_why(tmp_path):
    estimates = {"auroc": Estimate(0.9, doubt=difference_intervals.undefined_caveat(0.37))}
    test = ModelTest(model="joint", weights="w", step=10, cases=40, patients=40, metrics=estimates)
    texts = report(tmp_path, [site(0, 0.5), site(1, 0.5), site(2, 0.5, tests=[test])], ACROSS)
    (row,) = across_sites.csv_rows({"oslo": [test]})
    assert [share_in(text) for text in (texts["study-tests"], row["remark"], str(test))] == [0.37] * 3
