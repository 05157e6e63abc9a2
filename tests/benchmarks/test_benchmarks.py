"""The tables of the docs against the benchmarks' stored runs."""

from __future__ import annotations

import itertools
import json
import re
from pathlib import Path

import pytest

from benchmarks import by_seed, cells_quality, few_samples, gossip_quality, heart, one_shot_quality, together
from benchmarks.speed_up import cells, real, tables, tuning
from benchmarks.speed_up.runs import TASKS, Store, steps_to
from degan.cli import new_workers

ROOT = Path(__file__).resolve().parents[2]


def test_a_benchmark_imports_the_product_only_after_it_has_set_its_path():
    """An earlier import takes the installed package, not that of the checkout that is measured."""
    for file in (ROOT / "benchmarks").glob("*.py"):
        before, found, _ = file.read_text(encoding="utf-8").partition("sys.path")
        assert not (found and re.search(r"^(from|import) (config|degan|launch|peers)\b", before, re.MULTILINE)), file


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "words"),
    [
        (gossip_quality, ["noise", "--workers", "8"]),
        (gossip_quality, ["gan"]),
        (cells_quality, ["--steps", "15"]),
        (one_shot_quality, []),
        (few_samples, []),
    ],
    ids=["noise", "gan", "cells", "one-shot", "few samples"],
)
def test_the_tables_of_the_docs_are_those_of_their_runs(module, words, tmp_path, monkeypatch):
    for user in (gossip_quality, by_seed):
        monkeypatch.setattr(user, "end_tidily", lambda: None)
    names = {gossip_quality: "gossip", cells_quality: "cells", one_shot_quality: "one-shot", few_samples: "few-samples"}
    kept = names[module]
    table, results = tmp_path / "table.md", str(ROOT / "benchmarks" / "results" / f"{kept}.jsonl")
    more = ["--seeds", "1,2,3", "--results", results, "--table-only", "--markdown", str(table)]
    assert module.main([*words, *more]) == 0
    assert table.read_text() and table.read_text() in (ROOT / "benchmarks" / "README.md").read_text()


def test_the_tables_of_the_modes_are_those_of_their_runs():
    results = [
        json.loads(line) for line in (ROOT / "benchmarks" / "results" / "together.jsonl").read_text().splitlines()
    ]
    for data, page in (("blood", "docs/results.md"), ("cifar10", "benchmarks/README.md")):
        assert together.table(results, data) in (ROOT / page).read_text(encoding="utf-8")


def test_the_speed_up_tables_and_the_plan_of_degan_new_are_those_of_the_runs():
    store = Store(ROOT / "benchmarks" / "results" / "speed-up.jsonl")
    for name, task in TASKS.items():
        assert tables.grid(store, name) in (ROOT / "benchmarks" / "README.md").read_text(encoding="utf-8")
        if task.kind == "drawings":
            for workers, share in new_workers.STEPS.items():
                assert round(tables.share(store, name, "equal", workers), 1) == share
    for table in (tables.final_quality, tables.rule, tables.ablations):
        assert table(store) in (ROOT / "benchmarks" / "README.md").read_text(encoding="utf-8")
    assert tables.shares(store, list(TASKS)) in (ROOT / "docs" / "results.md").read_text(encoding="utf-8")


def test_the_speed_up_grid_is_complete_and_real_workers_agree_with_it():
    store = Store(ROOT / "benchmarks" / "results" / "speed-up.jsonl")
    for task, series, workers in itertools.product(TASKS, cells.SERIES, cells.WORKERS):
        assert len(cells.steps_of(store, task, series, workers)) == len(cells.SEEDS)
        assert not set(cells.SEEDS) & set(tuning.TUNING_SEEDS[task])
    rows = Store(ROOT / "benchmarks" / "results" / "speed-up-real.jsonl").rows
    assert all(row["curve"][0][1] == row["simulated"] for row in rows)
    assert real.table(rows) in (ROOT / "benchmarks" / "README.md").read_text(encoding="utf-8")


def test_the_steps_to_a_target_are_interpolated_at_the_first_crossing():
    curve = [[10, 30.0], [20, 14.0], [30, 6.0], [40, 12.0], [50, 5.0]]
    assert [steps_to(curve, target) for target in (40, 12, 6, 4)] == [10, 22.5, 30, float("inf")]


def test_the_heart_table_is_that_of_its_runs_and_a_wrong_figure_fails(tmp_path):
    stored, table, wrong = ROOT / "benchmarks" / "results" / "heart.jsonl", tmp_path / "table.md", tmp_path / "wrong"
    assert heart.main(["--results", str(stored), "--table-only", "--markdown", str(table)]) == 0
    assert table.read_text().partition("\n\n")[0] in (ROOT / "benchmarks" / "README.md").read_text(encoding="utf-8")

    runs = [json.loads(line) for line in stored.read_text().splitlines()]
    runs[-1]["degan"]["va"]["f1"] += 1e-4
    wrong.write_text("\n".join(map(json.dumps, runs)))
    assert heart.main(["--results", str(wrong), "--table-only"]) == 1


def test_the_heart_table_is_skipped_without_its_data(tmp_path, capsys):
    assert heart.main(["--data", str(tmp_path)]) == 0
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["skipped"]
