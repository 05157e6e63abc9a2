"""`degan.save_joint`, and the files of a whole `degan local`."""

import contextlib
import copy
import io
import itertools
import pickle
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import degan
import degan.settings
from degan.errors import UsageError
from degan.features.script import environment, rounds
from degan.features.script.files import summary
from degan.features.script.files.layout import Note, add_note, stamp_of
from degan.settings import code_option
from launch.commands import main
from tests.degan.features.script.scripts import Sites, assert_equal
from tests.support.tiers import release_except

SAVES = """\
import pickle
degan.save_joint(torch.save, {"model": model.state_dict(), "epoch": epoch}, f"{HERE}/joint{epoch}-{W}.pt")
with open(f"{HERE}/whole-{W}.pkl", "wb") as file:
    degan.save_joint(pickle.dump, model, file)
"""
SCRIPT = """\
import os, sys, torch, degan
worker, model = int(os.environ["DEGAN_WORKER"]), torch.nn.Linear(1, 1)
model.bias.data.zero_()
for epoch in degan.rounds(model, samples=1, rounds=2):
    model.bias.data += 1 + 2 * worker
    torch.save(model.state_dict(), "net.pth")
    degan.save_joint(torch.save, model.state_dict(), "joint.pth")
    degan.save_joint(lambda: torch.save(model.state_dict(), f"last{worker}.pth"))
    print(worker, file=open("log.txt", "a"), flush=True)
torch.save(torch.load("net.pth")["bias"], f"result{worker}.pt")
assert sys.argv[1:] == [str(degan.out() / "name"), "${out}"]
open(sys.argv[1], "w").write(str(worker))
sys.exit(worker)
"""


@pytest.fixture(autouse=True)
def no_loop():
    yield
    rounds.forget()


@pytest.mark.slow
def test_each_round_is_saved_and_the_training_is_unchanged(tmp_path, redis_url):
    plain, run = Sites(tmp_path / "plain", redis_url, 2), Sites(tmp_path / "saves", redis_url, 2, inside=SAVES)
    try:
        assert plain.train() == run.train() == [0, 0]
    finally:
        plain.close()
        run.close()

    assert_equal(run.saved("final"), plain.saved("final"))
    for worker in (0, 1):
        for epoch, name in enumerate(("top1", "top2", "top3", "final")):
            saved = torch.load(run.folder / f"joint{epoch}-{worker}.pt")
            assert saved["epoch"] == epoch
            assert_equal(saved["model"], run.saved(name))
        assert_equal(pickle.loads((run.folder / f"whole-{worker}.pkl").read_bytes()).state_dict(), run.saved("final"))
        (line,) = (line for line in run.started[worker].text.splitlines() if "the script has saved" in line)
        assert "round 4" in line and f"joint3-{worker}.pt" in line and "joint2" not in line


@pytest.mark.release
def test_a_local_run_that_fails_leaves_the_files_in_place_and_names_the_joint_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(SCRIPT)
    assert main(["local", "--script", "train.py", "--out", "run", "--", "{out}/name", "${out}"]) == 2

    assert [torch.load(f"result{worker}.pt").item() for worker in (0, 1)] == [4, 4]
    (own,) = Path("run").glob("w*/files/net.pth")
    assert sorted(torch.load(name)["bias"].item() for name in ("net.pth", own)) == [4, 4]
    assert torch.load("joint.pth")["bias"].item() == 4
    assert [Path(f"run/w{worker}/out/name").read_text() for worker in (0, 1)] == ["0", "1"]
    assert sorted(Path("log.txt").read_text().split()) == ["0", "0", "1", "1"]
    assert not [path for path in tmp_path.rglob("*") if path.is_symlink()]

    log, final = Path("run/log.txt").read_text(), "run/w0/checkpoints/000002/model.safetensors"
    assert load_file(final)["classifier.bias"].item() == 4
    assert f"the joint model after round 2 is in {final}" in log and "the script has saved" in log
    assert f"the later ones' versions are in {own.parent}" in log
    assert not [line for line in log.splitlines() if "warning" in line and "joint.pth" in line]
    assert [torch.load(copy)["bias"].item() for copy in Path("run").glob("w*/files/joint.pth")] == [4]


PLAIN_SAVES = """\
import copy, io, pickle, shutil
folder = f"{HERE}/{epoch}-{W}"
os.mkdir(f"{folder}.tmp")
os.chdir(f"{folder}.tmp")
torch.save({"model": model.state_dict(), "zeros": torch.zeros(6)}, "temporary")
os.replace("temporary", "renamed")
shutil.copyfile("renamed", "copied")
assert torch.equal(torch.load("copied")["model"]["0.weight"], model[0].weight)
save_file({key: one.clone() for key, one in model.state_dict().items()}, "cloned")
torch.save({"model": copy.deepcopy(model).half().state_dict()}, "half")
torch.save({"model": model.state_dict()}, buffer := io.BytesIO())
with open("buffered", "wb") as file:
    file.write(buffer.getvalue())
with open("whole", "wb") as file:
    torch.save(copy.deepcopy(model), file)
with open("pickled", "wb") as file:
    pickle.dump({"G": copy.deepcopy(model)}, file)
os.chdir(HERE)
os.rename(f"{folder}.tmp", folder)
"""


