"""The organiser's views of a study's queue: status, report, compare and the dashboard. The relay is in memory."""

import json
import re
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from starlette.testclient import TestClient

from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import report, study_folder
from degan.features.study.organiser.commands import ExperimentProgress, Overview
from degan.features.study.organiser.study_follower import StudyFollower
from degan.features.study.relay.relay_queue import SiteState
from degan.features.study.status.study_run import StudyRun
from degan.features.study.submission import Submission
from degan.reports.pages.run_page import render_sections
from degan.storage.runs.folder import read_latest, read_run
from degan.utils.pacing import Pacer
from launch.__main__ import main
from launch.dashboard import server
from launch.dashboard.run_cache import RunCache
from tests.degan.features.study.test_study_page import rows_of
from tests.support.run_folders import Page
from tests.support.studies import PLAIN, Site, Study, figure

pytestmark = pytest.mark.slow

SEATS = ("berlin", "hamburg", "oslo")
FINISHED, DECLINED = SiteState("finished"), SiteState("declined", "its policy\x1b[2J needs a secure sum")


class Queue:
    """Stands in for the study's folder and its relay."""

    def __init__(self, folder: Path):
        self.folder = folder
        self.studies = {"lungs": Study(folder, SEATS)}
        self.progress, self.fetched, self.requested = [], [], []
        self.why = ""

    def add(self, state, *answers, fold=None, kind="train"):
        number = len(self.progress) + 1
        name, data = f"lungs-{number:04d}", PLAIN["data"] | ({} if fold is None else {"folds": 2, "fold": fold})
        study = self.studies[name] = Study(self.folder, SEATS, name=name, data=data)
        study.lives = 100 * number
        for seat, answer in zip(SEATS, answers, strict=True):
            if answer.state == "finished":
                Site(study, seat).finish(number)
        fixed = {"study": "study-1", "seats": SEATS, "trainers": 3, "needed": 2, "settings": "", "submitted": 0}
        point = () if fold is None else (f"data.fold={fold}",)
        submission = Submission(number=number, name=name, kind=kind, point=point, expires=0, **fixed)
        self.progress.append(ExperimentProgress(submission, state, "", dict(zip(SEATS, answers, strict=True))))

    def empty_relay(self, name):
        self.studies[name].hub.reports.clear()
        self.studies[name].hub.marks.clear()
        self.studies[name].restart()


@pytest.fixture
def queue(tmp_path, monkeypatch):
    found = Queue(tmp_path)
    monkeypatch.chdir(tmp_path)
    Path("study.yaml").touch()
    replaced = {
        (organiser, "submissions"): lambda file: [one.submission for one in found.progress],
        (organiser, "overview"): lambda file: Overview(found.progress, frozenset(SEATS[:2]), found.why),
        (organiser, "settings_of"): lambda file, number: found.studies[f"lungs-{number:04d}"].settings,
        (organiser, "inputs_of"): lambda file, number: study_folder.ExperimentInputs(),
        (organiser, "request_results"): lambda file, numbers: found.requested.extend(numbers),
        (study_folder, "organiser_settings"): lambda file: found.studies["lungs"].settings,
        (StudyRun, "looks"): lambda run, every_s=None: iter([found.studies[run.settings.name].look()]),
        (report, "_fetch_model"): lambda file, code, folder: found.fetched.append(read_latest(folder).name),
    }
    for (module, name), function in replaced.items():
        monkeypatch.setattr(module, name, function)
    found.add("finished", FINISHED, FINISHED, DECLINED, fold=0)
    found.add("finished", FINISHED, FINISHED, DECLINED, fold=1)
    found.add("queued", SiteState("accepted"), SiteState("waiting", "for approval of the code"), SiteState())
    return found


