"""What the launcher prints about a finished run."""

import pytest

import degan.settings
from degan.features.verdict import records as verdict
from degan.features.verdict.report_section import log_verdicts
from degan.storage.runs.attendance import Attendance
from degan.storage.runs.folder import SETTINGS
from degan.storage.runs.values import Comparison
from launch.output import Output

ALL = [(1, 8)]


@pytest.mark.parametrize(
    ("records", "named"),
    [
        ([Attendance(ALL, ALL), Attendance(giver=0, giver_alone_steps=8)], [True, True]),
        ([Attendance(ALL), Attendance(ALL), Attendance(giver=0)], [False, False, True]),
        ([Attendance(ALL, [(1, 7)]), Attendance([(8, 8)])], [False, False]),
    ],
)
def test_the_verdict_names_the_workers_that_never_trained_with_a_peer(records, named, tmp_path, capsys):
    settings = degan.settings.load("smoke", [f"peers={len(records)}", "run.steps=8", "bus.begin_with=1"])
    (tmp_path / SETTINGS).write_text(degan.settings.dump(settings))
    for number, record in enumerate(records):
        (home := tmp_path / f"w{number}").mkdir()
        record.write(home)
        verdict.write(home, verdict.Verdict(step=8, overall=Comparison(50, 0.6, 0.8, 0.1, 0.3)))

    log_verdicts(tmp_path, Output())
    shown = " ".join("".join(capsys.readouterr()).split())
    assert [f"Worker {number} took part" in shown for number in range(len(records))] == named
