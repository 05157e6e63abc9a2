"""The leader of a study, who has no seat: status, the live page, the table and the final model."""

import csv
import hashlib
import json
import shutil
from contextlib import closing
from importlib.metadata import version
from pathlib import Path

import msgspec
import pytest
import torch
from safetensors.torch import load_file

import degan
import degan.settings
from degan import user_code
from degan.cli import export
from degan.features.study.organiser import study_folder
from degan.features.study.organiser.study_follower import StudyFollower
from degan.features.study.records import sites
from degan.features.study.records.sites import SiteRecord, SiteReport
from degan.features.study.relay import finish_marks
from degan.features.study.reports import study_table
from degan.features.verdict import records as verdict
from degan.features.verdict.records import Verdict
from degan.reports.pages.run_page import render_sections
from degan.storage.runs import provenance
from degan.storage.runs.folder import read_run
from degan.storage.runs.lines import read_lines
from degan.storage.runs.records import Records
from degan.storage.runs.values import Comparison
from launch.__main__ import main
from tests.degan.features.study.test_relay import bus_of, edit, invite, stack  # noqa: F401
from tests.degan.features.study.test_study import make  # noqa: F401
from tests.support.http_proxy import HttpProxy
from tests.support.servers import free_port
from tests.support.workers import DEADLINE_S, read_text, wait_for

CODE = "from torch import nn\ndef classifier(): return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))\n"
ONE_SHOT = {"name": "one_shot", "by": {"kind": "inversion", "updates": 1, "bn": 0}}
ONE_SHOT["student"] = {"epochs": 1, "epoch_steps": 1, "batch": 16, "first_batches": 1, "new_batches": 0}
GAIN = Verdict(step=100, overall=Comparison(50, 0.6, 0.8, 0.1, 0.3), batches=5)


def rows_of(folder):
    with open(Path(folder) / "table.csv", newline="") as file:
        return {row["site"]: row for row in csv.DictReader(file)}


@pytest.mark.release
def test_a_study_behind_a_proxy_from_the_check_to_the_leaders_model(make, monkeypatch, capsys):  # noqa: F811
    study, port = make(steps=4), free_port()
    edit(study, "model: {name: mlp, latent: 4, hidden: 8, image_size: 16}", "classifier: {name: own, image_size: 8}")
    edit(study, "log_every: 1", "log_every: 1, share_verdict: true, share_curves: true, share_classes: true")
    Path("train.py").write_text(CODE)
    # Nothing listens on the public port, and the proxy knows the relay's own.
    study.relay("--port", port)
    with HttpProxy(("127.0.0.1", port), "ann:secret") as proxy:
        monkeypatch.setenv("HTTPS_PROXY", f"http://ann:secret@{proxy.address}")
        study.invite("hamburg", "--code", "train.py")
        study.invite("berlin")
        assert main(["join", "hamburg", "--check", "--code", "train.py"]) == 0
        assert f"through the proxy {proxy.address}" in capsys.readouterr().out and not Path("runs").exists()
        assert main(["status", "study.yaml", "--json"]) == 0
        assert {one["state"] for one in json.loads(capsys.readouterr().out)["workers"]} == {"missing"}

        joined = [study.join(site, "--code", "train.py") for site in ("hamburg", "berlin")]
        assert [site.wait(DEADLINE_S) for site in joined] == [0, 0], read_text(joined[0].log)
        assert "secret@" not in read_text(joined[0].log)
        assert main(["report", "study.yaml", "--out", "led"]) == 0

    rows, theirs = rows_of("led"), verdict.read(Path("runs/berlin/w1")).overall
    assert [rows[site]["state"] for site in ("hamburg", "berlin", "paris")] == ["finished", "finished", "missing"]
    assert (float(rows["berlin"]["alone"]), float(rows["berlin"]["together"])) == pytest.approx(
        (theirs.alone, theirs.together)
    )
    assert rows["berlin"]["rounds"] == "4" and sites.read(Path("led")).sites[1].report.verdict.classes == []
    recorded = {line["kind"] for line in read_lines(Path("runs/berlin/w1/sent.jsonl"))}
    assert {"report", "verdict", "curves", "class_metrics"} <= recorded
    berlin = sites.read(Path("led")).sites[1]
    by_class = [(one.test, one.together, one.alone) for one in verdict.read(Path("runs/berlin/w1")).classes]
    assert [(one.samples, one.value, one.alone) for one in berlin.by_class.classes] == by_class
    assert berlin.history.took_part == [(1, 4)] and berlin.history.versions.torch == version("torch")
    assert "SHA-256 of train.py" in Path("led/report.html").read_text()

    network = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))
    mine, of_site = (degan.load(run, classifier=network).state_dict() for run in ("led", "runs/berlin"))
    assert all(torch.equal(mine[name], of_site[name]) for name in of_site)
    wait_for(lambda: "1:report" in read_text(Path("study.study/relay") / finish_marks.MARKS), "the relay to keep it")


