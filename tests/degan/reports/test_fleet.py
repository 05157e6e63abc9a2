"""The matrices of a run's network: who was behind, where discriminators went, and the events over time."""

import json

import pytest

from degan.reports.sections import faults
from degan.storage.runs import facts
from degan.storage.runs.folder import read_run
from tests.degan.reports.reading import fields_of, text_of
from tests.support.run_folders import make_leader_based_run, make_run, round_line, stats_line, write_lines


@pytest.mark.slow
def test_who_was_behind(tmp_path):
    folder = make_run(tmp_path / "run", workers=3, steps=20)
    assert "Lag between workers" not in text_of(folder), "an older run has no such numbers"
    lags = {0: {"1": 0.5, "2": 2.0}, 1: {"0": 0.0, "2": 4.0}, 2: {"0": 1.0, "1": 0.0, "9": 7.0}}
    for worker, by_peer in lags.items():
        lines = [stats_line(worker, step, behind=by_peer) for step in (10, 20)]
        write_lines(folder / f"w{worker}" / "stats.jsonl", lines)
    assert "Lag between workers w0 w1 w2 w0 – 0.5 2 w1 0 – 4 w2 1 0 – " in text_of(folder)
    assert fields_of(folder, "Lag between workers")["w1, w2: 4"] == 1.0


def test_where_discriminators_went(tmp_path):
    folder = make_leader_based_run(tmp_path / "run", workers=4)
    assert "Discriminator swaps" not in text_of(folder)
    swapped = [round_line(3, step, swapped_from={"1": 2, "2": 1, "9": 5, "x": 1}) for step in (10, 100)]
    write_lines(folder / "w3" / "stats.jsonl", swapped)
    assert fields_of(folder, "Discriminator swaps") == {"w3, w1: 2": 1.0, "w3, w2: 1": 0.5}


@pytest.mark.slow
def test_what_happened_to_the_workers_is_on_a_time_line(tmp_path):
    folder = make_run(tmp_path / "run", workers=3, steps=100)
    assert facts.events(read_run(folder)) == [] and "Events" not in text_of(folder)
    lines = [stats_line(0, step, live_peers=1 if step in (40, 50) else 2) for step in range(10, 101, 10)]
    lines[6] |= {"dropped": {"late": 3}, "offences": {"1": 2}}
    for line in lines[7:]:
        line |= {"dropped": {"late": 3}, "offences": {"1": 2}}
    write_lines(folder / "w0" / "stats.jsonl", lines)
    with open(folder / "w1" / "stats.jsonl", "a") as file:
        file.write(json.dumps(stats_line(1, 60)) + "\n" + json.dumps(stats_line(1, 100)) + "\n")
    found = facts.events(read_run(folder))
    assert [(event.worker, event.kind) for event in found] == [
        *((0, "lost a peer"), (0, "peer back"), (0, "drop"), (0, "offence"), (1, "restart"))
    ]
    assert "dropped 3 messages until step 70" in found[2].text
    assert "lost a peer: 1, peer back: 1, drop: 1, offence: 1, restart: 1." in text_of(folder)
    # The drop and the offence are at one time, and share a field.
    assert list(fields_of(folder, "Events").values()) == [0.5, 0.5, 1.0, 0.5]


@pytest.mark.costly
def test_many_events_and_faults_are_counted_not_listed(tmp_path):
    folder = make_run(tmp_path / "run", steps=5001)
    lines = [
        stats_line(0, step, dropped={"stale": step} | dict.fromkeys(map(str, range(30)), 1)) for step in range(1, 5002)
    ]
    write_lines(folder / "w0" / "stats.jsonl", lines)
    assert len(fields_of(folder, "Events")) <= faults.TIME_BINS
    assert "drop: 5,000." in text_of(folder) and "And 12 more." in text_of(folder)
