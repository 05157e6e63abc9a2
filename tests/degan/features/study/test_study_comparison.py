"""Many experiments of a study: their comparison, folds as one result, and the tests across sites."""

import json
import re

import msgspec
import numpy as np
import pytest

import degan.settings
from degan.features.study.records.site_details import History
from degan.features.study.records.sites import SiteRecord, SiteReport
from degan.features.study.reports.comparison import StudyComparison, SubmittedExperiment, number_ranges
from degan.features.study.reports.results import Results
from degan.features.verdict import model_tests
from degan.features.verdict.model_tests import Estimate, ModelTest
from degan.features.verdict.records import Verdict
from degan.reports import svg
from degan.reports.pages.compare_data import groups, read
from degan.reports.pages.compare_page import compare_page
from degan.reports.pages.compare_tables import as_json, as_markdown
from degan.reports.pages.run_page import render_sections
from degan.storage.runs.folder import SETTINGS, read_run
from degan.storage.runs.journal import Journal
from degan.storage.runs.values import Comparison
from tests.degan.features.study.test_study_page import PLAIN, SHARED, report, rows_of
from tests.support.run_folders import Page

ACCURACIES, CASES = np.array([0.5, 0.75, 0.8]), np.array([10, 20, 50])


def site(worker, accuracy, cases=20, state="finished", step=10, **fields):
    line = {"metric": "accuracy", "step": step, "value": accuracy, "cases": cases}
    left = SiteReport(step=10, took_part=10, metrics={"accuracy": line}, **fields)
    history = History(step=10, curves={"accuracy": [(0, 0.1), (10, accuracy)]})
    return SiteRecord(worker, ("berlin", "paris", "oslo")[worker], state, 10, left, None, history)


def submitted(folder, number, found, fold=None, lr=0.001, **blocks):
    home = folder / str(number)
    home.mkdir()
    data = PLAIN["data"] | ({} if fold is None else {"folds": 3, "fold": fold})
    report(home, found, name=f"lungs-{number:04d}", data=data, optimiser={"lr": lr}, **blocks)
    return SubmittedExperiment(number, "finished", Results.of(read_run(home)))


def fold_of(folder, number, fold, lr=0.001, shift=0.0):
    found = [site(worker, float(ACCURACIES[fold] + shift), int(CASES[fold])) for worker in (0, 1)]
    return submitted(folder, number, found, fold, lr)


@pytest.mark.slow
def test_a_grid_of_rates_and_folds_has_one_result_for_each_rate(tmp_path):
    points = [(lr, shift, fold) for fold in range(3) for lr, shift in ((0.001, 0.0), (0.01, 0.1))]
    experiments = [fold_of(tmp_path, n + 1, fold, lr, shift) for n, (lr, shift, fold) in enumerate(points)]
    page = StudyComparison("lungs", experiments).write(tmp_path / "all")

    mean, deviation = np.average(ACCURACIES, weights=CASES), ACCURACIES.std(ddof=1)
    rows = rows_of(tmp_path / "all/table.csv")
    assert [(row["experiment"], row["settings"]) for row in rows] == [
        ("1, 3, 5", "optimiser.lr=0.001"),
        ("2, 4, 6", "optimiser.lr=0.01"),
    ]
    printed = [[float(row[key]) for key in ("at paris", "at paris SD", "mean")] for row in rows]
    np.testing.assert_allclose(printed, [[mean, deviation, mean], [mean + 0.1, deviation, mean + 0.1]], rtol=1e-6)
    assert rows_of(tmp_path / "all/folds-1+3+5.csv")[0]["test_samples"] == "80"
    assert (
        "75.0% ± 16.1" in Page(page.read_text()).text
        and r"75.0\% $\pm$ 16.1" in (tmp_path / "all/table.tex").read_text()
    )