def test_status_has_each_sites_answer_and_each_reason_once(queue, capsys):
    queue.add("running", SiteState("running"), SiteState("running"), SiteState("failed", "its disk is full"))
    assert main(["status", "study.yaml"]) == 0
    text = capsys.readouterr().out
    rows = [" ".join(line.split()) for line in text.splitlines()]
    assert rows[:5] == [
        "experiment state berlin hamburg oslo settings",
        "1 finished finished finished declined data.fold=0",
        "2 finished finished finished declined data.fold=1",
        "3 queued accepted waiting for approval not seen",
        "4 running running running failed",
    ]
    assert "offline: oslo" in rows and text.count("secure sum") == 1 and "experiments 1-2, oslo" in text
    assert "\x1b" not in text and [row.split()[:2] for row in rows[-3:]] == [
        *(["berlin", "starting"], ["hamburg", "starting"], ["oslo", "failed"])
    ]

    assert main(["status", "study.yaml", "--json", "--experiment", "2", "--watch"]) == 0
    (second,) = json.loads(capsys.readouterr().out)["experiments"]
    assert (second["sites"]["oslo"]["state"], second["workers"][0]["step"]) == ("declined", 4)


def test_each_experiment_gets_its_own_folder_and_the_folds_one_result(queue, capsys, monkeypatch):
    monkeypatch.setattr(report, "MAX_KEPT_MODELS", 1)
    assert main(["report", "study.yaml"]) == 0
    assert sorted(path.name for path in Path("runs").iterdir()) == [
        *("lungs-0001-study", "lungs-0002-study", "lungs-experiments")
    ]
    for number in (1, 2):
        berlin, _, oslo = rows_of(f"runs/lungs-000{number}-study/table.csv")
        assert (float(berlin["accuracy"]), oslo["state"]) == (figure("berlin", number), "declined")
    (row,) = rows_of("runs/lungs-experiments/table.csv")
    assert float(row["at hamburg"]) == pytest.approx((figure("hamburg", 1) + figure("hamburg", 2)) / 2)
    assert (queue.fetched, queue.requested) == (["lungs-0002"], []) and "--experiment" in capsys.readouterr().out

    assert main(["report", "study.yaml", "--experiment", "1", "--out", "first"]) == 2, "the model has not come"
    assert queue.requested == [1] and Path("first/report.html").exists()
    assert main(["report", "study.yaml", "--out", "first"]) == 2 and "--out" in capsys.readouterr().err

    # A comparison recalls what the relay has lost.
    queue.empty_relay("lungs-0001")
    assert main(["compare", "study.yaml", "--json"]) == 0
    folds, queued = json.loads(capsys.readouterr().out)["results"]
    assert folds["sites"]["hamburg"] == pytest.approx(float(row["at hamburg"])) and queued["sites"] == {}


@pytest.mark.parametrize("words", [[], ["--experiment", "1"]])
def test_a_report_asks_for_the_results_that_the_relay_has_lost_and_names_their_sites(queue, capsys, words):
    queue.progress[0].sites.update(hamburg=DECLINED, oslo=FINISHED)
    queue.empty_relay("lungs-0001")
    assert main(["report", "study.yaml", *words]) == 2 and queue.requested == [1]
    assert "waiting for berlin, oslo (offline)" in capsys.readouterr().err
    states = [row["state"] for row in rows_of("runs/lungs-0001-study/table.csv")]
    assert states == ["results awaited", "declined", "results awaited"]


def test_the_report_of_another_experiment_with_the_same_number_and_settings_is_not_inherited(queue):
    assert main(["report", "study.yaml"]) == 0
    queue.empty_relay("lungs-0001")
    again = msgspec.structs.replace(queue.progress[0].submission, submitted=1)
    queue.progress[0] = ExperimentProgress(again, "queued", "", dict.fromkeys(SEATS, SiteState()))
    assert main(["report", "study.yaml", "--experiment", "1"]) == 0
    assert {row["state"] for row in rows_of("runs/lungs-0001-study/table.csv")} == {"missing"}
    assert rows_of("runs/lungs-0001-study/earlier/1/table.csv")[0]["accuracy"]