LEVEL = """
import torch
class Level(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.level = torch.nn.Parameter(torch.zeros(1))
    def forward(self, x):
        return self.level.expand(len(x))
def model(): return Level()
def loss(outputs, targets): return -outputs.mean()
def metrics(outputs, targets): return {"mse": (outputs - targets).square()}
def dataset(root, part):
    count, target = {"train": (7, 0), "test": (6, 9), "valid": (3, int(root.rpartition("/")[2]))}[part]
    return torch.zeros(count, 1), torch.full((count,), float(target))
"""


@pytest.mark.slow
def test_the_organiser_and_a_late_site_get_the_best_round_of_a_study_that_has_ended_early(make):  # noqa: F811
    """Each round raises the model's one number by 1. The two sites' validation data is best at 2 and at 4."""
    study = make(steps=50)
    edit(study, "{name: digits, batch_size: 8}", "{name: own, batch_size: 2, split: {kind: own}}")
    edit(study, "model: {name: mlp, latent: 4, hidden: 8, image_size: 16}", "optimiser: {algorithm: sgd, lr: 0.5}")
    edit(study, "evaluate_every: 0", "evaluate_every: 1, patience: 2, share_verdict: true")
    study.file.write_text(f"{study.file.read_text()}classifier: {{name: task}}\n")
    Path("level.py").write_text(LEVEL)
    study.relay()
    for sites_now in ({"hamburg": 2, "berlin": 4}, {"paris": 20}):
        joined = [
            study.join(study.invite(site, "--code", "level.py").name, "--code", "level.py", "--root", target)
            for site, target in sites_now.items()
        ]
        assert {site.wait(DEADLINE_S) for site in joined} == {0}, read_text(joined[0].log)
        assert main(["report", "study.yaml", "--out", "led"]) == 0

    for run in ("led", "runs/hamburg", "runs/berlin", "runs/paris"):
        for words, level in (([], 5), (["--best"], 3)):
            assert export.main([run, "--code", "level.py", "--out", f"{run}/{level}.safetensors", *words]) == 0
            assert load_file(f"{run}/{level}.safetensors")["level"].item() == pytest.approx(level)
    rows = rows_of("led")
    assert "state" not in rows["paris"], "all have finished"
    assert float(rows["berlin"]["best_round"]) == pytest.approx(36) and "5 of 5" in Path("led/table.md").read_text()
    assert verdict.read(Path("runs/paris/w2")).batches == 10, "alone trains as long as the study, also where absent"
    assert [float(rows["paris"][side]) for side in ("alone", "together")] == pytest.approx([16, 16])
    user_code.give({})


@pytest.mark.release
def test_the_leaders_mixture_grows_with_a_site_that_comes_after_the_end(make, capsys):  # noqa: F811
    study = make(steps=4)
    edit(study, "{name: federated, local_steps: 2, fraction: 1}", "{name: mixture, deadline_s: 60}\nconditional: true")
    edit(study, "lease_s: 4", "lease_s: 2")
    study.relay()
    for site in ("hamburg", "berlin", "paris"):
        study.invite(site)

    for names, had in ((["hamburg", "berlin"], "hamburg, berlin\n"), (["paris"], "hamburg, berlin, paris\n")):
        joined = [study.join(site) for site in names]
        assert {site.wait(DEADLINE_S) for site in joined} == {0}, read_text(joined[0].log)
        leader = study.start("leader", "report", "study.yaml", "--out", "led")
        assert leader.wait(DEADLINE_S) == 0 and had in read_text(leader.log), read_text(leader.log)
        mine, of_site = (degan.load(run).state_dict() for run in ("led", f"runs/{names[0]}"))
        assert mine.keys() == of_site.keys() and all(torch.equal(mine[name], of_site[name]) for name in of_site)
    assert len(degan.load("led").members) == 3 and int(rows_of("led")["paris"]["training_samples"]) > 400