@pytest.mark.costly
def test_a_plain_save_in_a_pass_ends_as_the_joint_model(tmp_path, redis_url):
    lines = {"inside": PLAIN_SAVES, "arguments": "rounds=2, keep=[optimiser]"}
    with contextlib.closing(Sites(tmp_path, redis_url, 2, **lines)) as run:
        assert run.train() == [0, 0], run.started[0].text

    for (epoch, name), worker in itertools.product(enumerate(("top1", "final")), (0, 1)):
        folder, joint = tmp_path / f"{epoch}-{worker}", run.saved(name)
        assert not torch.equal(run.saved(f"end{epoch}", worker)["0.weight"], joint["0.weight"])
        for file in ("renamed", "copied", "buffered"):
            assert_equal(dict(torch.load(folder / file)["model"]), joint)
        assert not torch.load(folder / "renamed")["zeros"].any()
        assert_equal(load_file(folder / "cloned"), joint)
        assert_equal(dict(torch.load(folder / "whole", weights_only=False).state_dict()), joint)
        assert_equal(dict(pickle.loads((folder / "pickled").read_bytes())["G"].state_dict()), joint)
        assert torch.equal(torch.load(folder / "half")["model"]["0.weight"], joint["0.weight"].half())


BEST = "import copy; best = copy.deepcopy(model.state_dict())"
TWICE = "with open(HERE + f'/two{W}', 'wb') as file: torch.save(model, file); torch.save(epoch, file)"


@pytest.mark.slow
@pytest.mark.parametrize(
    "lines",
    release_except(
        [
            BEST,
            TWICE,
            "import gzip; torch.save(model, gzip.open(HERE + f'/packed{W}', 'wb'))",
            "degan.save_joint(torch.save, model, HERE + f'/early{W}'); open(HERE + f'/early{W}')",
        ],
        BEST,
    ),
)
def test_a_save_that_cannot_become_the_joint_model_is_refused(tmp_path, redis_url, lines):
    after = "torch.save(best, f'{HERE}/best{W}')"
    with contextlib.closing(Sites(tmp_path, redis_url, 2, inside=lines, after=after)) as run:
        assert run.train() == [2, 2]
    assert all("save_joint" in one.text.splitlines()[-1] for one in run.started)


@pytest.fixture
def loop(monkeypatch):
    """An open pass, as on a rank of a worker with peers."""
    made = degan.rounds(torch.nn.Linear(1, 1), samples=1, rounds=2)
    made.begin()
    monkeypatch.setenv(environment.WORKER_PID, "1")
    monkeypatch.setenv(environment.WORKERS, "2")
    return made


@pytest.mark.parametrize("variable", [environment.WORKER_PID, environment.WORKERS])
def test_without_peers_it_is_a_plain_save(loop, monkeypatch, variable):
    monkeypatch.setenv(variable, "1") if variable == environment.WORKERS else monkeypatch.delenv(variable)
    saved = []
    degan.save_joint(saved.append, 1)
    assert saved == [1]


@pytest.mark.parametrize("how", ["end", "leave"])
def test_the_saves_wait_for_the_end_of_the_round_and_none_is_dropped(loop, how):
    saved = []
    for number in range(2):
        degan.save_joint(saved.append, number)
    assert saved == []
    getattr(loop, how)()
    assert saved == [0, 1]


def test_a_closed_file_gets_what_the_plain_script_would_have_written(loop, tmp_path):
    for texts in ("ab", "cd"):
        with open(tmp_path / "file", "w") as file:
            for text in texts:
                degan.save_joint(print, text, file=file)
    loop.end()
    assert (tmp_path / "file").read_text() == "c\nd\n"


def test_what_cannot_become_the_joint_model_is_refused(loop):
    (model,) = loop.networks.values()
    for arguments in (
        (model, "a"),
        (torch.save, {"net": copy.deepcopy(model)}, "a"),
        (torch.save, model, io.BytesIO()),
    ):
        with pytest.raises(UsageError, match="save_joint"):
            degan.save_joint(*arguments)


@pytest.mark.parametrize(
    ("mode", "step", "name"),
    [
        ("federated", 2, "the joint model"),
        ("gossip", 3, "w1's estimate"),
        ("partial_exchange", 2, "w1's copy"),
        ("partial_exchange", 3, "the joint model"),
    ],
)
def test_the_last_lines_say_what_the_newest_model_is(tmp_path, mode, step, name):
    (tmp_path / "train.py").touch()
    code = code_option.as_script(f"{tmp_path}/train.py")
    settings = degan.settings.load(None, [f"mode.name={mode}", "run.steps=3"], code=code)
    for folder in ("w0/checkpoints/000001", f"w1/checkpoints/{step:06d}"):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / "model.safetensors").touch()

    saved = tmp_path / "saved"
    saved.write_text("joint")
    add_note(tmp_path / "w1", Note("joint", str(saved), round=step, path=str(saved), stamp=stamp_of(str(saved))))
    first, second = summary.of_models(tmp_path, settings)
    assert first.startswith(name) and f"w1/checkpoints/{step:06d}" in first and name in second
    assert ("not the result" in first) == (step < 3)

    saved.write_text("the site's own")
    assert summary.of_models(tmp_path, settings) == [first]

    (tmp_path / "w1/files/out").mkdir(parents=True)
    assert summary.of_models(tmp_path, settings)[-1].endswith("w1/files")