@pytest.mark.parametrize("command", ["status", "report", "compare"])
def test_an_unknown_experiment_and_an_absent_relay_are_one_line(queue, capsys, command):
    for words in (["study.yaml", "--experiment", "4"], ["study.yaml", "--experiment", "0"]):
        assert main([command, *words]) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert "--experiment" in line
    queue.why = "the relay does not answer: refused"
    assert main([command, "study.yaml"]) == 2 and queue.why in capsys.readouterr().err


def test_statistics_have_no_report_of_a_training(queue, capsys):
    queue.add("finished", DECLINED, DECLINED, DECLINED, kind="stats")
    assert main(["report", "study.yaml", "--experiment", "4"]) == 2 and "stats" in capsys.readouterr().err


def test_the_dashboard_gets_a_folder_for_each_experiment_that_has_begun(queue, tmp_path):
    queue.add("stopped", *[SiteState("stopped")] * 3)
    queue.add("stopped", SiteState("stopped", has_begun=True), DECLINED, DECLINED)
    with closing(StudyFollower("study.yaml", tmp_path / "live")) as follower:
        follower.mirror_experiments()
        assert sorted(path.name for path in (tmp_path / "live").iterdir()) == ["lungs-0001", "lungs-0002", "lungs-0005"]
    assert "declined" in render_sections(read_run(tmp_path / "live/lungs-0002"), ["sites"])["sites"]


def test_the_dashboard_shows_the_queue_as_text(queue, tmp_path):
    queue.add("failed", SiteState("failed", "<b>its disk</b>"), DECLINED, DECLINED)
    with closing(StudyFollower("study.yaml", tmp_path)) as follower:
        follower.mirror_experiments()
        with TestClient(server.build(RunCache([tmp_path], lambda: follower.queue))) as client:
            html = client.get("/").text
    text = " ".join(Page(re.sub("(</t[dh]>)", r" \1", html)).text.split())
    assert "4 failed failed declined declined 3 queued accepted waiting for approval not seen" in text
    assert "berlin failed: <b>its disk</b>" in text and "offline: oslo" in text and "<b>its" not in html


def test_status_names_a_site_that_has_the_model_but_is_not_in_the_sums(queue, capsys):
    queue.add("finished", *[SiteState("finished", contributors=SEATS[:2])] * 3)
    main(["status", "study.yaml"])
    assert re.findall(r"experiment (\d), (\w+) is not in the sums", capsys.readouterr().out) == [("4", "oslo")]


def test_every_report_names_the_sites_that_the_sums_are_over(queue):
    queue.add("finished", *[SiteState("finished", contributors=SEATS[:2])] * 2, FINISHED)
    assert main(["report", "study.yaml"]) == 0
    files = ("0004-study/report.html", "0004-study/table.md", "0004-study/methods.md", "experiments/table.md")
    assert all("of berlin, hamburg, without oslo" in Path(f"runs/lungs-{name}").read_text() for name in files)
    assert "without oslo" not in Path("runs/lungs-0001-study/report.html").read_text()


def test_a_watch_into_a_pipe_names_each_change_with_its_site(queue, capsys, monkeypatch):
    def answer(state, hamburg):
        queue.progress[2] = queue.progress[2]._replace(
            state=state, sites=queue.progress[2].sites | {"hamburg": hamburg}
        )

    script = [
        *[lambda: None] * 3,
        lambda: answer("queued", SiteState("waiting", "for approval of a new partner")),
        lambda: setattr(queue, "why", "the relay does not answer: refused"),
        lambda: None,
        lambda: (setattr(queue, "why", ""), answer("blocked", DECLINED)),
    ]
    clock = SimpleNamespace(sleep=lambda seconds: script.pop(0)())
    monkeypatch.setattr("degan.cli.status.time", clock)
    monkeypatch.setattr(Pacer, "is_due", lambda self, state: False)
    assert main(["status", "study.yaml", "--watch"]) == 0
    first, last = capsys.readouterr().out.split("experiment  state")[1:]
    assert first.splitlines()[-3:] == [
        "experiment 3, hamburg waiting for approval of the code",
        "experiment 3, hamburg: waiting for approval of a new partner",
        "the relay does not answer: refused",
    ]
    assert "blocked" in last and not script
