"""The cells of a run in its page and in the launcher's table: whose child each generator is, and the mixtures."""

import pytest

import degan.settings
from degan.reports.pages.run_page import render_sections
from degan.storage.runs.folder import read_run
from launch.status import table
from tests.degan.reports.reading import fields_of, html_of, text_of
from tests.launch.status.test_progress import cells, row_of
from tests.support.run_folders import stats_line, write_lines

CELLS, STEPS = 4, (1, 2, 3)
SCORES = (3.0, 1.25, None, 2.0)


def noted(worker: int, step: int) -> dict:
    """The newest line of a cell whose generator is a child of the next cell's, of the generation before."""
    more = {"g_rate": 2e-4, "d_rate": 1e-4, "g_generation": step, "g_parent": [(worker + 1) % CELLS, step - 1]}
    return stats_line(worker, step, score=SCORES[worker], mixture={str(worker): 0.75, "0": 0.25}, **more)


@pytest.fixture
def run(tmp_path):
    words = [f"peers={CELLS}", "mode={name: cellular}"]
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(degan.settings.load("smoke", words)))
    for worker in range(CELLS):
        write_lines(tmp_path / f"w{worker}" / "stats.jsonl", [noted(worker, step) for step in STEPS])
    return tmp_path


@pytest.mark.slow
def test_the_page_has_the_grid_the_lineage_and_the_best_mixture(run):
    text = text_of(run)
    assert "The best mixture is that of cell 1, at a Fréchet distance of 1.25." in text
    story = "cell 1: its generator is a child of cell 2, generation 2; its mixture: 75% of cell 1, 25% of cell 0"
    assert fields_of(run, "The grid")[story] == 0.42
    assert list(fields_of(run, "Lineage")) == [f"w{cell}, w{(cell + 1) % CELLS}: 100%" for cell in range(CELLS)]


def test_a_cell_that_has_noted_nothing_has_its_place(run):
    (run / "w2" / "stats.jsonl").unlink()
    assert "cell 2 has no records" in html_of(run) and "w2 – – – – w3 100%" in text_of(run)


def test_a_run_without_cells_has_no_such_section(run):
    for worker in range(CELLS):
        write_lines(run / f"w{worker}" / "stats.jsonl", [stats_line(worker, step) for step in STEPS])
    assert not render_sections(read_run(run))["cells"]


def test_the_columns_of_a_cell():
    row = row_of(score=1.25, g_parent=[3, 12], g_rate=2e-4, d_rate=1e-4)
    shown = dict(cells(row, table.LIVE_COLUMNS))
    assert {title: shown[title] for title in ("mixture", "parent", "G rate", "D rate")} == {
        "mixture": "1.25",
        "parent": "w3, 12",
        "G rate": "2e-4",
        "D rate": "1e-4",
    }
    assert dict(cells(row, table.FINAL_COLUMNS))["mixture"] == "1.25"
