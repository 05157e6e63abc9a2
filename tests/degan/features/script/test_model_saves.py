"""What the saves of a script hold after its rounds, a stop and a refusal, in worker processes."""

import gzip
import random
from pathlib import Path

import pytest
import torch

from degan.features.script import refused
from launch.commands import main
from tests.degan.features.script import drawn_saves
from tests.degan.features.script.scripts import assert_equal
from tests.degan.features.script.test_workers import sites  # noqa: F401

pytestmark = pytest.mark.slow

# ruff: noqa: F811

FORMS = {"rounds": "rounds=4", "steps": "over=range(8), steps=2", "seconds": "rounds=6, seconds=0.01"}
SAVES_PER_STEP = 6
DRAWN = """\
for number, drawn in enumerate(drawn_saves.draw(f"{seed} {{epoch}}", {count})):
    name = f"{{HERE}}/{{W}}-{{epoch}}-{{number}}"
    drawn_saves.save(model, name + ".saved", *drawn)
    degan.save_joint(drawn_saves.save, model, name + ".expected", *drawn[:2])
if epoch == {stop} and W == 0 and not os.path.exists(HERE + "/stopped"):
    open(HERE + "/stopped", "w").close()
    os.kill(os.getpid(), signal.SIGUSR2)
"""


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("seed", "form"), list(enumerate(FORMS)))
def test_each_drawn_save_is_what_the_script_would_save_from_the_joint_weights(sites, seed, form):
    rng = random.Random(seed)
    lines = {
        "before": "from tests.degan.features.script import drawn_saves",
        "arguments": f"{FORMS[form]}, keep=[optimiser]",
        "inside": DRAWN.format(seed=seed, count=SAVES_PER_STEP, stop=rng.randrange(2)),
    }
    run = sites(2, **lines)
    assert run.train() == [0, 0] and not run.has_saved("final", 0), run.started[0].text
    assert run.train("--resume", "latest") == [0, 0] and run.has_saved("final", 0), run.started[2].text

    paths = list(run.folder.glob("*.saved"))
    assert len(paths) >= 2 * 4 * SAVES_PER_STEP
    for path in paths:
        worker, epoch, number = map(int, path.stem.split("-"))
        _, how, _ = drawn_saves.draw(f"{seed} {epoch}", SAVES_PER_STEP)[number]
        drawn_saves.assert_same(path, path.with_suffix(".expected"), how)
    assert not [one for one in run.started if "own weights" in one.text]


HONEST = """\
import copy, shutil, threading
if epoch == 0: target, best = copy.deepcopy(model.state_dict()), {}
torch.save({"model": model.state_dict(), "target": target}, f"{HERE}/both-{W}")
degan.save_own(torch.save, model.state_dict(), f"{HERE}/own.tmp-{W}")
os.replace(f"{HERE}/own.tmp-{W}", f"{HERE}/own-{W}")
(thread := threading.Thread(target=torch.save, args=(model.state_dict(), f"{HERE}/thread-{W}"))).start()
thread.join()
if epoch: torch.save(best, f"{HERE}/best-{W}")
degan.save_joint(lambda: best.update(copy.deepcopy(model.state_dict())))
if epoch == 2: save("end2"); break
"""


def test_an_honest_script_is_not_refused_and_a_break_ends_the_round_of_its_saves(sites):
    run = sites(2, inside=HONEST, after="torch.save(best, f'{HERE}/last-{W}')")
    assert run.train() == [0, 0], run.started[0].text
    joint = run.saved("final")
    assert not torch.equal(joint["0.weight"], run.saved("end2")["0.weight"])
    for worker in (0, 1):
        both, own, thread, best, last = (
            torch.load(run.folder / f"{name}-{worker}") for name in ("both", "own", "thread", "best", "last")
        )
        assert_equal([both["model"], thread, last, best], [joint, joint, joint, run.saved("top2")])
        assert_equal([both["target"], own], [run.saved("end0", worker), run.saved("end2", worker)])


