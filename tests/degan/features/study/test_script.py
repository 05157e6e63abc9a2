"""A training script in a study: its review, its arguments, and the verdicts in the organiser's table."""

import csv
import json
import re
from pathlib import Path

import msgspec
import pytest
from safetensors.numpy import load_file

import degan.settings
from degan.features.study import invitation
from degan.features.study.organiser import drafts, study_folder
from degan.features.study.relay import server as relay
from degan.features.study.status.study_run import run_of
from degan.features.study.study_code import StudyCode
from degan.features.verdict import records as verdict
from degan.storage.runs.lines import read_lines
from launch.__main__ import main
from tests.degan.features.study.test_join import started  # noqa: F401
from tests.degan.features.study.test_study import make  # noqa: F401
from tests.support.servers import free_port
from tests.support.workers import DEADLINE_S, read_text

pytestmark = pytest.mark.slow

STUDY = """\
name: levels
peers: {{relay: "rediss://localhost:{port}", seats: [hamburg, berlin]}}
run: {{steps: 2, share_verdict: true}}
"""
# Each site trains its one weight towards its own level, and is tested on the level 3.
SCRIPT = """\
import sys
import torch
import degan

level, samples = map(int, (degan.data_root() / "level").read_text().split())
model = torch.nn.Linear(1, 1, bias=False)
# Only the first site's initial weight counts, also for the lone model.
torch.nn.init.constant_(model.weight, level - 2)
for epoch in degan.rounds(model, samples=samples, labels=False):
    model.weight.data += float(sys.argv[1]) * (level - model.weight.data)
    open(f"weight-{level}", "w").write(str(model.weight.item()))
errors = (model.weight.detach()[0] - 3 + torch.linspace(-0.25, 0.25, 12)).abs()
degan.score({"mae": errors}, patients=[number // 2 for number in range(12)])
"""


@pytest.fixture
def study(make, monkeypatch):  # noqa: F811
    made = make()
    made.file.write_text(STUDY.format(port=free_port()))
    Path("train.py").write_text(SCRIPT)
    monkeypatch.setattr(relay, "_serve", lambda *words: 0)
    assert main(["relay", "study.yaml", "--script", "train.py"]) == 0
    return made


def test_a_site_reviews_the_script_with_its_arguments_and_adds_its_own(study, started, capsys):  # noqa: F811
    study.invite("hamburg", "--script", "train.py", "--", "0.5", "\x1b[2K")
    capsys.readouterr()
    assert main(["join", "hamburg"]) == 2 and not started
    out, error = capsys.readouterr()
    assert "degan.rounds(model" in out and r"train.py 0.5 '\x1b[2K'" in out and "\x1b" not in out

    copy = re.search(r"--script (\S+)", error)[1]
    assert main(["join", "hamburg", "--script", copy, "--", "--fast"]) == 0
    assert started[0][-6:] == ["--script", copy, "--resume", "latest", "--", "--fast"]
    Path("train.py").write_text(SCRIPT + "print()\n")
    assert main(["join", "hamburg", "--script", "train.py"]) == 2 and len(started) == 1


def test_the_arguments_stay_with_the_study_until_an_invitation_names_others(study):
    first = invitation.read(study.invite("hamburg", "--script", "train.py", "--", "0.5"))
    assert main(["relay", "study.yaml", "--script", "train.py"]) == 0
    second = invitation.read(study.invite("berlin"))
    assert second.settings == first.settings and degan.settings.parse(first.settings)["script"]["arguments"] == ["0.5"]
    assert study_folder.organiser_settings("study.yaml").script.arguments == ("0.5",)

    study.invite("berlin", "--out", "other", "--script", "train.py", "--", "1")
    assert study_folder.organiser_settings("study.yaml").script.arguments == ("1",)


def write_project():
    Path("tools").mkdir()
    Path("tools/net.py").write_text("WIDTH = 2\n")
    Path("tools/rates.yaml").write_text("rate: 0.5\n")
    Path("train.py").write_text("import tools.net\nopen('tools/rates.yaml')\n" + SCRIPT)


