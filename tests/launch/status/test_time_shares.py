"""Status and report show where a worker's time goes, from `spent_s`."""

import json

import pytest

from degan.outgoing.fields import filter_status
from degan.reports.labels import Labels
from degan.storage.runs import facts
from degan.storage.runs.records import Records, WorkerRecord
from launch.status import table
from launch.status.progress import WorkerRow
from tests.degan.reports.reading import text_of
from tests.degan.reports.test_report_figures import line_of, write_run

EARLY = {"training": 2, "exchange": 1, "evaluation": 1, "lost.1": 26}
LATE = {"training": 6, "exchange": 0.5, "slow.2": 2.5, "link": 1}


def row_of(*spent, **more):
    record = WorkerRecord(0)
    for step, spent_s in enumerate(spent, 1):
        record.add({"step": step, "time_s": step, "spent_s": spent_s, **more})
    return WorkerRow(record, 60, Records({0: record}), "training")


def test_the_live_table_has_the_recent_lines_and_the_summary_all():
    row = row_of(EARLY, *[LATE] * 10)
    assert table.line(row).endswith("steps/s 1  trains 60%  waits for w2")
    assert table.line(row, table.FINAL_COLUMNS).endswith("trains 48%  waits for w1 (lost)")
    row.labels = Labels(("paris", "rome", "oslo"))
    assert table.line(row).endswith("waits for oslo")


def test_the_columns_fit_a_narrow_terminal_beside_the_losses():
    row = row_of(LATE, d_loss=0.5, g_loss=0.5, live_peers=3, sent_bytes=5 << 20, staleness_mean=1.0)
    lines = table.format_table([row], table.LIVE_COLUMNS, 80).splitlines()
    assert "trains  waits for  d_loss  g_loss" in lines[0] and max(map(len, lines)) <= 80


def test_passes_by_the_clock_show_the_rate_of_local_steps():
    assert table.line(row_of(LATE, LATE, local_steps=250)).startswith(
        "w0 training  step 2/60  local steps/s 25  trains"
    )


def test_the_shares_survive_thinning_and_a_resume():
    record = row_of(EARLY, *[LATE] * 4999).record
    # The last step is trained again.
    record.add({"step": 5000, "spent_s": {"training": 10}})
    shares = facts.time_shares(record)
    assert len(record.lines) < 5000 and sum(shares.values()) == pytest.approx(1)
    assert shares["lost.1"] == pytest.approx(26 / 50_020) and shares["link"] == pytest.approx(4998 / 50_020)


@pytest.mark.parametrize("spent_s", [None, "x", {}, {"training": 0}, {"training": "1", "link": -1}])
def test_unusable_entries_show_nothing(spent_s):
    assert "trains" not in table.line(row_of(spent_s, local_steps=3))


def test_an_unknown_cause_is_not_printed():
    assert table.line(row_of({"slow.\x1b[2J": 1})).endswith("trains 0%  waits for other")


def test_the_report_has_all_shares_and_an_earlier_release_its_waiting(tmp_path):
    lines = [line_of(0, 10, spent_s=EARLY), line_of(0, 20, spent_s=LATE), line_of(0, 30, spent_s=LATE)]
    text = text_of(write_run(tmp_path / "run", lines={0: lines}))
    assert "worker 0 28% 4% 2% 66% w1 (lost) 52%, w2 10%, link 4%" in text and "2.5 75%" in text
    assert "waited for" not in text_of(write_run(tmp_path / "old"))


def test_the_shares_leave_a_site_only_with_its_metrics():
    news = json.dumps({"stats": {"step": 1, "spent_s": LATE, "local_steps": 9}}).encode()
    assert json.loads(filter_status(news, {"progress"}))["stats"] == {"step": 1}
    assert json.loads(filter_status(news, {"metrics"}))["stats"]["spent_s"] == LATE
