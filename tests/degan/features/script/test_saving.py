"""A script saves during a long pass, and a fork follows the script's schedule."""

import signal

import pytest
import torch
from torch.optim import lr_scheduler

from degan.features.script.declared_rates import DeclaredRates
from degan.storage.artifacts.checkpoints import Checkpoints
from launch.__main__ import main
from launch.placement import checkpoints_of
from tests.degan.features.script.scripts import assert_equal
from tests.degan.features.script.test_workers import sites  # noqa: F401
from tests.support.workers import wait_for

RARELY = "run.checkpoint_every=100"
QUICKLY = """\
import time
from degan.core.job import saving
saving.QUICK_STOP_S = 0
"""
LONG_PASS = """\
if epoch == 2:
    # As in a validation with an EMA, or halfway through an optimiser step.
    swapped = [(one, one.clone()) for one in (*model.state_dict().values(), *optimiser.state.values())]
    for one, _ in swapped: one.fill_(77)
save(f"trained{epoch}")
while epoch == 2 and not os.path.exists(HERE + "/go"):
    time.sleep(0.02)
if epoch == 2:
    for one, values in swapped: one.copy_(values)
"""
LARGE = QUICKLY + "saving.MAX_COPY_BYTES = 0"
with_each_mode = pytest.mark.parametrize(
    "mode", ["streaming_diloco", "federated", "partial_exchange", "gossip", "diloco"]
)


def assert_unswapped(run, step):
    checkpoint = Checkpoints(run.run / "w1" / "checkpoints", keep=1).load(step)
    tensors = (*checkpoint.model.values(), *checkpoint.optimiser.values())
    assert not any((one == 77).any() for one in tensors if one.is_floating_point())
    return checkpoint


def stop_in_a_long_pass(sites, mode, number, *more, before=QUICKLY, line="saved an interim"):  # noqa: F811
    run = sites(2, f"mode.name={mode}", RARELY, *more, before=before, inside=LONG_PASS)
    workers = [run.start(worker) for worker in range(2)]
    wait_for(lambda: all(run.has_saved("trained2", worker) for worker in range(2)), "the long pass")
    for worker in workers:
        worker.signal(number)
    for worker in workers:
        worker.until(line)
    return run, workers


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@with_each_mode
def test_workers_that_are_killed_in_a_long_pass_after_their_notice_repeat_only_that_pass(sites, mode):  # noqa: F811
    run, _ = stop_in_a_long_pass(sites, mode, signal.SIGTERM)
    run.close()
    expected = run.saved("top2", 1)
    assert_unswapped(run, 2)
    for path in run.folder.glob("top*"):
        path.unlink()
    (run.folder / "go").touch()

    assert run.train("--resume", "latest") == [0, 0] and not run.has_saved("top1", 0)
    assert_equal(run.saved("top2", 1)["0.weight"], expected["0.weight"])


@pytest.mark.costly
@pytest.mark.parametrize(
    ("mode", "route", "has_previous"),
    [("fedadam", "leader", True), ("streaming_diloco", "direct", False), ("streaming_diloco", "all_reduce", False)],
)
def test_a_state_too_large_to_copy_resumes_from_the_shared_weights(sites, mode, route, has_previous):  # noqa: F811
    more = f"mode.route={route}", "keep_local=[classifier.3.bias]", "run.checkpoint_every=1"
    before = f"{LARGE}\nsaving.Saver.try_to_save = lambda self, step, *_: step <= {has_previous} and self.save(step)"
    run, _ = stop_in_a_long_pass(sites, mode, signal.SIGTERM, *more, before=before, line="shared weights alone")
    run.close()
    shared = assert_unswapped(run, 2).model["classifier.0.weight"].clone()
    local = run.saved("top1" if has_previous else "top0", 1)["3.bias"]
    if mode == "fedadam":
        assert_equal(shared, run.saved("top2")["0.weight"])
    (run.folder / "go").touch()

    assert run.train("--resume", "latest") == [0, 0]
    assert_equal([run.saved("top2", worker)["0.weight"] for worker in range(2)], [shared, shared])
    assert_equal(run.saved("top2", 1)["3.bias"], local)


@pytest.mark.slow
def test_without_a_copy_or_shared_weights_nothing_is_saved_and_the_log_says_so(sites):  # noqa: F811
    run, _ = stop_in_a_long_pass(sites, "gossip", signal.SIGTERM, before=LARGE, line="no interim checkpoint")
    assert not checkpoints_of(run.run / "w0")


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["federated", "streaming_diloco"])
def test_an_interim_checkpoint_changes_nothing_in_the_training_that_continues(sites, mode):  # noqa: F811
    run, workers = stop_in_a_long_pass(sites, mode, signal.SIGUSR2)
    (run.folder / "go").touch()
    assert [worker.end() for worker in workers] == [0, 0] and 2 not in checkpoints_of(run.run / "w0")

    undisturbed = sites(2, f"mode.name={mode}", RARELY)
    assert run.train("--resume", "latest") == undisturbed.train() == [0, 0]
    assert_equal(run.saved("final"), undisturbed.saved("final"))


