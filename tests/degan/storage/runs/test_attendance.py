"""The record of the steps in which a worker took part, and what a report makes of it."""

import json

import config
from degan.reports.sections.attendance import sentences
from degan.storage.runs import attendance, state
from degan.storage.runs.attendance import Attendance
from degan.storage.runs.folder import read_run

STUDY = {
    "name": "lungs",
    "peers": {"relay": "rediss://relay:1", "seats": ["ulm", "bonn"]},
    "data": {"name": "digits"},
    "model": {"name": "mlp", "image_size": 8},
    "mode": {"name": "federated"},
    "bus": {"begin_with": 2},
    "run": {"steps": 9, "log_every": 2},
}


def stored_site(folder, lines):
    """The folder of bonn, with the step and the drawn samples of each line of statistics."""
    (folder / "w1").mkdir()
    (folder / "experiment.yaml").write_text(config.dump(config.build(STUDY)))
    text = "".join(json.dumps({"step": step, "images": images}) + "\n" for step, images in lines)
    (folder / "w1/stats.jsonl").write_text(text)
    return folder / "w1"


def test_steps_become_spans_and_repeated_steps_are_forgotten(tmp_path):
    record = Attendance()
    for step in (1, 2, 3, 7, 8, 9, 12):
        record.note(step, is_alone=step >= 8)
    record.forget_after(8)
    record.write(tmp_path)
    assert attendance.read(tmp_path, 1) == Attendance([(1, 3), (7, 8)], [(8, 8)])


def test_a_stored_run_has_its_steps_from_the_statistics(tmp_path):
    home = stored_site(tmp_path, [(2, 16), (4, 16), (8, 32), (9, 40)])
    (home / attendance.FILE).write_text("{damaged")
    assert attendance.read(home, 2).took_part == [(1, 2), (7, 9)]


def test_a_site_that_was_away_at_the_end_has_finished_and_its_report_names_its_rounds(tmp_path):
    home = stored_site(tmp_path, [(2, 16)])
    assert state.run_state(read_run(tmp_path))[:3] == ("stopped", "", 2)

    (home / "checkpoints/000009").mkdir(parents=True)
    Attendance([(1, 2), (4, 4)], [(4, 4)], giver=0, giver_alone_steps=3).write(home)
    run = read_run(tmp_path)
    assert state.run_state(run)[:3] == ("finished", "", 9)
    (text,) = sentences(run)
    for part in ("bonn", "rounds 1 to 2, 4 (3 of 9)", "alone in round 4", "from ulm", "3 of the rounds alone"):
        assert part in text