@pytest.mark.release
def test_a_cellular_study_gives_its_leader_a_mixture_of_the_cells_generators(make):  # noqa: F811
    study = make(steps=2)
    edit(study, "{name: federated, local_steps: 2, fraction: 1}", "{name: cellular, batches: 2}")
    edit(study, ", paris", "")
    study.relay()
    joined = [study.join(study.invite(site).name) for site in ("hamburg", "berlin")]
    assert [site.wait(DEADLINE_S) for site in joined] == [0, 0], read_text(joined[0].log)
    assert main(["report", "study.yaml", "--out", "led"]) == 0

    members = degan.load("led", name="joint").members
    for member, site in zip(members, ("hamburg", "berlin"), strict=True):
        assert all(
            map(
                torch.equal, member.state_dict().values(), degan.load(f"runs/{site}").state_dict().values(), strict=True
            )
        )


@pytest.mark.release
def test_a_one_shot_study_from_initial_weights_gives_its_leader_the_student(make):  # noqa: F811
    study = make(steps=2)
    edit(study, "model: {name: mlp, latent: 4, hidden: 8, image_size: 16}", "classifier: {name: mlp, image_size: 8}")
    first = degan.settings.load(study.file, ["peers=1", "mode={name: local}", "bus={}", "seed=5"])
    degan.train(degan.settings.parse(degan.settings.dump(first)), out="first", processes=False)
    edit(study, "{name: federated, local_steps: 2, fraction: 1}", f"{json.dumps(ONE_SHOT)}\ninit_from: first")
    edit(study, ", paris", "")
    study.relay()
    shutil.copy("first/w0/checkpoints/000002/model.safetensors", "received")
    joined = [study.join(study.invite(site).name, "--init-from", "received") for site in ("hamburg", "berlin")]
    assert [site.wait(DEADLINE_S) for site in joined] == [0, 0], read_text(joined[0].log)
    assert main(["report", "study.yaml", "--out", "led"]) == 0

    initial, teacher = (degan.load(run).state_dict() for run in ("first", "runs/berlin"))
    assert all(torch.allclose(initial[name], teacher[name], atol=0.005) for name in initial), "two small steps"
    student = load_file("runs/berlin/w1/student/best.safetensors")
    assert all(torch.equal(one, student[f"network.{name}"]) for name, one in degan.load("led").state_dict().items())
    for run in ("led", "runs/berlin"):
        joint = degan.load(run, model="joint").state_dict()
        assert all(torch.equal(one, student[f"network.{name}"]) for name, one in joint.items())
    assert hashlib.sha256(Path("received").read_bytes()).hexdigest() in Path("led/report.html").read_text()


@pytest.mark.release
def test_a_site_whose_code_fails_is_named_and_a_stopped_one_is_told_its_own_command(make, capsys):  # noqa: F811
    study = make(steps=100_000)
    edit(study, "model: {name: mlp, latent: 4, hidden: 8, image_size: 16}", "classifier: {name: own, image_size: 8}")
    edit(study, "evaluate_every: 0", "evaluate_every: 50000")
    edit(study, "checkpoint_every: 20", "checkpoint_every: 2")
    failing = "def at_sync(point):\n    assert point.worker == 0 or point.step < 2, 'patient 17'\n"
    Path("train.py").write_text(CODE + failing)
    study.relay()
    hamburg, berlin = (
        study.join(study.invite(site, "--code", "train.py").name, "--code", "train.py")
        for site in ("hamburg", "berlin")
    )
    assert berlin.wait(DEADLINE_S) != 0
    hamburg.terminate()
    assert hamburg.wait(DEADLINE_S) == 0 and "stopped after" in read_text(hamburg.log)
    assert "--resume" not in read_text(hamburg.log) + read_text(berlin.log)

    capsys.readouterr()
    assert main(["report", "study.yaml", "--out", "led"]) == 0 and "patient 17" not in capsys.readouterr().out
    rows = rows_of("led")
    assert [(row["state"], row.get("accuracy")) for row in rows.values()] == [
        *(("gone", None), ("failed", None), ("missing", None))
    ]


@pytest.mark.costly
def test_the_leader_is_told_from_the_start_that_a_mode_leaves_no_model(make, capsys):  # noqa: F811
    study = make()
    edit(study, "{name: federated, local_steps: 2, fraction: 1}", "{name: cellular, grid: [1, 3], neighbourhood: none}")
    study.relay()
    assert main(["report", "study.yaml"]) == 0 and "no final model: with mode.neighbourhood" in capsys.readouterr().out


