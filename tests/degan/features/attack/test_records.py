"""The file of attacks' findings: written and read again, with damaged lines counted."""

import pytest

from degan.storage.runs.findings import (
    CONTROL,
    FILE,
    AttackFinding,
    TprCounts,
    as_line,
    read_findings,
    strongest_finding,
    write_findings,
)
from degan.storage.runs.folder import read_run

CURVE = AttackFinding("threshold", "", "roc", None, step=3, points=((0.1, 0.5), (1.0, 1.0)))


def test_findings_come_back_as_they_were(tmp_path):
    found = [CURVE, AttackFinding("threshold", "last round", "auc", 0.75, 0.5, 0.7, 0.8, 3, 2, "cat")]
    found.append(AttackFinding("threshold", "", "tpr_at_fpr_0.1", 0.75, 0.1, counts=TprCounts(75, 100, 10, 100)))
    write_findings(tmp_path, "threshold", found)
    assert read_findings(tmp_path) == (found, 0)
    assert as_line(CURVE) == (
        '{"attack":"threshold","case":"","measure":"roc","value":null,"step":3,"points":[[0.1,0.5],[1.0,1.0]]}'
    )


def test_a_folder_without_findings(tmp_path):
    assert read_findings(tmp_path) == ([], 0)


@pytest.mark.parametrize(
    "line",
    [
        '{"attack": "threshold"}',
        '{"attack": 3, "case": "", "measure": "auc", "value": 1}',
        '{"attack": "a", "case": "", "measure": "auc", "value": NaN}',
        '{"attack": "a", "case": "", "measure": "roc", "value": null, "points": [[1]]}',
        '{"attack": "a", "case": "", "measure": "auc", "value": 1, "counts": [1, 2]}',
        '{"attack": "a", "case": "", "measure": "auc", "value": 1, "counts": [3, 2, 0, 2]}',
        '{"attack": "a", "case": "", "measure": "auc", "value": 1, "counts": [0, 2, 0, 0]}',
        '{"attack": "a", "case"',
    ],
)
def test_damaged_lines_are_counted(tmp_path, line):
    (tmp_path / FILE).write_text(f"{as_line(CURVE)}\n{line}\n")
    assert read_findings(tmp_path) == ([CURVE], 1)
    (tmp_path / "metrics.jsonl").write_text("")
    run = read_run(tmp_path)
    assert (run.attacks, run.unreadable) == ([CURVE], {FILE: 1})


def test_the_success_is_the_largest_auc_of_all_workers():
    found = [
        AttackFinding("threshold", "", "auc", 0.6),
        AttackFinding("threshold", "last round", "auc", 0.7),
        AttackFinding("threshold", CONTROL, "auc", 0.8),
        AttackFinding("threshold", "", "auc", 0.9, sender=1),
        AttackFinding("threshold", "", "auc", 0.9, label="7"),
        AttackFinding("lira", "", "auc", 0.95),
    ]
    assert strongest_finding(found) == found[1] and strongest_finding(found, "lira") == found[5]
    assert strongest_finding(found, "linkability", "top_1") is None
