"""The section of the report: the account beside the attacks, what is missing, and damaged records."""

import json
import math
import re

import numpy as np
import pytest

import degan.settings
from degan.cli import report
from degan.features.privacy.gossip.accountant import account
from tests.degan.features.privacy.test_accounting import GAUSSIAN, experiment
from tests.support.run_folders import Page, write_lines

pytestmark = pytest.mark.slow


def page_of(folder) -> tuple[str, str]:
    html = report.write_report(folder).read_text(encoding="utf-8")
    return html, Page(html).text


def make_run(folder, settings, record=None):
    (folder / "w0").mkdir(parents=True)
    (folder / "experiment.yaml").write_text(degan.settings.dump(settings))
    found = account(settings, coalition=2).as_record() if record is None else record
    (folder / "privacy.json").write_text(found if isinstance(found, str) else json.dumps(found))
    return folder


def test_the_section_shows_the_account_beside_the_attacks(tmp_path):
    settings = experiment()
    found = account(settings)
    run = make_run(tmp_path / "run", settings)
    html, text = page_of(run)
    assert f"all other workers together at most {found.epsilon:.3g}" in text
    assert "the worst single worker: " in text and "the worst neighbours together: " in text and "at least" not in text
    assert "edges between two workers mean epsilon largest 1 " in text
    section = html.partition("<h2>Privacy</h2>")[2].partition("<h2>")[0]
    # 30 pairs; the diagonal is empty.
    assert section.count("--share") == 30
    # A true positive rate of 0.2 at a false positive rate of 0.01 proves almost an epsilon of ln 20.
    rate = {"attack": "threshold", "measure": "tpr_at_fpr_0.01", "chance": 0.01, "value": 0.2}
    many, all_found = [2 * 10**7, 10**8, 10**6, 10**8], [10**8, 10**8, 10**5, 10**8]
    cases = [{"case": "last", "counts": many}, {"case": "control", "counts": all_found}]
    cases += [{"case": "one", "counts": all_found, "sender": 1}, {"case": "old", "low": 0.9}]
    write_lines(run / "attacks.jsonl", [rate | case for case in cases])
    text = page_of(run)[1]
    assert "the attack threshold last at least 2.99" in text and "defect" not in text
    write_lines(run / "attacks.jsonl", [rate | {"case": "", "counts": all_found}])
    assert found.epsilon < math.log(990) and "This is a defect" in page_of(run)[1]
    # Steps that were sent twice allow more than the record says.
    (run / "privacy.json").write_text(json.dumps(found.as_record() | {"resumes": [3, 6, "<b>"]}))
    text = page_of(run)[1]
    assert "resumed from step 3 and from step 6. After a crash" in text and "defect" not in text


def test_the_section_names_what_is_missing(tmp_path):
    text = page_of(make_run(tmp_path / "a", experiment(GAUSSIAN | {"clip": 0.0})))[1]
    assert "The noise guarantees nothing: mode.noise.clip is 0" in text and "at most" not in text
    text = page_of(make_run(tmp_path / "b", experiment(mode={"slack": 1})))[1]
    assert "The bounds for single workers are unknown: with slack" in text
    text = page_of(make_run(tmp_path / "c", experiment(GAUSSIAN | {"kind": "zip"})))[1]
    assert "all other workers together at most no bound" in text


@pytest.mark.parametrize(
    "record",
    [
        *("", "[]", "{"),
        '{"gaps": 3, "pairs": [[1], 2], "worst": [], "by_distance": {"1": 2}, "epsilon": "x"}',
        '{"pairs": [["<b>", -1e999], [{}, -3]], "worst": {"attackers": ["<b>"]}, "by_distance": {"<b>": [null, 1]}}',
        '{"resumes": {"1": 2}, "epsilon": 1}',
        '{"pairs": [], "delta": true, "every": -1, "why": ["<b>"], "coalition": {"attackers": 7}}',
    ],
)
def test_a_damaged_record_costs_no_page(tmp_path, record):
    html, text = page_of(make_run(tmp_path / "run", experiment(), record))
    assert "Settings" in text and not re.search(r"\b(nan|inf)\b", text)
    assert "<b>" not in html.partition("<h2>Privacy</h2>")[2].partition("<h2>")[0].replace("<b>all other", "")


def test_more_workers_than_a_picture_holds(tmp_path):
    record = account(experiment()).as_record() | {"pairs": np.ones((101, 101)).tolist()}
    html, _ = page_of(make_run(tmp_path / "run", experiment(), record))
    assert "Neighbours share a field." in html and html.count("--share:") == 51 * 51 - 1
