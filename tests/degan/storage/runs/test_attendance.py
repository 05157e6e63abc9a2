"""The record of the steps in which a worker took part, and what a report makes of it."""

import json
import random

import degan.settings
from degan.reports.sections.attendance import sentences
from degan.storage.runs import attendance, leader_record, state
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
    (folder / "experiment.yaml").write_text(degan.settings.dump(degan.settings.build(STUDY)))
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


def test_the_leaders_record_follows_repeated_rounds_and_stays_within_an_announcement(monkeypatch):
    monkeypatch.setattr(leader_record, "MAX_PACKED_BYTES", 200)
    draw, packed, truth, step = random.Random(0), "", {}, 0
    for _ in range(600):
        step = max(1, step + draw.choice([1] * 9 + [-2, 2]))
        truth = {round: seats for round, seats in truth.items() if round < step} | {step: draw.sample("abcd", 2)}
        packed = leader_record.unpack(packed).with_round(step, truth[step]).pack()
        record = leader_record.unpack(packed)
        covered = [round for round in range(step + 9) if record.covered >> round & 1]
        assert len(packed) <= 200 and covered == [round for round in truth if round >= covered[0]]
    assert covered[0] > 3
    assert record.by_seat == {seat: sum(1 << one for one in covered if seat in truth[one]) for seat in "abcd"}
    assert leader_record.unpack("damaged") == leader_record.unpack(packed[:-8]) == (0, {})


def test_the_leaders_record_decides_and_own_notes_fill_its_gaps():
    killed = Attendance([(1, 3)], is_open=True)
    assert killed.unknown_until(8) == [(4, 8)] and not Attendance([(1, 3)]).unknown_until(8)

    record = leader_record.unpack("")
    for step, seats in {2: "ab", 3: "b", 4: "ab", 5: "ab", 7: "b"}.items():
        record = record.with_round(step, seats)
    corrected = Attendance([(1, 3)], unknown=[(4, 8)]).corrected(record, "a")
    assert corrected == Attendance([(1, 2), (4, 5)], unknown=[(6, 6), (8, 8)], restored=2)
