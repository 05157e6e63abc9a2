"""`degan fork`, on the run folders of earlier releases."""

import shlex
import shutil

import pytest
import torch
from safetensors.torch import load_file

from degan.storage.artifacts.checkpoints import read
from degan.storage.runs.lines import read_lines
from launch.__main__ import main
from tests.golden import cases, runs
from tests.golden.__main__ import FOLDERS
from tests.support.workers import Worker, experiment


def fork(run, out, *words):
    return main(["fork", str(run), "--out", str(out), *words])


def files(run):
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}


def weights(run, step):
    return load_file(run / f"w0/checkpoints/{step:06d}/model.safetensors")


def train(run):
    settings = cases.folder_settings(run)
    runs.live(settings, run, resumes=True)
    return weights(run, settings.run.steps)


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("name", sorted(cases.FOLDERS.keys() - {"gossip"}))
def test_a_fork_without_changes_trains_as_a_resume_from_that_step(tmp_path, name):
    run, new = shutil.copytree(FOLDERS / name, tmp_path / "run"), tmp_path / "new"
    before = files(run)
    assert fork(run, new, "--step", "4") == 0
    assert {line["step"] for line in read_lines(new / "w0/stats.jsonl")} == {2, 4}
    found = train(new)
    assert files(run) == before
    assert not list(new.glob("w*/undrawn.json")), "no worker was absent"

    for last in run.glob("w*/checkpoints/000008"):
        shutil.rmtree(last)
    torch.testing.assert_close(found, train(run), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["local", "partial_exchange"])
def test_half_the_rate_takes_half_the_step_with_the_saved_moments(tmp_path, name):
    found = []
    for scale in (1, 0.5, 1e-9):
        new = tmp_path / str(scale)
        assert fork(FOLDERS / name, new, "--set", "run.steps=9", "--set", f"optimiser.lr_scale={scale}") == 0
        found.append(torch.cat([one.flatten() for key, one in train(new).items() if key.startswith("discriminator")]))
    whole, half, none = found
    assert (whole - none).abs().max() > 1e-5
    torch.testing.assert_close(half - none, (whole - none) / 2, rtol=0, atol=2e-7)


@pytest.mark.parametrize(
    ("name", "words", "said"),
    [
        ("local", ["--step", "5"], "among 4, 8"),
        ("local", ["--set", "model.hidden=7"], "model.hidden: a fork changes only"),
        ("local", ["--set", "run.steps=6"], "run.steps"),
        ("local", ["--set", "peers=3"], "keeps the workers"),
        ("gossip", [], "privacy budget"),
        ("missing", [], "not a run folder"),
    ],
)
def test_a_refused_fork_says_why_and_writes_nothing(tmp_path, capsys, name, words, said):
    assert fork(FOLDERS / name, tmp_path / "new", *words) == 2
    assert said in capsys.readouterr().err and not any(tmp_path.iterdir())


def test_a_fork_overwrites_nothing_and_copies_no_damage(tmp_path):
    run = shutil.copytree(FOLDERS / "local", tmp_path / "run")
    (run / "w1/checkpoints/000008/model.safetensors").write_bytes(b"torn")
    before = files(tmp_path)
    assert fork(FOLDERS / "local", run) == fork(run, tmp_path / "new") == 2 and files(tmp_path) == before


def test_a_resume_at_another_rate_names_the_fork(tmp_path, capsys):
    run = shutil.copytree(FOLDERS / "local", tmp_path / "run")
    assert main(["local", str(run), "--resume", "--dry-run", "--set", "optimiser.lr_scale=0.1"]) == 2
    assert f"fork {run} --out NEW" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("mode", "words"), [("partial_exchange", []), ("gossip", ["--step", "7"])])
def test_hosts_that_fork_their_own_folders_meet(tmp_path, redis_url, capsys, request, mode, words):
    def run_all(name, commands, scripts=(None, None)):
        workers = [Worker(commands[n], tmp_path / f"{name}{n}.log", scripts[n]) for n in (0, 1)]
        request.addfinalizer(lambda: [one.kill() for one in workers])
        assert [one.end() for one in workers] == [0, 0], workers[0].text
        return [one.text for one in workers]

    file = experiment(tmp_path, tmp_path.name, [redis_url] * 2, mode)
    run_all("old", [[n, "--config", file, "--out", tmp_path / f"old{n}"] for n in (0, 1)], [{5: "term"}, {7: "term"}])
    # The second fork has the first one's name, whose result is still in Redis.
    for name in ("first", "second"):
        commands = []
        for n in (0, 1):
            assert fork(tmp_path / f"old{n}", tmp_path / f"{name}{n}", "--set", "optimiser.lr_scale=0.5", *words) == 0
            advised = shlex.split(capsys.readouterr().out.partition("to train it:")[2].splitlines()[0])
            commands.append(advised[advised.index("worker") + 1 :])
        joiner, holder = run_all(name, commands)
        assert "joins at step" in joiner and "begins at step 7" in holder

    if mode == "partial_exchange":
        last = [max(one.iterdir()) for one in sorted(tmp_path.glob("*/w?/checkpoints"))]
        identities = [read(one).values["history"]["identity"] for one in last]
        assert identities[::2] == identities[1::2] and len(set(identities) - {""}) == 3


def test_the_name_of_a_fork_follows_from_its_command(tmp_path):
    names = []
    for number, words in enumerate([[], [], ["--step", "4"], ["--set", "optimiser.lr_scale=0.5"]]):
        assert fork(FOLDERS / "local", tmp_path / str(number), *words) == 0
        names.append(cases.folder_settings(tmp_path / str(number)).name)
    assert names[0] == names[1] and len({*names, cases.folder_settings(FOLDERS / "local").name}) == 4
