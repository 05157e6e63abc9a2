"""The report of runs with rounds and a leader, and of many workers and classes."""

import json

import pytest

import degan.settings
from degan.cli import report
from degan.reports.matrix import MAX_SIZE
from degan.storage.runs.folder import read_run
from tests.degan.reports.reading import fields_of
from tests.support.run_folders import Page, make_leader_based_run, make_run, round_line, write_lines

STEPS = range(10, 101, 10)


def page_of(folder):
    return Page(report.write_report(folder).read_text(encoding="utf-8"))


# --- modes with rounds ------------------------------------------------------------------------------


def test_a_run_with_rounds(tmp_path):
    folder = make_leader_based_run(tmp_path / "run")
    lines = [round_line(0, step, answered=1 + step % 20 // 10, late=step // 50, void_rounds=1) for step in STEPS]
    write_lines(folder / "w0" / "stats.jsonl", lines)
    page = page_of(folder)
    for shown in (
        *(
            "A step is a round",
            "Workers asked and answering per round",
            "asked 2",
            "answered in time 1",
            "Late answers so far",
        ),
        *("Worker 0 led all of them. 1 round void.", "1 round had no effect", "images", "64,000"),
        *("420 kB sent by all workers.", "The workers sent 1.050 times the 400 kB of the mode's formula."),
    ):
        assert shown in page.text, shown
    # Rounds have no stale parts and this mode no swaps; a worker that was not asked has no loss, which is no fault.
    for absent in ("Staleness", "Discriminators exchanged", "not finite", "wrote no statistics", "alive at step"):
        assert absent not in page.text, absent
    assert "worker 1 100 – – 3.25 – – " in page.text


def test_a_classifier_that_one_sum_completes_has_no_formula_for_its_bytes(tmp_path):
    folder = make_leader_based_run(tmp_path / "run")
    values = {"peers": 3, "classifier": {"name": "pretrained"}, "mode": {"name": "federated", "fraction": 1}}
    settings = degan.settings.build(values | {"name": "cells", "data": {"name": "digits"}, "run": {"steps": 1}})
    (folder / "experiment.yaml").write_text(degan.settings.dump(settings))
    text = page_of(folder).text
    assert "420 kB sent by all workers." in text and "formula" not in text


def test_losses_of_the_rounds_in_which_a_worker_trained_are_one_line(tmp_path):
    folder = make_leader_based_run(tmp_path / "run")
    write_lines(folder / "w1" / "stats.jsonl", [round_line(1, s, cohort=(s // 10 % 2,)) for s in STEPS])
    worker = read_run(folder).workers[1]
    assert [step for step, _, _ in worker.series("d_loss")] == [10, 30, 50, 70, 90]
    assert "not finite or missing" not in page_of(folder).text


def test_discriminators_that_changed_hands(tmp_path):
    folder = make_leader_based_run(tmp_path / "run", mode="multi_discriminator")
    for worker in range(3):
        lines = [round_line(worker, step, cohort=(0, 1, 2), swaps=step // 40) for step in STEPS]
        write_lines(folder / f"w{worker}" / "stats.jsonl", lines)
    assert "Discriminators exchanged so far 3 workers 2" in page_of(folder).text


@pytest.mark.parametrize(
    ("live", "expected"),
    [
        ((1, 1, 2, 2, 2), ""),  # The others came late.
        ((2, 2, 1, 1, 2), "saw 1 of 2 peers alive at step 30, all of them again at step 50"),
        ((2, 2, 2, 2, 1), ""),  # The other merely finished first.
    ],
)
def test_peers_that_come_and_go_between_rounds(tmp_path, live, expected):
    folder = make_leader_based_run(tmp_path / "run", steps=50)
    lines = [round_line(0, 10 * (at + 1), live_peers=count) for at, count in enumerate(live)]
    write_lines(folder / "w0" / "stats.jsonl", lines)
    text = page_of(folder).text
    assert expected in text and ("alive at step" in text) == bool(expected)


def test_a_leader_that_dies_is_followed_by_the_next(tmp_path):
    folder = make_leader_based_run(tmp_path / "run")
    write_lines(folder / "w0" / "stats.jsonl", [round_line(0, step) for step in STEPS[:5]])
    for worker in (1, 2):
        lines = [round_line(worker, s, leader=int(s > 50), live_peers=2 - (s > 50)) for s in STEPS]
        write_lines(folder / f"w{worker}" / "stats.jsonl", lines)
    text = page_of(folder).text
    assert "Worker 0 led first, worker 1 from step 60 on." in text
    assert "worker 0 wrote its last line at step 50; another reached 100." in text
    assert "workers 1, 2 saw 1 of 2 peers alive at step 60." in text


# --- the shards -------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("workers", "classes"), [(8, 10), (32, 10), (3, 200), (120, 500)])
def test_the_classes_of_all_workers_fit_on_a_page(tmp_path, workers, classes):
    counts = [[(w + c) % 7 * 100 for c in range(classes)] for w in range(workers)]
    run = make_run(tmp_path / "run")
    (run / "shards.json").write_text(json.dumps({"classes": [f"n{c:07d}" for c in range(classes)], "counts": counts}))
    fields = fields_of(run, "Classes by worker")
    assert min(workers * classes, MAX_SIZE) <= len(fields) <= MAX_SIZE * MAX_SIZE
    # Neighbours that share a field are added up, so no sample is lost.
    assert sum(int(tip.rpartition(": ")[2].replace(",", "")) for tip in fields) == sum(map(sum, counts))
