"""The pages of one host's folder: they tell what they have seen, and blame no worker whose records are elsewhere."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from degan.cli import report
from degan.reports.pages.compare_data import groups, read
from degan.reports.pages.compare_page import compare_page
from degan.reports.pages.compare_tables import as_json, as_markdown, groups_table, runs_table
from degan.storage.artifacts.image_grids import save_png
from degan.storage.runs import facts
from degan.storage.runs.folder import read_run
from tests.support.run_folders import Page, make_leader_based_run, make_run, stats_line, write_lines

PEERS = "peers=['redis://a:7000', 'redis://:secret@b:7000']"


@pytest.fixture
def fragment(tmp_path):
    """The folder of the host of worker 1; worker 0 is on the other host."""
    folder = make_run(tmp_path / "run", PEERS)
    shutil.rmtree(folder / "w0")
    lines = [line for line in (folder / "metrics.jsonl").read_text().splitlines() if json.loads(line)["worker"] == 1]
    (folder / "metrics.jsonl").write_text("\n".join(lines) + "\n")
    return folder


def text_of(folder: Path) -> str:
    return Page(report.write_report(folder).read_text(encoding="utf-8")).text


def row_of(folder, *others):
    titles, rows = runs_table(read([folder, *others]))
    return dict(zip(titles, rows[0], strict=True))


def test_a_worker_of_another_host_is_neither_silent_nor_dead(fragment):
    text = text_of(fragment)
    assert "worker 0 not in this folder (a:7000)" in text and "wrote no statistics" not in text
    assert "1 MB sent by the 1 of 2 workers whose records are here" in text and "all workers" not in text
    assert "2 workers (1 in this folder)" in text and "degan collect" in text
    assert "None: no message dropped, no worker lost, no restart." in text and "secret" not in text


def test_settings_of_another_version_name_the_workers_too(fragment):
    with open(fragment / "experiment.yaml", "a") as file:
        file.write("key_of_another_version: 1\n")
    text = text_of(fragment)
    assert "worker 0 not in this folder (a:7000)" in text and "1 MB sent by the 1 of 2 workers" in text
    assert "2 workers (1 in this folder)" in text and "secret" not in text
    (fragment / "experiment.yaml").write_text("peers: [3, 'redis://[']")
    assert "worker 0 not in this folder" in text_of(fragment)


def test_a_worker_with_a_folder_and_no_line_is_silent(fragment):
    (fragment / "w0").mkdir()
    text = text_of(fragment)
    assert "worker 0 wrote no statistics in this folder." in text
    assert "not in this folder" not in text and "sent by all workers" in text


def test_a_worker_with_a_folder_that_ended_early_is_behind(fragment):
    """Of three workers, one is on another host and one of this host died."""
    config = (fragment / "experiment.yaml").read_text()
    (fragment / "experiment.yaml").write_text(config.replace("peers: [", "peers: ['redis://c:7000', "))
    write_lines(fragment / "w0" / "stats.jsonl", [stats_line(0, step) for step in range(10, 501, 10)])
    run = read_run(fragment)
    assert (list(run.absent), facts.lagging_workers(run)) == ([2], {0})
    text = text_of(fragment)
    assert "worker 0 wrote its last line at step 500; another reached 1,000." in text
    assert "2 MB sent by the 2 of 3 workers" in text or "1.5 MB sent by the 2 of 3 workers" in text


def test_the_only_worker_here_that_ended_early_speaks_for_itself(fragment):
    write_lines(fragment / "w1" / "stats.jsonl", [stats_line(1, step) for step in range(10, 501, 10)])
    assert "500 of 1,000 steps" in text_of(fragment)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lost_at", "is_told"),
    [(500, True), (990, False), (None, False)],
)
def test_a_peer_of_another_host_that_was_lost_is_told(fragment, lost_at, is_told):
    """Near the last step the peer may have finished earlier."""
    live = [0 if lost_at is not None and step >= lost_at else 1 for step in range(10, 1001, 10)]
    lines = [stats_line(1, step, live_peers=alive) for step, alive in zip(range(10, 1001, 10), live, strict=True)]
    write_lines(fragment / "w1" / "stats.jsonl", lines)
    assert ("worker 1 saw 0 of 1 peers alive at step 500." in text_of(fragment)) == is_told
    if not is_told:
        assert "None: no message dropped" in text_of(fragment)


@pytest.mark.slow
def test_the_comparison_tells_what_it_has_seen(fragment, tmp_path):
    whole = make_run(tmp_path / "whole", PEERS)
    row, other = row_of(fragment, whole), row_of(whole, fragment)
    assert (row["workers"], row["sent by all"], row["deaths, drops"]) == ("1 of 2", "1 MB (1 of 2)", "none")
    assert (other["workers"], other["sent by all"]) == ("2", "2 MB")
    assert row["images/s"].endswith(" (1 of 2)") and "(" not in other["images/s"]
    entries = read([fragment, whole])
    page = Page(compare_page(entries, groups(entries))).text
    assert "run has the records of 1 of 2 workers" in page and "whole has the records" not in page
    runs = json.loads(as_json(entries, groups(entries)))["runs"]
    assert [(run["seen"], run["workers"]) for run in runs] == [(1, 2), (2, 2)]
    assert "1 of 2" in as_markdown(entries, groups(entries))


def test_a_fragment_is_in_no_median_beside_whole_runs(fragment, tmp_path):
    again = make_run(tmp_path / "again", PEERS, "seed=7")
    entries = read([fragment, again])
    titles, rows = groups_table(groups(entries))
    row = dict(zip(titles, rows[0], strict=True))
    assert len(rows) == 1 and (row["runs"], row["sent by all"]) == ("1 of 2", "2 MB")
    # Among fragments alone a measure is one of some workers, and a sum has no meaning.
    shutil.rmtree(again / "w0")
    row = dict(zip(titles, groups_table(groups(read([fragment, again])))[1][0], strict=True))
    assert (row["runs"], row["sent by all"], row["images/s"]) == ("2", "–", "–") and row[
        "classifier distance last"
    ] == "35.3"


def test_steps_that_the_run_has_no_picture_of_are_shown_by_the_first_worker_here(fragment):
    for path in fragment.glob("fakes*"):
        path.unlink()
    for step in (0, 500):
        save_png(fragment / "w1" / f"fakes-{step:06d}.png", np.full((4, 4, 3), step % 255, dtype=np.uint8))
    run = read_run(fragment)
    assert [(picture.step, picture.remark) for picture in run.sample_grids] == [(0, "worker 1"), (500, "worker 1")]
    assert "Step 500 · worker 1" in text_of(fragment)
    save_png(fragment / "fakes-001000.png", np.zeros((4, 4, 3), dtype=np.uint8))
    save_png(fragment / "fakes-000500.png", np.zeros((4, 4, 3), dtype=np.uint8))
    found = [(picture.step, picture.remark) for picture in read_run(fragment).sample_grids]
    assert found == [(0, "worker 1"), (500, ""), (1000, "")]


@pytest.mark.slow
def test_the_records_of_the_hosts_stand_beside_each_other(fragment):
    for number, host in ((0, "alpha"), (1, "beta")):
        (fragment / f"w{number}").mkdir(exist_ok=True)
        record = {"host": host, "python": "3.11", "packages": {"torch": f"2.{number}"}}
        (fragment / f"w{number}" / "environment.json").write_text(json.dumps(record))
    text = text_of(fragment)
    assert "host, worker 0 alpha host, worker 1 beta python 3.11" in text
    assert "packages, worker 1 torch 2.1" in text
    (fragment / "environment.json").write_text('{"host": "launcher"}')
    assert "host launcher" in text_of(fragment) and "alpha" not in text_of(fragment)


def test_rounds_add_up_the_workers_that_are_here(tmp_path):
    folder = make_leader_based_run(tmp_path / "run")
    assert "420 kB sent by all workers" in text_of(folder)
    shutil.rmtree(folder / "w2")
    text = text_of(folder)
    assert "315 kB sent by the 2 of 3 workers whose records are here." in text and "sent 1.050 times" in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("redis://b:7000", "(b:7000)"),
        ("redis://me:secret@b", "(b:6379)"),
        ("redis://[::1]:7000/2", "([::1]:7000)"),
        ("unix:///run/x.sock", "worker 0 not in this folder worker 1"),
    ],
)
def test_the_address_of_an_absent_worker(tmp_path, url, shown):
    folder = make_run(tmp_path / "run", f"peers=['{url}', 'redis://a']")
    shutil.rmtree(folder / "w0")
    text = text_of(folder)
    assert "worker 0 not in this folder" in text and "secret" not in text and shown in text


@pytest.mark.slow
def test_shards_of_workers_with_their_own_data_that_share_a_folder(tmp_path):
    """Only the first of them writes shards.json."""
    folder = make_run(tmp_path / "run", "data.split={kind: own}", workers=3)
    (folder / "shards.json").write_text(json.dumps({"classes": ["cat", "dog"], "counts": [[1, 2], [], []]}))
    (folder / "w1" / "data.json").write_text(json.dumps({"classes": ["cat", "dog"], "train": [30, 40]}))
    (folder / "w2" / "data.json").write_text(json.dumps({"classes": ["cat", "cow"], "train": [5, 6]}))
    assert read_run(folder).shards.counts == [[1, 2], [30, 40], []]
    text = text_of(folder)
    assert "w1 (70) 30 40 w2 – –" in text and "are on that worker" in text


def test_a_folder_without_any_worker_names_none_as_absent(tmp_path):
    folder = make_run(tmp_path / "run")
    for number in (0, 1):
        shutil.rmtree(folder / f"w{number}")
    assert not read_run(folder).absent and "worker 1 wrote no statistics" in text_of(folder)
