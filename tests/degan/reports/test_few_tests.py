"""The remark beside a Frechet distance from few test samples, on each page and in each table."""

import json

import pytest

from degan.cli.compare import main as compare
from degan.reports.pages.run_page import render_sections
from degan.storage.runs.folder import read_run
from launch.status import table
from launch.status.progress import WorkerRow
from tests.support.run_folders import Page, make_run

REMARK = "means little with only 20 real samples"


def runs(tmp_path):
    """A run with enough test samples, and one with few."""
    many, few = (make_run(tmp_path / name) for name in ("many", "few"))
    line = {"step": 0, "worker": 0, "images": 0, "metric": "test_samples_classifier", "value": 20.0, "seconds": 0.0}
    with (few / "metrics.jsonl").open("a") as lines:
        lines.write(json.dumps(line) + "\n")
    return many, few


@pytest.mark.slow
def test_a_report_has_it_in_each_section_with_the_distance(tmp_path):
    many, few = map(read_run, runs(tmp_path))
    assert [name for name, html in render_sections(few).items() if REMARK in html] == ["quality", "workers"]
    assert not any(REMARK in html for html in render_sections(many).values())


@pytest.mark.slow
def test_a_comparison_names_the_run(tmp_path, capsys):
    folders = runs(tmp_path)
    assert compare([*map(str, folders), "--out", str(tmp_path / "page.html")]) == 0
    assert f"few: classifier distance {REMARK}." in Page((tmp_path / "page.html").read_text()).text
    capsys.readouterr()
    assert compare([*map(str, folders), "--markdown"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line for line in lines if line.endswith(f"| classifier distance {REMARK} |")] == [
        line for line in lines if "| few |" in line
    ][-1:]


def test_the_launchers_table_has_it_below(tmp_path):
    for folder, has_remark in zip(runs(tmp_path), (False, True), strict=True):
        run = read_run(folder)
        row = WorkerRow(run.workers[0], 1000, run, "training")
        assert (f"classifier distance {REMARK}" in table.format_table([row]).splitlines()) == has_remark
        assert table.line(row).endswith(f"classifier distance {REMARK}") == has_remark