def test_a_site_reviews_the_whole_project_and_runs_no_other(study, started, capsys):  # noqa: F811
    write_project()
    study.invite("hamburg", "--script", "train.py")
    capsys.readouterr()
    assert main(["join", "hamburg"]) == 2
    out, error = capsys.readouterr()
    assert "WIDTH = 2" in out and "rate: 0.5" in out

    copy = Path(re.search(r"--script (\S+)", error)[1])
    for file in (str(copy), "train.py"):
        assert main(["join", "hamburg", "--script", file]) == 0 and file in started.pop()
    (copy.parent / "tools/rates.yaml").write_text("rate: 5\n")
    assert main(["join", "hamburg", "--script", str(copy)]) == 2 and not started
    assert "tools/rates.yaml" in capsys.readouterr().err


def test_the_digests_cover_the_configuration_and_the_sites_get_no_project_settings(study):
    write_project()
    study.file.write_text(study.file.read_text() + "project: {exclude: [logs]}\n")
    first = invitation.read(study.invite("hamburg", "--script", "train.py"))
    Path("tools/rates.yaml").write_text("rate: 5\n")
    second = invitation.read(study.invite("berlin", "--script", "train.py"))
    settings = study_folder.organiser_settings("study.yaml")
    assert first.inputs != second.inputs and "project" not in degan.settings.parse(first.settings)
    assert drafts.code_digest(first.code, settings) != drafts.code_digest(second.code, settings)


@pytest.mark.parametrize("name", ["../a.py", "/a.py", "a//b.py", "train.py/a.py", "__pycache__/a.cpython-311.pyc"])
def test_an_invitation_with_an_unsafe_path_is_refused(study, name):
    path = study.invite("hamburg", "--script", "train.py")
    code = StudyCode({"train.py": b"", name: b""}, ":script")
    path.write_text(msgspec.structs.replace(invitation.read(path), code=code).text())
    assert main(["join", "hamburg"]) == 2 and not list(Path().glob("levels-code*"))


def test_a_study_needs_its_number_of_rounds(study, capsys):
    study.file.write_text(study.file.read_text().replace("steps: 2, ", ""))
    assert main(["invite", "study.yaml", "--site", "berlin"]) == 2 and "run.steps" in capsys.readouterr().err


@pytest.mark.release
def test_the_organiser_gets_the_model_and_each_verdict_and_sees_a_script_that_fails_before_its_loop(study):
    settings = study.file.read_text().replace("berlin]", "berlin, paris]")
    study.file.write_text(settings + "bus: {begin_with: 2}\nconnect_timeout_s: 3600\n")
    study.relay()
    sites = {}
    for site, level in {"hamburg": "2 30", "berlin": "10 10", "paris": "Mrs-Smith 1"}.items():
        Path(f"{site}-data").mkdir()
        Path(f"{site}-data/level").write_text(level)
        study.invite(site, "--script", "train.py", "--", "0.5")
        sites[site] = study.join(site, "--script", "train.py", "--root", f"{site}-data")
    for child, code in zip(sites.values(), (0, 0, 2), strict=True):
        assert child.wait(4 * DEADLINE_S) == code, read_text(child.log)

    look = next(run_of("study.yaml").looks())
    assert [one["state"] for one in look["workers"]] == ["finished", "finished", "failed"]
    assert "Mrs-Smith" in read_text(sites["paris"].log)
    assert "Mrs-Smith" not in json.dumps(look) + read_text(sites["berlin"].log)
    assert {line["kind"] for line in read_lines(Path("runs/paris/w2/sent.jsonl"))} == {"report", "notice"}
    assert main(["report", "study.yaml", "--out", "report"]) == 0

    # Together the level is 4, and two half steps reach three quarters of a level.
    assert load_file("report/w0/checkpoints/000002/model.safetensors")["classifier.weight"] == 3
    found = verdict.read(Path("runs/berlin/w1")).overall
    assert (found.alone, found.together) == pytest.approx((4.5, 3 / 22), abs=1e-6)
    assert (found.samples, found.patients, found.outcome) == (12, 6, "gain")
    with open("report/table.csv", newline="") as file:
        assert json.dumps(list(csv.DictReader(file))).count('"gain"') == 2
    assert Path("weight-10").read_text() == "6.0"
    assert Path("runs/berlin/w1/without-peers/alone/files/weight-10").read_text() == "7.5"