@pytest.mark.slow
def test_a_worker_saves_if_the_signal_has_also_killed_its_data_loader(sites):  # noqa: F811
    inside = "if epoch == 2: os.kill(os.getpid(), signal.SIGTERM); raise RuntimeError('a loader has died')"
    run = sites(2, "mode.name=streaming_diloco", RARELY, inside=inside)
    run.train()
    assert [list(checkpoints_of(run.run / name)) for name in ("w0", "w1")] == [[2], [2]]
    assert_equal(assert_unswapped(run, 2).model["classifier.0.weight"], run.saved("top2", 1)["0.weight"])


@pytest.mark.slow
def test_a_longer_schedule_is_reported_at_a_resume_and_followed_in_a_fork(sites):  # noqa: F811
    before = (
        "N = 2; sgd = torch.optim.SGD(model.parameters(), 1.0); down = torch.optim.lr_scheduler.PolynomialLR(sgd, N)"
    )
    inside = "print('rate', epoch, round(down.get_last_lr()[0], 6)); sgd.step(); down.step()"
    run = sites(1, before=before, arguments="rounds=N, keep=[sgd, down]", inside=inside)
    assert run.train() == [0] and main(["fork", str(run.run), "--out", str(run.folder / "new")]) == 0
    run.script.write_text(run.script.read_text().replace("N = 2", "N = 4"))

    assert run.train("--resume", "latest") == run.train("--resume", "latest", "--out", run.folder / "new") == [0]
    _, resumed, forked = (worker.text for worker in run.started)
    assert "rate 3 0.0\n" in resumed and "degan fork" in resumed
    assert "rate 2 0.5\n" in forked and "rate 3 0.25\n" in forked and "degan fork" not in forked


@pytest.mark.costly
def test_passes_of_one_step_are_not_saved_each_and_resume_bitwise(sites):  # noqa: F811
    mode = "mode.name=partial_exchange", "mode.codec=sign", "keep_local=[classifier.3]", "run.keep_checkpoints=20"
    arguments = "over=range(12), steps=1, keep=[optimiser]"
    run = sites(2, *mode, arguments=arguments, inside="if epoch == 2: os.kill(os.getpid(), signal.SIGUSR2)")
    assert run.train() == [0, 0] and not run.has_saved("final", 0)
    assert run.train("--resume", "latest") == [0, 0] and len(checkpoints_of(run.run / "w0")) == 2

    chosen = sites(2, *mode, "run.checkpoint_every=1", arguments=arguments)
    assert chosen.train() == [0, 0] and len(checkpoints_of(chosen.run / "w0")) == 12
    assert_equal(run.saved("final"), chosen.saved("final"))


@pytest.mark.slow
def test_a_scripts_final_queue_is_one_workers_and_its_running_mean_is_the_mean(sites):  # noqa: F811
    before = "model.register_buffer('queue', torch.zeros(16, 4))"
    run = sites(2, "mode.name=partial_exchange", before=before, inside="model.queue.copy_(x[:16])")
    assert run.train() == [0, 0] and "classifier.queue" in run.started[1].text
    final, ends = run.saved("final", 1), [run.saved("end3", worker) for worker in range(2)]
    assert_equal(final["queue"], ends[0]["queue"])
    assert_equal(final["1.running_mean"], sum(one["1.running_mean"] for one in ends) / 2)


SCHEDULES = {
    "cosine": lr_scheduler.CosineAnnealingLR,
    "cycle": lambda optimiser, length: lr_scheduler.OneCycleLR(optimiser, 0.5, length),
    "steps": lambda optimiser, length: lr_scheduler.MultiStepLR(optimiser, [length // 2]),
    "warm-up": lambda optimiser, length: lr_scheduler.SequentialLR(
        optimiser, [lr_scheduler.LinearLR(optimiser), lr_scheduler.CosineAnnealingLR(optimiser, length)], [3]
    ),
}


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_fork_has_the_rates_of_a_run_that_always_had_the_new_schedule(name):
    def build(rate, length):
        optimiser = torch.optim.SGD([torch.zeros(1)], rate, momentum=0.9)
        return optimiser, SCHEDULES[name](optimiser, length)

    def rates(kept, steps):
        return [(kept[0].param_groups[0]["lr"], *(one.step() for one in kept))[0] for _ in range(steps)]

    rates(old := build(1.0, 10), 7)
    for rate, length in ((1.0, 10), (0.1, 20)):
        declared = DeclaredRates(new := build(rate, length))
        for ours, theirs in zip(new, old, strict=True):
            ours.load_state_dict(theirs.state_dict())
        assert bool(declared.warning()) == (length == 20)
    declared.apply()
    assert rates(new, 10) == rates(build(0.1, 20), 17)[7:]
