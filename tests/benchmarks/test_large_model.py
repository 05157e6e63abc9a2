"""The parts `traffic` and `links` of `benchmarks.large_model`. Bytes are tested, and times are not."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.large_model.__main__ import main

ROOT = Path(__file__).resolve().parents[2]


def run(*words: str) -> subprocess.CompletedProcess:
    command = [sys.executable, "-m", "benchmarks.large_model", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=280, cwd=ROOT)


@pytest.mark.slow
def test_the_reported_traffic_is_what_redis_counts_and_what_the_route_needs():
    ended = run("traffic", "--workers", "3", "--values", "300000", "--rounds", "2")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    rows = {row["route"]: row for row in json.loads(ended.stdout.splitlines()[-1])["rows"]}
    for route, expected in (("all_reduce", 4 / 3), ("direct", 2)):
        for counter in ("received", "sent", "Redis, mean"):
            assert rows[route][counter] == pytest.approx(expected, rel=0.05), (route, counter)


@pytest.mark.slow
def test_every_system_of_the_links_gets_the_mean():
    systems = ["all_reduce", "direct", "gloo"]
    ended = run("links", "--workers", "3", "--values", "300000", "--mbit", "200", "--turns", "1", "--systems", *systems)
    if "needs Linux network namespaces" in ended.stderr:
        pytest.skip(ended.stderr.strip())
    # The code 1 may mean a missed bar.
    assert ended.returncode in (0, 1) and not ended.stderr, ended.stderr
    rows = json.loads(ended.stdout.splitlines()[-1])["rows"]
    assert [row["system"] for row in rows] == systems
    assert [row["M"] for row in rows] == pytest.approx([4 / 3, 2, 4 / 3], rel=0.2)


@pytest.mark.parametrize(
    "words",
    [["speed"], ["traffic", "--workers", "1"], ["links", "--turns", "0"], ["links", "--hivemind", "/no/python"]],
)
def test_odd_words_are_refused(words, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["large_model", *words])
    with pytest.raises(SystemExit) as raised:
        main()
    assert raised.value.code == 2 and words[-1] in capsys.readouterr().err.splitlines()[-1]
