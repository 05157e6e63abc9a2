"""What a site checks before it takes part: the study's code, its initial weights, and the way to the relay."""

import hashlib
import os
import re
from pathlib import Path

import pytest

import degan.settings
from degan.features.study import invitation
from degan.features.study.organiser import study_folder
from degan.features.study.site import join
from degan.utils.service_terms import APPROVED, OWN_KEYS
from launch.__main__ import main
from tests.degan.features.secure_sum import test_sum_guard
from tests.degan.features.study.test_relay import NOW, edit
from tests.degan.features.study.test_study import make  # noqa: F401

pytestmark = pytest.mark.slow

CODE = "import helper\nopen('has-run', 'w')  # \x1b[2K\ndef at_sync(point): pass\n"


@pytest.fixture
def study(make):  # noqa: F811
    """A study whose relay is not running."""
    made = make()
    study_folder.create_folder(degan.settings.load(made.file), made.folder / "study.study", NOW)
    Path("leader").mkdir()
    Path("leader/train.py").write_text(CODE)
    Path("leader/helper.py").write_text("SIZE = 1\n")
    return made


@pytest.fixture
def started(monkeypatch):
    """The command lines of the workers, which are not started."""
    commands = []
    monkeypatch.setattr(join, "_run_worker", lambda command, *rest, **more: commands.append(command) or 0)
    return commands


def settings_of(command):
    return [value for flag, value in zip(command, command[1:], strict=False) if flag == "--set"]


@pytest.mark.parametrize("words", [[], ["--check"]])
def test_a_site_sees_the_code_and_names_it_before_it_runs(study, started, capsys, words):
    study.invite("hamburg", "--code", "leader/train.py")
    assert hashlib.sha256(CODE.encode()).hexdigest() in Path("hamburg").read_text()
    capsys.readouterr()
    assert main(["join", "hamburg", *words]) == 2
    out, error = capsys.readouterr()
    assert "def at_sync(point)" in out and "SIZE = 1" in out and "\x1b" not in out and r"\x1b[2K" in out
    assert not started and not Path("has-run").exists() and not Path("runs").exists()

    copy = re.search(r"--code (\S+)", error)[1]
    assert main(["join", "hamburg", "--code", copy]) == 0
    assert started[0][started[0].index("--code") + 1] == copy and Path(copy).read_text() == CODE


@pytest.mark.parametrize("file", ["train.py", "helper.py"])
def test_other_code_is_refused_and_later_invitations_keep_the_first(study, started, file):
    study.invite("hamburg", "--code", "leader/train.py")
    with open(f"leader/{file}", "a") as changed:
        changed.write("MORE = 2\n")
    study.invite("berlin")
    assert invitation.read(Path("berlin")).code == invitation.read(Path("hamburg")).code
    assert main(["join", "berlin", "--code", "leader/train.py"]) == 2 and not started


def test_a_copy_with_other_line_ends_runs_as_the_original(study, started):
    study.invite("hamburg", "--code", "leader/train.py")
    Path("leader/train.py").write_bytes(CODE.replace("\n", "\r\n").encode())
    assert main(["join", "hamburg", "--code", "leader/train.py"]) == 0
    assert Path(started[0][started[0].index("--code") + 1]).read_bytes() == CODE.encode()


def test_a_site_needs_the_initial_weights_of_the_invitation(study, started):
    Path("leader/first.safetensors").write_bytes(b"weights")
    Path("same").write_bytes(b"weights")
    Path("other").write_bytes(b"others")
    study.invite("berlin")
    edit(study, "device: cpu", "device: cpu\ninit_from: leader/first.safetensors")
    assert "first.safetensors" not in invitation.read(study.invite("hamburg")).settings

    for words in (["hamburg"], ["hamburg", "--init-from", "other"], ["hamburg", "--set", "init_from=other"]):
        assert main(["join", *words]) == 2
    assert main(["join", "berlin", "--init-from", "same"]) == 2 and not started
    assert main(["join", "hamburg", "--init-from", "same"]) == 0
    assert degan.settings.load("smoke", settings_of(started[0])[-1:]).init_from == str(Path("same").absolute())


def test_a_site_that_agrees_takes_the_initial_weights_from_the_relay(make, started, capsys):  # noqa: F811
    study = make()
    study.relay()
    Path("first.safetensors").write_bytes(weights := os.urandom(700_000))
    edit(study, "device: cpu", "device: cpu\ninit_from: first.safetensors")
    study.invite("hamburg")
    assert main(["join", "hamburg"]) == 2 and "--init-from relay" in capsys.readouterr().err and not started
    assert main(["join", "hamburg", "--init-from", "relay"]) == 0
    assert Path(degan.settings.load("smoke", settings_of(started[0])[-1:]).init_from).read_bytes() == weights