@pytest.mark.costly
@pytest.mark.parametrize("is_shared", [False, True])
def test_the_leader_sees_a_verdict_only_where_the_study_collects_them(make, stack, capsys, is_shared):  # noqa: F811
    study = make()
    edit(study, "log_every: 1", f"log_every: 1, share_verdict: {str(is_shared).lower()}")
    study.relay()
    berlin, paris = (bus_of(stack, invite(study, site)) for site in ("berlin", "paris"))
    origins = [provenance.of(study_folder.organiser_settings("study.yaml"), worker) for worker in range(3)]
    berlin.put_report(msgspec.json.encode(SiteReport(step=100, took_part=90, verdict=GAIN, provenance=origins[1])), 60)
    for step in (7, 8):
        left = SiteReport(step=step, took_part=7, provenance=origins[2])
        paris.put_report(msgspec.json.encode(left), 60, may_replace=False)
    capsys.readouterr()
    assert main(["status", "study.yaml"]) == 0
    text = capsys.readouterr().out
    assert [line.split()[:3] for line in text.splitlines()[:4]] == [
        ["site", "state", "round"],
        ["hamburg", "missing", "0/100"],
        ["berlin", "finished", "100/100"],
        ["paris", "gone", "7/100"],
    ]
    with closing(StudyFollower("study.yaml", study.folder / "live")) as follower:
        page = render_sections(read_run(follower.folder), ["sites"])["sites"]
    for shown in (text, page):
        assert "90 of 100" in shown and ("80.0%" in shown) == is_shared


@pytest.mark.costly
def test_a_report_needs_the_relay_and_a_folder_of_its_own(make, capsys):  # noqa: F811
    study = make()
    assert main(["report", "study.yaml"]) == 2 and "study.study" in capsys.readouterr().err
    relay = study.relay()
    assert main(["report", "study.yaml", "--out", "study.study"]) == 2
    assert main(["report", "study.yaml"]) == main(["report", "study.yaml"]) == 0
    relay.terminate()
    relay.wait()
    assert main(["report", "study.yaml"]) == 2 and main(["report", "runs/three-sites-study"]) == 0


def test_the_table_has_a_custom_metric_with_its_direction():
    lower = Verdict(step=100, overall=Comparison(9, 12.5, 8.25, -6.0, -2.0, "hd95", "lower"), batches=5)
    report = SiteReport(step=100, took_part=100, verdict=lower)
    table = study_table.build_table(
        sites.Study([SiteRecord(0, "a", "finished", 100, report)]), Records(), degan.settings.load("smoke")
    )
    row = dict(zip(table.head, table.texts()[0], strict=True))
    assert (row["hd95 alone"], row["together"], row["difference"], row["verdict"]) == ("12.5", "8.25", "-4.25", "gain")
    assert "accuracy" not in table.markdown().lower() and "points" not in table.caption


def test_a_finished_site_shows_only_metrics_of_the_final_model():
    records = Records()
    for worker, step in enumerate((100, 50, 50)):
        records.add_metric({"step": step, "worker": worker, "metric": "accuracy", "value": 0.5})
    study = sites.Study(
        [SiteRecord(0, "a", "finished", 100), SiteRecord(1, "b", "finished", 100), SiteRecord(2, "c", "training", 60)]
    )
    assert [row[-1] for row in study_table.build_table(study, records, degan.settings.load("smoke")).texts()] == [
        "50.0%",
        "-",
        "50.0%",
    ]


def test_the_table_keeps_foreign_text_as_text(tmp_path):
    other = Verdict(step=100, overall=Comparison(10, 0.9, 0.8, -0.3, 0.1), batches=5)
    study = sites.Study(
        [
            SiteRecord(0, "st_mary", "finished", 100, SiteReport(step=100, took_part=100, samples=1200, verdict=GAIN)),
            SiteRecord(1, "=1+1|<b>", "finished", 100, SiteReport(step=100, took_part=3, verdict=other)),
        ]
    )
    table = study_table.build_table(study, Records(), degan.settings.load("smoke"))
    table.write(tmp_path)
    rows = rows_of(tmp_path)
    assert list(rows) == ["st_mary", "'=1+1|<b>", "mean of 2 sites"]
    assert (float(rows["mean of 2 sites"]["alone"]), rows["mean of 2 sites"]["low"]) == (0.75, "")
    assert r"=1+1\|\<b\>" in table.markdown() and "state" not in table.head
    assert r"st\_mary & 1,200 &" in table.latex() and r"60.0\% & 80.0\% & +20.0" in table.latex()
    assert "$-$10.0 & $-$30.0 to +10.0" in table.latex()
