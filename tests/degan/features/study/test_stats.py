"""`degan stats` with a real relay and services: one site answers, one has a privacy budget, and one is away."""

import json
import re
from pathlib import Path

import pytest

from degan.cli.record import main as record
from launch.__main__ import main
from tests.degan.features.study.test_study import make  # noqa: F401
from tests.support.statistics import write_images
from tests.support.workers import read_text, wait_for


@pytest.mark.costly
def test_each_site_answers_as_its_policy_allows(make, capsys):  # noqa: F811
    study = make()
    data = "data: {name: folder, classes: [a, b, rare], split: {kind: own}}"
    study.file.write_text(re.sub("data: .*", data, study.file.read_text()))
    study.relay()
    study.invite("paris")
    assert main(["stats", "study.yaml"]) == 2 and "paris: its service is not online" in capsys.readouterr().err
    assert main(["stop", "study.yaml", "--experiment", "1"]) == 0

    written = write_images(Path("images"), {"a": 12, "b": 11, "rare": 2}, size=16)
    Path("berlin-out").mkdir()
    Path("berlin-out/policy.yaml").write_text("budget: 8\n")
    for site in ("hamburg", "berlin"):
        service = study.start(site, "serve", study.invite(site), "--root", "images", "--out", f"{site}-out")
        wait_for(lambda log=service.log: "connected" in read_text(log), site)
    wait_for(lambda: "stopped" in read_text(service.log), "its presence")
    capsys.readouterr()
    assert main(["stats", "study.yaml", "--out", "first"]) == 0

    found = json.loads(Path("first/statistics.json").read_text())
    assert list(found["sites"]) == ["hamburg"] and list(found["missing"]) == ["berlin", "paris"]
    assert "stats is none" in found["missing"]["berlin"] and not list(Path("berlin-out").glob("*/w*/sent.jsonl"))
    classes = found["sites"]["hamburg"]["classes"]
    assert [(one["samples"], one["is_suppressed"]) for one in classes] == [(12, False), (11, False), (0, True)]
    assert abs(classes[0]["means"][0] - written["a"].mean()) < 0.01
    assert re.search(r"rare +few\n", capsys.readouterr().out) and "≥23" in Path("first/statistics.html").read_text()
    assert record(["hamburg-out/0002"]) == 0 and "stats: without its small classes" in capsys.readouterr().out

    assert main(["stats", "study.yaml", "--experiment", "2", "--out", "again"]) == 0
    assert json.loads(Path("again/statistics.json").read_text()) == found
    for option, value in (("--experiment", "3"), ("--wait", "-1")):
        assert main(["stats", "study.yaml", option, value]) == 2 and f"{option} {value}" in capsys.readouterr().err