def test_the_leader_is_told_of_initial_weights_that_have_changed_or_are_incomplete(study, capsys):
    edit(study, "device: cpu", "device: cpu\ninit_from: first")
    for step, site in enumerate(("hamburg", "berlin")):
        Path(f"first/w0/checkpoints/00000{step}").mkdir(parents=True)
        Path(f"first/w0/checkpoints/00000{step}/model.safetensors").write_text(site)
        study.invite(site)
        assert ("weights have changed" in capsys.readouterr().out) == bool(step)

    Path("first/w0/frozen-0123.safetensors").touch()
    assert main(["invite", "study.yaml", "--site", "paris"]) == 2
    assert "export first " in capsys.readouterr().err and not Path("paris.invite").exists()


def test_common_mistakes_are_named_with_their_fix(study, started, capsys):
    def said(code, *words):
        assert main(list(words)) == code
        return "".join(capsys.readouterr())

    edit(study, "name: digits", "name: folder, root: data")
    assert "{kind: own}" in said(0, "invite", "study.yaml", "--site", "berlin")
    edit(study, "root: data", "root: data, split: {kind: own}")
    assert "{kind: own}" not in said(0, "invite", "study.yaml", "--site", "hamburg")

    assert "--root DIR" in said(2, "join", "hamburg.invite") and not started
    assert "not an invitation" in said(2, "join", "study.yaml")
    assert "study.study/relay" in said(2, "relay", "study.study")
    assert "degan relay" in said(2, "stop", "study.yaml")


def test_the_flags_of_a_site_stay_texts(study, started):
    edit(study, "name: digits", "name: folder, classes: [ill, 'no'], split: {kind: own}")
    flags = ["--label", "1=ill", "--label", "a=b, c = no", "--label-column", "null", "--batch-size", "4"]
    assert main(["join", str(study.invite("hamburg")), "--root", "x: #1", *flags]) == 0
    data = degan.settings.load(study.file, settings_of(started[0])).data
    assert (dict(data.label_map), data.label_column, data.batch_size) == ({"1": "ill", "a=b, c": "no"}, "null", 4)
    assert data.root == str(Path("x: #1").absolute())
    assert main(["join", "hamburg", "--label", "ill"]) == 2


def test_a_root_may_begin_with_a_tilde(study, started):
    edit(study, "name: digits", "name: folder, split: {kind: own}")
    assert main(["join", str(study.invite("hamburg")), "--root=~/images"]) == 0
    assert degan.settings.load(study.file, settings_of(started[0])).data.root == str(Path.home() / "images")


def test_only_the_studys_file_turns_the_sharing_of_verdicts_on(study, started, capsys):
    def is_listed(*words):
        capsys.readouterr()
        assert main(["join", *words]) == 0
        return "its verdict" in capsys.readouterr().out

    study.invite("berlin")
    edit(study, "log_every: 1", "log_every: 1, share_verdict: true")
    study.invite("hamburg")
    assert is_listed("hamburg") and "run.baseline=true" in started[0]
    assert not is_listed("hamburg", "--set", "run.share_verdict=false") and not is_listed("berlin")
    assert main(["join", "berlin", "--set", "run.share_verdict=true"]) == 2


def test_a_check_names_all_that_is_wrong(study, started, capsys):
    assert main(["join", str(study.invite("hamburg")), "--check", "--set", "seed=9"]) == 2
    error = capsys.readouterr().err
    assert "seed" in error and "connection refused" in error and started[0][-1] == "--dry-run"


@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize(
    ("of_study", "own", "used"),
    [
        ("wait", "bus.on_isolation=go_on", "wait"),
        ("wait", "bus.on_isolation=stop", "wait"),
        ("wait", "bus={lease_s: 4, begin_with: 2}", "wait"),
        ("stop", "bus.on_isolation=go_on", "stop"),
        ("stop", "bus.on_isolation=wait", "wait"),
        ("go_on", "bus.on_isolation=stop", "stop"),
    ],
)
def test_a_site_trains_alone_no_longer_than_the_study_allows(study, started, capsys, of_study, own, used):
    edit(study, "on_isolation: wait", f"on_isolation: {of_study}")
    assert main(["join", str(study.invite("hamburg")), "--set", own]) == 0
    assert degan.settings.load(study.file, settings_of(started[0])).bus.on_isolation == used
    assert ("bus.on_isolation" in capsys.readouterr().err) == (used == of_study)


