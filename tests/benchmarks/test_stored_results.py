"""The tables of the docs against the benchmarks' stored runs. Nothing trains here."""

import json
from pathlib import Path

import pytest

from benchmarks import ROOT
from benchmarks.algorithms import cellular, one_shot, unequal_sites
from benchmarks.more_workers import script_gan
from benchmarks.privacy import gossip_noise
from benchmarks.support import by_seed
from benchmarks.support.results import Results
from peers.codecs.registry import CODECS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "stored", "words"),
    [
        (gossip_noise, "gossip", []),
        (cellular, "cells", ["--steps", "15"]),
        (one_shot, "one-shot", []),
    ],
    ids=["noise", "cells", "one-shot"],
)
def test_a_table_of_the_docs_matches_its_stored_runs(module, stored, words, tmp_path, monkeypatch):
    for user in (gossip_noise, by_seed):
        monkeypatch.setattr(user, "end_tidily", lambda: None)
    subject = Path(module.__file__).parent
    table, results = tmp_path / "table.md", str(subject / "results" / f"{stored}.jsonl")
    more = ["--seeds", "1,2,3", "--results", results, "--table-only", "--markdown", str(table)]
    assert module.main([*words, *more]) == 0
    assert table.read_text() and table.read_text() in (subject / "README.md").read_text(encoding="utf-8")


def test_the_table_of_the_modes_matches_the_stored_runs():
    lines = (ROOT / "benchmarks" / "algorithms" / "results" / "together.jsonl").read_text().splitlines()
    table = unequal_sites.table([json.loads(line) for line in lines], "blood")
    assert table in (ROOT / "benchmarks" / "algorithms" / "README.md").read_text(encoding="utf-8")


def test_the_manuals_gan_script_was_measured_with_its_settings_and_four_workers_beat_one():
    manual = (ROOT / "docs" / "own-loop.md").read_text(encoding="utf-8")
    results = Results(script_gan.STORED, {"steps": script_gan.STEPS})
    page = (ROOT / "benchmarks" / "more_workers" / "README.md").read_text(encoding="utf-8")
    assert script_gan.table(results, script_gan.SEEDS) in page
    command = manual.partition("--script examples/gan_steps.py")[2].partition("```")[0]
    assert tuple(word for word in command.split() if "=" in word) == script_gan.EXCHANGE

    alone, four = (results.of(label, script_gan.SEEDS) for label in ("one worker", "four, shared discriminator"))
    assert [team["distance"] < one["distance"] for one, team in zip(alone, four, strict=True)] == [True] * 3


@pytest.mark.parametrize("millions", [1, 5, 25, 100])
def test_the_manual_has_the_link_that_a_model_needs(millions):
    peers, parts = 3, 4
    step_mbit = peers * 8 * CODECS["sign"].encoded_bytes(millions * 10**6 // parts) / 1e6
    rates = " | ".join(f"{step_mbit / step_s:,.0f}" for step_s in (0.05, 0.2, 1))
    assert f"| {millions} million | {rates} |" in (ROOT / "docs" / "own-loop.md").read_text(encoding="utf-8")
