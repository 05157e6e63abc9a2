"""`benchmarks.streaming.goodput`. Its count is tested on made-up records, and speed is not."""

import sys

import pytest

from benchmarks import ROOT
from benchmarks.streaming import goodput, goodput_tables
from degan.storage.runs.lines import read_lines


def steps(rounds, first_s=1):
    """One step in each second."""
    return [{"s": first_s + k, "round": round, "news": round // 2} for k, round in enumerate(rounds)]


def test_a_step_counts_by_the_parts_that_left_before_a_loss():
    record = [*steps([0, 1, 2, 3, 4, 5, 5]), {"s": 7.5, "lost": 4}, *steps([9, 9, 10], first_s=20)]
    assert goodput.entered_steps(record, 0, 30) == 1 + 1 + 3 / 4 + 2 / 4 + 1 / 4 + 0 + 0 + 3
    assert goodput.entered_steps(record, 2, 20) == 3 / 4 + 2 / 4 + 1 / 4 + 1
    assert goodput.entered_steps([{"s": 0, "lost": 1}, *steps([3, 3, 4]), {"lost": 1}], 0, 30) == 2


def test_a_hang_is_no_available_time_and_a_pause_may_last_until_the_end():
    record = [*steps([0, 1, 2]), {"s": 3, "hangs_s": 10}, *steps([4], first_s=14)]
    assert [goodput.available_s(record, 0, end_s) for end_s in (2, 5, 20)] == [2, 3, 10]
    assert [goodput.longest_pause_s(record, 1, 0, end_s) for end_s in (3, 15, 40)] == [0, 10, 25]
    assert goodput.means(record, 0, 20) == 2


def test_the_tables_of_the_docs_match_the_stored_runs():
    rows = read_lines(goodput_tables.RESULTS)
    assert goodput_tables.headline(rows) in (ROOT / "docs/results.md").read_text(encoding="utf-8")
    for has_faults in (False, True):
        assert goodput_tables.details(rows, has_faults) in (ROOT / "benchmarks/streaming/README.md").read_text(
            encoding="utf-8"
        )


def test_the_stored_runs_took_turns_and_have_the_settings_that_the_doctor_recommends_today():
    rows, systems = read_lines(goodput_tables.RESULTS), goodput.systems()
    for has_faults, names in ((False, systems), (True, goodput_tables.HEADLINE)):
        order = [(row["seed"], row["system"]) for row in rows if row["conditions"]["faults"] == has_faults]
        assert order == [(seed, name) for seed in (1, 2, 3) for name in names]
    for row in rows:
        system = systems[row["system"]]
        assert (row["pass_s"], row["conditions"]["mode"], row["conditions"]["set"]) == (system.pass_s, system.mode, [])


@pytest.mark.parametrize(
    "words",
    [
        ["--weights", "10"],
        ["--pass-s", "0"],
        ["--keep", "."],
        ["--torchft", "/no/python"],
        ["--systems", "x"],
        ["--results", "."],
    ],
)
def test_invalid_options_are_refused(words, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["goodput", *words])
    with pytest.raises(SystemExit) as raised:
        goodput.main()
    assert raised.value.code == 2 and words[0] in capsys.readouterr().err.splitlines()[-1]