@pytest.mark.parametrize("own", ["bus.begin_with=1", "security.inputs=other", "security.study=other"])
def test_a_site_may_neither_begin_alone_nor_pass_for_another_experiment(study, started, own):
    assert main(["join", str(study.invite("hamburg")), "--set", own]) == 2 and not started


def test_an_epsilon_that_may_omit_sites_needs_a_service(study, started, capsys):
    study.file.write_text(
        study.file.read_text().partition("data:")[0]
        + "data: {name: folder, classes: [x, y], channels: 1, split: {kind: own}}\n"
        + "classifier: {name: private}\nprivacy: {epsilon: 3}\nbus: {begin_with: 2}\n"
    )
    assert main(["join", str(study.invite("hamburg")), "--root", "."]) == 2 and not started
    assert "bus.begin_with" in capsys.readouterr().err


def test_where_the_study_lets_a_site_train_alone_the_site_decides_how(study, started):
    edit(study, "begin_with: 2", "begin_with: 1")
    assert main(["join", str(study.invite("hamburg")), "--set", "bus.on_isolation=go_on"]) == 0
    assert degan.settings.load(study.file, settings_of(started[0])).bus.on_isolation == "go_on"


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("step", "code"), [(100, 2), (20, 0)])
def test_a_result_of_other_code_is_not_offered_as_that_of_the_new_code(study, started, monkeypatch, capsys, step, code):
    monkeypatch.setattr(join.pages, "report", lambda *given: None)
    first = invitation.read(study.invite("berlin", "--code", "leader/train.py"))
    assert first.inputs == study_folder.organiser_settings("study.yaml").security.inputs
    Path(f"run/w0/checkpoints/{step:06d}").mkdir(parents=True)
    stored = [f"security.study={first.identity}", f"security.inputs='{first.inputs}'"]
    Path("run/experiment.yaml").write_text(degan.settings.dump(degan.settings.load(study.file, stored)))

    Path("leader/helper.py").write_text("SIZE = 2\n")
    second = invitation.read(study.invite("hamburg", "--code", "leader/train.py"))
    assert first.inputs != second.inputs == study_folder.organiser_settings("study.yaml").security.inputs
    capsys.readouterr()
    assert main(["join", "hamburg", "--code", "leader/train.py", "--out", "run"]) == code
    assert "--out" in capsys.readouterr().err


@pytest.mark.parametrize("words", [[], ["--json"]])
def test_the_status_fails_where_the_relay_does_not_answer(study, words):
    assert main(["status", "study.yaml", *words]) == 2


@pytest.mark.parametrize(("words", "is_own"), [([], False), (["--set", "data.group_by=null"], True)])
def test_only_the_site_itself_decides_the_unit_of_epsilon(study, monkeypatch, words, is_own):
    passed = []
    monkeypatch.setattr(join, "_run_worker", lambda *given, **more: passed.append(given[3]) or 0)
    study.invite("hamburg")
    assert main(["join", "hamburg", *words]) == 0
    assert ("data.group_by" in passed[0][OWN_KEYS].splitlines()) == is_own


def test_a_held_sum_leaves_only_with_the_approval_that_its_refusal_names(study, monkeypatch, capsys):
    def up_to_the_first_sum(command, until, secrets, variables, tend):
        with monkeypatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            test_sum_guard.run(
                degan.settings.load(command[command.index("--config") + 1], settings_of(command)).at_site(0)
            )
        return 0

    def asked(*approvals):
        """The approvals that the refusal names; none if the sum has left."""
        capsys.readouterr()
        code = main(["join", "hamburg", "--root", "images", *(f"--approve={one}" for one in approvals)])
        named = re.findall(r"--approve (\S+)", capsys.readouterr().err)
        assert code == (2 if named else 0)
        return named

    monkeypatch.setattr(join, "_run_worker", up_to_the_first_sum)
    data = "data: {name: folder, root: images, classes: [ill, well], channels: 1, split: {kind: own}}"
    text = re.sub("data: .*\nmodel: .*", data + "\nclassifier: {name: logistic, image_size: 8}", study.file.read_text())
    study.file.write_text(text.replace("begin_with: 2, ", "") + "privacy: {secure_sum: all}\n")
    study.invite("hamburg")
    images = test_sum_guard.Site(Path("images"))
    assert asked() == []

    images.add("ill")
    (first,) = asked()
    images.add("well")
    (second,) = asked(first)
    # An approval in the operator's environment is not one of this command.
    monkeypatch.setenv(APPROVED, second)
    assert asked() == [second] != [first]
    assert asked(second, first) == []
    assert asked() == []