@pytest.mark.slow
def test_a_label_keeps_the_setting_that_sets_its_row_apart(tmp_path):
    found = [site(0, 0.5), site(1, 0.5)]
    mode = {"name": "federated", "local_steps": 3, "fraction": 0.5, "weighting": "uniform", "reduce": "median"}
    experiments = [
        submitted(tmp_path, 1, found),
        submitted(tmp_path, 2, found, seed=5, mode=mode),
        submitted(tmp_path, 3, found, seed=5, mode=mode, lr=0.01),
        submitted(tmp_path, 4, found, seed=5, mode=mode, run=SHARED | {"steps": 40}),
    ]
    labels = [row[1] for row in StudyComparison("lungs", experiments).table().texts()]
    assert "optimiser.lr=0.01" in labels[2] and "run.steps=40" in labels[3] and labels[3].endswith("…")


@pytest.mark.slow
def test_a_missing_fold_is_marked_and_a_repeated_one_counts_once(tmp_path):
    lost = [site(0, 0.1, state="failed"), site(1, 0.1, state="gone")]
    experiments = [fold_of(tmp_path, 1, 0, shift=0.2), fold_of(tmp_path, 2, 1), fold_of(tmp_path, 3, 0)]
    comparison = StudyComparison("lungs", [*experiments, submitted(tmp_path, 4, lost, fold=1)])
    (result,) = json.loads(comparison.json())["results"]
    assert result["experiments"] == [2, 3] and result["cross_validation"]["missing"] == [2]
    assert result["sites"]["berlin"] == pytest.approx(np.average(ACCURACIES[:2], weights=CASES[:2]))
    assert comparison.table().texts()[0][-1] == "66.7%*" and "1, 4" in comparison.table().caption


@pytest.mark.slow
def test_the_mean_is_over_the_training_sites_that_every_experiment_has(tmp_path):
    gain = Verdict(step=10, overall=Comparison(20, 0.5, 0.75, 0.1, 0.4), batches=5)
    first = [site(0, 0.75, verdict=gain), site(1, 0.25, verdict=gain), site(2, 1.0)]
    second = [site(0, 0.5), site(1, 0.25), site(2, 0.9, step=5)]
    outside = SHARED | {"test_sites": ["oslo"]}
    for name, run, found in (("absent", SHARED, second), ("outside", outside, first)):
        folder = tmp_path / name
        folder.mkdir()
        experiments = [submitted(folder, 1, first), submitted(folder, 2, found, lr=0.1, run=run)]
        StudyComparison("lungs", experiments).write(folder / "all")
        rows = rows_of(folder / "all/table.csv")
        assert (rows[0]["mean"], rows[0]["mean_gain"]) == ("0.5", "0.25")
        assert rows[1]["at oslo"] == ("1.0" if found is first else ""), "an earlier value is not the final model's"


def test_a_verdict_is_the_result_of_an_experiment_without_evaluations(tmp_path):
    lower = Verdict(step=10, overall=Comparison(9, 12.5, 8.25, -6.0, -2.0, "hd95", "lower"), batches=5)
    left = SiteReport(step=10, took_part=10, verdict=lower)
    found = [SiteRecord(worker, name, "finished", 10, left) for worker, name in enumerate("ab")]
    table = StudyComparison("lungs", [submitted(tmp_path, 1, found)]).table()
    assert table.texts() == [["1", "finished", "hd95", "8.25", "8.25", "8.25", "-4.25"]] and "lower" in table.caption


def test_local_runs_over_folds_are_combined_but_not_across_datasets(tmp_path):
    for number, (root, fold) in enumerate([("a", 0), ("a", 1), ("a", 2), ("b", 0)]):
        journal = Journal(tmp_path / str(number), 0, print)
        journal.folder.mkdir(parents=True)
        data = {"name": "folder", "root": root, "folds": 3, "fold": fold}
        settings = degan.settings.build(PLAIN | {"data": data, "mode": {"name": "local"}, "bus": {}})
        (journal.folder.parent / SETTINGS).write_text(degan.settings.dump(settings))
        journal.metric(4, 4, "accuracy", float(ACCURACIES[fold]), 0.0, cases=int(CASES[fold]))
    runs = read(sorted(tmp_path.iterdir()))
    first, other = json.loads(as_json(runs, groups(runs)))["cross_validations"]
    assert (first["runs"], first["rows"][0]["mean"], other["missing"]) == (["0", "1", "2"], 0.75, [1, 2])
    assert all("75.0% ± 16.1" in show(runs, groups(runs)) for show in (as_markdown, compare_page))