@pytest.mark.costly
def test_an_onnx_file_is_refused(sites):
    inside = "torch.onnx.export(model.eval(), (x[:2],), f'{HERE}/{W}.onnx'); model.train()"
    run = sites(2, arguments="rounds=1", inside=inside)
    assert run.train() == [2, 2] and all(".onnx has this site" in one.text for one in run.started)


@pytest.mark.costly
def test_a_copy_of_the_best_model_by_the_clock_is_refused(sites):
    inside = "if epoch == 0: best = {key: one.clone() for key, one in model.state_dict().items()}"
    run = sites(2, arguments="rounds=2, seconds=0.1", inside=inside, after="torch.save(best, f'{HERE}/best{W}')")
    assert run.train() == [2, 2] and all("save_joint" in one.text.splitlines()[-1] for one in run.started)


def test_weights_that_only_a_later_worker_has_loaded_are_not_dropped(sites):
    run = sites(2, before="if W: model[0].load_state_dict(torch.load(HERE + '/earlier.pt'))")
    torch.save({"weight": 2 + torch.rand(6, 4), "bias": torch.ones(6)}, run.folder / "earlier.pt")
    run.start(0)
    loader = run.start(1)
    assert loader.end() == 2 and "earlier.pt" in loader.text.splitlines()[-1] and not run.has_saved("top0", 1)
    assert (run.run / "w1" / refused.FILE).read_text() == refused.START_AGAIN


SCRIPT = """\
import gzip, os, torch, degan
W = int(os.environ["DEGAN_WORKER"])
torch.manual_seed(W)
model = torch.nn.Linear(8, 4)
{before}
def pack(path):
    with gzip.open(path, "wb") as file:
        torch.save(model.state_dict(), file)
for epoch in degan.rounds(model, samples=1, rounds=5, labels={labels}):
    model.weight.data += torch.randn(4, 8)
    print(epoch, file=open(f"passes{{W}}", "a"), flush=True)
    torch.save(model.state_dict(), "net.pt")
    {inside}
"""


def _launch(*options, before="", labels="False", inside=""):
    Path("train.py").write_text(SCRIPT.format(before=before, labels=labels, inside=inside))
    return main(["local", "--script", "train.py", *options]), Path("runs/train/log.txt").read_text()


@pytest.mark.costly
def test_a_refused_run_keeps_its_training_and_the_corrected_command_continues_it():
    code, log = _launch(inside="if W and epoch: pack('packed')")
    assert code == 2 and "packed has this site's weights" in log and "degan.save_joint" in log

    code, log = _launch(inside="if W and epoch: degan.save_joint(pack, 'packed')")
    assert code == 0 and [Path(f"passes{worker}").read_text().split() for worker in (0, 1)] == [list("01234")] * 2
    with gzip.open("packed") as file:
        assert_equal(torch.load(file), torch.load("net.pt"))
    assert "the script has saved the joint model after round 5 to net.pt" in log and "began with those of w0" in log
    assert main(["local", "--script", "train.py"]) == 2


@pytest.mark.costly
def test_the_corrected_command_starts_again_after_a_refusal_of_labels_or_of_loaded_weights():
    for name in "ab":
        Path(name).mkdir()
    torch.save({"weight": 2 + torch.rand(4, 8), "bias": torch.ones(4)}, "earlier.pt")
    load, roots = "model.load_state_dict(torch.load('earlier.pt'))", ("--set", "data.root=[a,b]")

    code, log = _launch(labels="5")
    assert code == 2 and "labels" in log
    code, log = _launch(before=f"if W: {load}")
    assert code == 2 and "has loaded weights from earlier.pt" in log
    code, log = _launch(*roots, "--set", "run.baseline=false", before=load)
    assert code == 0 and "different initial weights" not in log
    assert Path("runs/train/refused-2/w1/log.txt").exists()
