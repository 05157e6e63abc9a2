"""An option without effect is refused in one line, and accepted where it applies."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from degan.features.arena import command as arena
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import invite
from degan.features.study.relay import server
from launch.cluster import slurm, slurm_queue
from launch.commands import main
from tests.degan.features.study.test_join import started, study  # noqa: F401
from tests.degan.features.study.test_study import make  # noqa: F401

GOLDEN = Path(__file__).parents[1] / "golden"


@pytest.fixture
def refused(tmp_path, monkeypatch, capsys):
    """Runs a command line, and returns the option that it refuses; None if it succeeds."""
    monkeypatch.chdir(tmp_path)

    def run(line):
        capsys.readouterr()
        code = main(shlex.split(line))
        errors = capsys.readouterr().err
        found = re.search(r"(--\S+(?: \S+)?) has no effect", errors)
        assert code == (2 if found else 0), errors
        return found and found[1]

    return run


def test_a_second_value_of_an_option_is_refused(refused, capsys):
    with pytest.raises(SystemExit, match="2"):
        refused("compose smoke --out a --out b")
    assert "--out: takes one value" in capsys.readouterr().err and not Path("b").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("compose smoke --out a --out a --set seed=1 --set peers=3", None),
        ("compose smoke --workers 2 --set peers=3", "--set peers"),
        ("compose smoke --workers 3 --set peers=3", None),
        ("kubernetes smoke --image i --workers 2 --set peers=3", "--set peers"),
        ("grid5000 smoke --cluster c --workers 2 --set peers=3", "--set peers"),
        ("slurm smoke --workers 2 --set peers=3", "--set peers"),
        ("hosts smoke --dry-run --hosts a,b --set peers=3", "--set peers"),
        ("hosts smoke --dry-run --hosts 'a python=x,b python=y' --python z", "--python"),
        ("hosts smoke --dry-run --hosts 'a python=x,b python=y' --python python3", None),
        ("hosts smoke --dry-run --hosts 'a python=x,b' --python z", None),
        ("sweep smoke --dry-run --grid seed=1,2 --set seed=3", "--set seed"),
        ("sweep smoke --dry-run --grid peers=2,3 --set seed=3 --on slurm", None),
        ("sweep smoke --dry-run --grid peers=2,3 --on hosts --hosts a,b", "--grid peers"),
        ("sweep smoke --dry-run --grid peers=2,3 --on slurm --with --workers=2", "--grid peers"),
    ],
)
def test_launchers(refused, line, option):
    assert refused(line) == option


@pytest.mark.slow
@pytest.mark.parametrize("job", [None, "7"])
@pytest.mark.parametrize(
    ("more", "option"),
    [
        ("", None),
        ("--sbatch=--time=1 --workers 3 --set seed=5", None),
        ("--sbatch=--time=2", "--sbatch"),
        ("--code mine.py", "--code"),
        ("--workers 2", "--workers"),
        ("--set seed=6", "--set"),
    ],
)
def test_a_slurm_job_that_has_not_begun(refused, monkeypatch, job, more, option):
    Path("mine.py").write_text("def at_sync(point): pass")
    monkeypatch.setattr(shutil, "which", lambda name: name)
    monkeypatch.setattr(slurm_queue, "queued_job", lambda folder: job)
    for name in ("_submit", "_wait"):
        monkeypatch.setattr(slurm, name, lambda *given: 0)
    assert refused("slurm smoke --sbatch=--time=1 --workers 3 --set seed=5") is None
    assert refused(f"slurm smoke --resume --wait {more}") == option


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("evaluate classifier --seed 0", "--seed"),
        ("evaluate classifier --device cpu --samples 64", None),
        ("evaluate classifier --device cpu --set device=auto", "--set device"),
        ("evaluate classifier --samples 64 --set run.evaluate_samples=70", "--set run.evaluate_samples"),
        ("generate gan --out a.npz --8-bit", None),
        ("collect gan --out all --real-images", "--real-images"),
        ("collect gan --out all", None),
        ("privacy gan --coalition 1", "--coalition"),
        ("privacy gan", None),
    ],
)
def test_commands_that_use_a_run(refused, line, option):
    shutil.copytree(GOLDEN / "released/format_2/classifier", "classifier", ignore=shutil.ignore_patterns("*.png"))
    shutil.copytree(GOLDEN / "folders/gossip", "gan")
    assert refused(line) == option


@pytest.mark.slow
@pytest.mark.usefixtures("started")
@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("invite study.yaml --site hamburg --withdraw --out x", "--out"),
        ("invite study.yaml --site hamburg --withdraw --days 90", "--days"),
        ("invite study.yaml --site hamburg --withdraw", None),
        ("invite study.yaml --site berlin --out x --days 9", None),
        ("submit study.yaml --resume 1 --days 30", "--days"),
        ("submit study.yaml --resume 1", None),
        ("submit study.yaml --days 3 --set seed=1 --grid seed=2,3", "--set seed"),
        ("relay study.study/relay --out x", "--out"),
        ("relay study.yaml --out study.study", None),
        ("join hamburg", None),
        ("serve hamburg --systemd --root . --set data.root=leader", "--root"),
        ("serve hamburg --systemd --root .", None),
    ],
)
def test_studies(refused, study, monkeypatch, line, option):  # noqa: F811
    for module, name in ((organiser, "submit"), (organiser, "_resume"), (server, "_serve"), (invite, "_withdraw")):
        monkeypatch.setattr(module, name, lambda *given: 0)
    study.invite("hamburg")
    assert refused(line) == option


@pytest.mark.parametrize(
    ("line", "option"),
    [
        ("local --workers 3 --set peers=4", "--workers"),
        ("local --graph ring", "--graph"),
        ("local gossip --graph ring", None),
        ("local --workers 1 --deaths 0.5", "--deaths"),
        ("local --workers 2 --trace trace.csv --speed 5 --delay 5", "--speed"),
        ("local --workers 3 --trace trace.csv --speed 5 --deaths 0.5", None),
    ],
)
def test_the_arena(refused, monkeypatch, capsys, line, option):
    def stop_before_training(*given):
        raise BrokenPipeError

    Path("trace.csv").write_text("worker,time,speed\n0,0,10\n1,0,20\n")
    monkeypatch.setattr(arena, "run_folder", stop_before_training)
    assert main(["arena", *line.split()]) == (2 if option else 141)
    assert re.findall(r"(--\S+) has no effect", capsys.readouterr().err) == ([option] if option else [])