def test_numbers_are_joined_into_ranges():
    assert number_ranges([7, 1, 2, 3, 9, 10]) == "1-3, 7, 9-10"


def result(model, value, owner=""):
    estimates = {"accuracy": Estimate(value, value - 0.1, value + 0.05)}
    return ModelTest(model=model, owner=owner, weights=owner or model, step=10, cases=40, patients=8, metrics=estimates)


TESTS = [
    [result("joint", 0.9), result("alone", 0.8, "berlin")],
    [result("joint", 0.7), result("alone", 0.3, "berlin"), result("alone", 0.6, "paris")],
    [result("joint", 0.5), result("alone", 0.2, "berlin")],
]
ACROSS = SHARED | {"cross_test": True, "test_sites": ["oslo"]}
MATRIX = ["80.0%", "30.0%", "20.0%", "–", "60.0%", "–", "90.0%", "70.0%", "50.0%"]


def matrix_in(text):
    return re.findall(r"\d+\.\d%|–", text.partition("Across sites")[2])


def test_the_report_has_the_matrix_and_an_outside_test(tmp_path):
    found = [site(worker, 0.5, tests=tests) for worker, tests in enumerate(TESTS)]
    idle = msgspec.structs.replace(found[2].report, took_part=0)
    found[2] = msgspec.structs.replace(found[2], report=idle, history=None)
    texts = report(tmp_path, found, ACROSS)
    assert matrix_in(texts["study-tests"]) == MATRIX and "lone model of paris" in texts["study-tests"]
    assert re.search(r"oslo\W+final model\W+40\W+8\W+50.0% \(40.0 to 55.0\)", texts["study-tests"])
    assert "outside test" in texts["sites"] and "oslo" not in texts["study-figures"]
    assert "oslo was used only to test" in texts["methods"] and "without any training" not in texts["methods"]
    assert "model that it trained alone" in texts["methods"] and len(rows_of(tmp_path / "tests.csv")) == 7


def test_an_evaluation_claims_no_training(tmp_path):
    found = [
        SiteRecord(n, name, "finished", 1, SiteReport(step=1, took_part=0, tests=[result("given", 0.5)]))
        for n, name in enumerate("ab")
    ]
    texts = report(tmp_path, found, {"evaluate_only": True}, init_from="model.safetensors")
    assert "given model" in texts["study-tests"] and not texts["study-figures"].strip()
    assert not re.search("was trained|optimiser|model weights", texts["methods"])


def test_the_page_of_a_local_run_has_the_matrix_too(tmp_path):
    peers = {"relay": "redis://localhost:1", "seats": ["berlin", "paris", "oslo"]}
    run = {"cross_test": True, "test_sites": ["oslo"]}
    (tmp_path / SETTINGS).write_text(degan.settings.dump(degan.settings.build(PLAIN | {"peers": peers, "run": run})))
    for worker, tests in enumerate(TESTS):
        (tmp_path / f"w{worker}").mkdir()
        model_tests.write(tmp_path / f"w{worker}", "", tests)
    assert matrix_in(Page(render_sections(read_run(tmp_path), ["verdict"])["verdict"]).text) == MATRIX


@pytest.mark.slow
def test_many_settings_that_differ_have_a_row_each_and_no_axis_passes_100_percent(tmp_path):
    other = {"seed": 5, "lr": 0.1, "bus": {"lease_s": 7, "offences": 3, "norm_gate": 5}}
    both = [site(0, 1.0), site(1, 1.0)]
    found = [submitted(tmp_path, number, both, **(other if number == 2 else {})) for number in (1, 2, 3)]
    assert "0.001 (1, 3) · 0.1 (2)" in Page(StudyComparison("lungs", found).page("degan compare")).text

    flat = svg.chart([(0, "1", [(0, 1.0), (1, 1.0)])], x_label="", x_text=str, y_text="{:.0%}".format, describe="")
    assert max(map(int, re.findall(r">(\d+)%<", flat))) == 100
