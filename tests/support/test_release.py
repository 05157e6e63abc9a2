"""The runner of `make release`, with short stages, and the constraints that CI installs from."""

import configparser
import json
import re
import subprocess
from unittest import mock

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests import audit, release
from tests.support.share import of_tests, share

STAGES = {name: f"sh -c 'echo {name} >> build/ran; test ! -e build/break-{name}'" for name in "abc"}


@pytest.fixture
def run(tmp_path, capsys):
    """Runs the stages; returns the exit code, the stages that ran, and the table's results."""
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    (tmp_path / ".gitignore").write_text("build/")
    (tmp_path / "build").mkdir()

    def run(*names):
        (tmp_path / "build/ran").write_text("")
        code = release.main(list(names), tmp_path, lambda seed: STAGES)
        results = [line[12:24].strip() for line in capsys.readouterr().out.splitlines()[-3:]]
        return code, "".join((tmp_path / "build/ran").read_text().split()), results

    return run


@pytest.mark.slow
def test_a_stage_runs_again_after_its_failure_or_a_change_of_the_files(run, tmp_path):
    (tmp_path / "build/break-b").touch()
    assert run("c") == (0, "c", ["not run", "not run", "passed"])
    assert run() == (1, "ab", ["passed", "FAILED", "passed"])
    (tmp_path / "build/break-b").unlink()
    assert run() == (0, "b", ["passed"] * 3)
    for text in ("new", "changed"):
        (tmp_path / "code.py").write_text(text)
        assert run() == (0, "abc", ["passed"] * 3)


@pytest.mark.slow
def test_an_interrupted_release_continues_at_its_stage(run, monkeypatch):
    wait = subprocess.Popen.wait

    def interrupt_b(process, timeout=None):
        if timeout is None and "echo b" in process.args[-1]:
            wait(process)
            raise KeyboardInterrupt
        return wait(process, timeout)

    with monkeypatch.context() as patch:
        patch.setattr(subprocess.Popen, "wait", interrupt_b)
        assert run() == (1, "ab", ["passed", "interrupted", "not run"])
    assert run() == (0, "bc", ["passed"] * 3)


@pytest.mark.slow
def test_a_stage_that_ends_during_another_keeps_its_result(run, tmp_path, monkeypatch):
    run_stage = release.run_stage

    def run_c_during_a(command, root, log):
        if command == STAGES["a"]:
            release.main(["c"], tmp_path, lambda seed: STAGES)
        return run_stage(command, root, log)

    monkeypatch.setattr(release, "run_stage", run_c_during_a)
    assert run() == (0, "cab", ["passed"] * 3)


def test_each_stage_is_a_target_of_the_makefile():
    targets = re.findall(r"(?m)^([\w-]+):", (release.ROOT / "Makefile").read_text())
    called = re.findall(r"make ([\w-]+)", " ".join(release.stages_of(0).values()))
    assert called and set(called) <= set(targets)


def test_a_stage_that_cannot_run_is_shown_so_and_tried_again(run, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setitem(STAGES, "b", f"sh -c 'exit {release.EXIT_NOT_RUN}'")
        assert run() == (0, "ac", ["passed", "not run", "passed"])
    assert run() == (0, "b", ["passed"] * 3)


def test_another_seed_repeats_the_stages_that_depend_on_it(run, tmp_path):
    def commands(seed):
        return {"a": STAGES["a"], "b": f"echo {seed} >> build/ran"}

    for argv in (["--seed=1"], ["--seed=1"], [], ["--seed=2"]):
        assert release.main(argv, tmp_path, commands) == 0
    assert (tmp_path / "build/ran").read_text().split() == ["a", "1", "2"]


def test_successive_shares_have_each_case_once():
    cases = list(range(23))
    assert sorted(case for day in range(20_003, 20_008) for case in cases[share(f"{day}/5")]) == cases


@pytest.mark.parametrize("marker", ["learning", "full"])
def test_every_share_has_all_learning_and_costly_tests(marker):
    items = [mock.Mock(get_closest_marker={marker: number % 4 == 0}.get) for number in range(12)]
    shares = [of_tests(items, share(f"{day}/5")) for day in range(5)]
    assert [sum(item in one for one in shares) for item in items] == [5, 1, 1, 1] * 3


CLEAN, UNKNOWN = {"name": "a", "version": "1", "vulns": []}, {"name": "b", "skip_reason": "b was not found"}
VULNERABLE = CLEAN | {"vulns": [{"id": "PYSEC-1", "fix_versions": ["2"]}]}


@pytest.mark.parametrize(
    ("libraries", "code"), [([CLEAN], 0), ([CLEAN, VULNERABLE], 1), ([CLEAN, UNKNOWN], 1), ([UNKNOWN], 77), (None, 77)]
)
def test_an_audit_passes_only_if_it_has_looked_up_every_library(libraries, code):
    assert audit.judge(json.dumps({"dependencies": libraries}) if libraries else "") == code


def test_the_constraints_have_an_allowed_version_of_each_requirement_but_pytorch():
    lines = re.findall(r"(?m)^([\w.-]+)==(.+)$", (release.ROOT / ".ci/constraints.txt").read_text())
    pins = {canonicalize_name(name): version for name, version in lines}
    setup = configparser.ConfigParser()
    setup.read(release.ROOT / "setup.cfg")
    extras = "".join(setup["options.extras_require"][name] for name in ("demo", "test", "docs"))
    for one in map(Requirement, (setup["options"]["install_requires"] + extras).strip().splitlines()):
        if one.name not in ("torch", "torchvision"):
            assert pins[canonicalize_name(one.name)] in one.specifier, one
