"""A full disk gives up snapshots, grids and older checkpoints, in that order, and never a result."""

import errno
from types import SimpleNamespace

import pytest
import torch

import degan.settings
from degan.core.job import capacity
from degan.errors import UsageError
from degan.storage.artifacts import checkpoints as saving
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.storage.runs import choice, set_aside
from degan.storage.runs.disk import Disk, bytes_of
from degan.storage.runs.folder import read_run
from degan.storage.runs.journal import Journal
from degan.storage.runs.model_steps import steps_in
from degan.storage.runs.ranking import Rank
from degan.storage.runs.snapshots import snapshots_of
from degan.trained.saved import Saved
from degan.utils import locks
from degan.utils.paths import is_disk_full
from tests.support.disks import SmallDisks, limit_inodes

# The space of a checkpoint, and of a snapshot.
ONE, SMALL = 402 * 4096, 100 * 4096


def make(step, best=None, **values):
    if best:
        values["choice"] = {"step": step, "best": best, "better": "lower", "figures": [[0, 0.0, 1]]}
    return Checkpoint(step, {"weight": torch.zeros(100 * 4096 - 64)}, {}, values, {})


def worker(run, number=0, steps=(), snapshots=(), best=None, announce=None):
    home = run / f"w{number}"
    (home / "snapshots").mkdir(parents=True)
    for step in snapshots:
        (home / f"snapshots/{step:06d}.safetensors").write_bytes(bytes(SMALL))
    checkpoints = Checkpoints(home / "checkpoints", 9, disk=Disk(home, announce=announce))
    for step in steps:
        assert bytes_of(checkpoints.save(make(step, best))) == ONE
    return checkpoints


@pytest.fixture(params=[errno.ENOSPC, errno.EDQUOT], ids=["disk", "quota"])
def fill(request, monkeypatch):
    """Makes the disk at a folder as large as its files."""
    disks = SmallDisks(monkeypatch, request.param)
    return lambda root, more=0: disks.sizes.update({root: disks.used(root) + more})


def test_snapshots_of_any_worker_go_before_a_checkpoint_and_the_rest_covers_the_run(tmp_path, fill):
    shown = []
    worker(tmp_path, 0, [10], range(10, 170, 10))
    second = worker(tmp_path, 1, [5, 10], announce=shown.append)
    fill(tmp_path)
    second.save(make(20))
    kept = list(snapshots_of(tmp_path / "w0"))
    assert second.steps() == [5, 10, 20] and 8 <= len(kept) < 16 and kept[-1] == 160 and kept[0] <= 20
    assert len(shown) == 1


def test_older_checkpoints_go_next_but_no_best_one_and_no_newest_one_of_another_worker(tmp_path, fill):
    first, second = worker(tmp_path, 0, [10, 20, 30], best=10), worker(tmp_path, 1, [10, 30], best=10)
    fill(tmp_path)
    second.save(make(40, 10))
    assert (first.steps(), second.steps()) == ([10, 30], [10, 30, 40])
    first.save(make(40, 10))
    assert (first.steps(), second.steps()) == ([10, 40], [10, 30, 40])


def test_only_a_result_displaces_the_only_checkpoint_and_nothing_the_final_one(tmp_path, fill):
    first, second = worker(tmp_path, 0, [10, 20], best=10), worker(tmp_path, 1, [20])
    fill(tmp_path)
    with pytest.raises(UsageError):
        second.save(make(30))
    first.save(make(30, 10))
    assert (first.steps(), second.steps()) == ([10, 30], [20])
    first.save(make(40, 10), is_result=True)
    second.save(make(40), is_result=True)
    with pytest.raises(UsageError):
        second.save(make(10), is_result=True)
    assert (first.steps(), second.steps()) == ([10, 40], [40])


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT], ids=["disk", "quota"])
@pytest.mark.parametrize(
    ("steps", "snapshots", "kept_steps", "kept_snapshots"),
    [([10, 20, 30], 13, [10, 20, 30, 40], 6), ([10, 20, 30], 1, [20, 30, 40], 0), ([30], 0, [40], 0)],
)
def test_without_free_inodes_the_lowest_ranks_go(
    tmp_path, monkeypatch, code, steps, snapshots, kept_steps, kept_snapshots
):
    checkpoints = worker(tmp_path, 0, steps, range(snapshots))
    limit_inodes(monkeypatch, tmp_path, code)
    checkpoints.save(make(40), is_result=True)
    assert (checkpoints.intact_steps(), len(snapshots_of(tmp_path / "w0"))) == (kept_steps, kept_snapshots)


def test_a_quota_does_not_cost_the_only_checkpoint_for_one_that_cannot_fit(tmp_path, monkeypatch):
    disks, checkpoints = SmallDisks(monkeypatch, errno.EDQUOT), worker(tmp_path, 0, [10])
    disks.sizes[tmp_path] = ONE
    with pytest.raises(UsageError):
        checkpoints.save(Checkpoint(20, {"weight": torch.zeros(ONE)}, {}, {}, {}), is_result=True)
    assert checkpoints.steps() == [10]


@pytest.mark.parametrize(("inodes", "free", "is_full"), [(1000, 0, True), (1000, 900, False), (0, 0, False)])
def test_a_disk_without_inodes_is_full(tmp_path, monkeypatch, inodes, free, is_full):
    blocks = {"f_frsize": 4096, "f_blocks": 10**6, "f_bfree": 10**6, "f_bavail": 10**6}
    monkeypatch.setattr("os.statvfs", lambda _: SimpleNamespace(f_files=inodes, f_favail=free, **blocks))
    assert is_disk_full(tmp_path) == is_full


@pytest.mark.parametrize("mark", ["is_ruined", "is_interim"])
def test_the_last_sound_checkpoint_stays_behind_one_that_cannot_be_resumed(tmp_path, fill, mark):
    first, second = worker(tmp_path, 0), worker(tmp_path, 1, [10])
    first.save(make(10, trained_s=1.0))
    first.save(make(20, **{mark: True}))
    fill(tmp_path)
    with pytest.raises(UsageError):
        second.save(make(20))
    second.save(make(20), is_result=True)
    assert (first.steps(), second.steps()) == ([10, 20], [20])


def test_nothing_is_removed_in_vain_and_a_failure_shows_once_until_a_save_succeeds(tmp_path, monkeypatch):
    disks, shown = SmallDisks(monkeypatch), []
    checkpoints = worker(tmp_path, 0, [10], [5, 10], announce=shown.append)
    for step, size in [(20, ONE), (30, ONE), (40, 9 * ONE), (50, ONE)]:
        disks.sizes[tmp_path] = size + 2 * SMALL
        with checkpoints.reporting():
            checkpoints.save(make(step), may_prune=False)
    assert checkpoints.steps() == [10, 40] and list(snapshots_of(tmp_path / "w0")) == [5, 10]
    assert ["step 20 " in shown[0], "step 50 " in shown[1], len(shown)] == [True, True, 2]


def test_a_commit_that_fails_behind_the_training_shows_too(tmp_path, monkeypatch):
    monkeypatch.setattr(saving, "BACKGROUND_BYTES", 1)
    monkeypatch.setattr(saving, "write_manifest", lambda folder, manifest: (folder / "no/folder").touch())
    shown = []
    checkpoints = worker(tmp_path, announce=shown.append)
    checkpoints.save(make(10), waits=False)
    assert checkpoints.steps() == [] and "step 10 " in shown[0]


def test_snapshots_leave_room_for_the_workers_of_other_folders_on_the_disk(tmp_path, monkeypatch):
    disks = SmallDisks(monkeypatch)
    first, second = worker(tmp_path / "a", 0), worker(tmp_path / "b", 1)
    first.disk.local_workers, first.disk.checkpoint_bytes = 2, ONE
    disks.sizes[tmp_path] = 3 * ONE
    for step in range(20):
        path = tmp_path / f"a/w0/snapshots/{step:06d}.safetensors"
        first.disk.write(Rank.SNAPSHOT, SMALL, lambda path=path: path.write_bytes(bytes(SMALL)))
    second.save(make(20), is_result=True)
    first.save(make(20), is_result=True)
    assert first.steps() == second.steps() == [20]


@pytest.mark.parametrize(
    ("errors", "kept"), [({30: 1, 40: 0, 50: 0.999999}, 30), ({30: 2, 40: 0, 50: 1}, 50), ({}, 30)]
)
def test_the_best_checkpoint_that_was_saved_stays_and_is_exported(tmp_path, monkeypatch, errors, kept):
    blocks = {"name": "e", "data": {"name": "digits"}, "model": {"name": "mlp"}, "run": {"steps": 80}}
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(degan.settings.build(blocks)))
    checkpoints = Checkpoints(tmp_path / "w0/checkpoints", 1)
    checkpoints.save(make(30, 30))
    choice.write(tmp_path / "w0", choice.ValidationRecord(choice.BestRoundChoice(best=40), errors))
    for step in (50, 60, 70, 80):
        checkpoints.save(make(step, 40))
    assert checkpoints.steps() == sorted({30, kept, 80})

    monkeypatch.setattr(Saved, "_build", lambda settings, _, saved: Saved(settings, 0, saved.step, None, (), 1))
    monkeypatch.setattr("degan.trained.saved.warn", (warnings := []).append)
    if errors:
        assert Saved.load(tmp_path, None, "best").step == kept and str(kept) in warnings[0]
    else:
        # This worker was absent, so the others have the best model.
        with pytest.raises(UsageError, match="absent"):
            Saved.load(tmp_path, None, "best")


def test_diverged_weights_load_only_by_their_step(tmp_path, monkeypatch):
    blocks = {"name": "e", "peers": 2, "data": {"name": "digits"}, "model": {"name": "mlp"}, "run": {"steps": 20}}
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(degan.settings.build(blocks)))
    monkeypatch.setattr(Saved, "_build", lambda settings, at, saved: Saved(settings, at, saved.step, None, (), 1))
    worker(tmp_path, 0, [10]).save(make(20, is_ruined=True))
    with pytest.raises(UsageError, match="--step"):
        Saved.load(tmp_path, None)
    assert Saved.load(tmp_path, None, step=20).step == 20
    worker(tmp_path, 1, [20])
    assert Saved.load(tmp_path, None).worker == 1


@pytest.mark.parametrize(
    ("overrides", "room", "is_refused"),
    [(["run.keep_best=false"], 2, False), (["run.keep_best=false"], 1.9, True), ([], 3.9, True), ([], 4, False)],
)
def test_a_disk_without_room_for_the_results_of_its_workers_is_refused(
    tmp_path, monkeypatch, overrides, room, is_refused
):
    settings = degan.settings.load("smoke", ["run.evaluate_every=2", *overrides])
    disk = worker(tmp_path, 0, snapshots=[1, 2]).disk
    worker(tmp_path, 1)
    SmallDisks(monkeypatch).sizes[tmp_path] = int(room * ONE)
    disk.checkpoint_bytes = capacity.least_checkpoint_bytes(settings, SimpleNamespace(sizes={"all": ONE // 4}))
    with locks.acquire(tmp_path / "w1/pid"):
        try:
            capacity.check_disk(settings, tmp_path / "w0", disk)
        except UsageError as error:
            assert is_refused and "--out" in str(error)
        else:
            assert not is_refused


def test_going_back_keeps_every_file_where_no_command_finds_it(tmp_path):
    worker(tmp_path, 0, [10, 20], [10, 15, 20])
    journal = Journal(tmp_path, 0, print)
    for step in (10, 20):
        journal.metric(step, 0, "fd", float(step), 0.0)
        for folder in (tmp_path, tmp_path / "w0"):
            (folder / f"fakes-{step:06d}.png").write_bytes(b"grid")
    before = SmallDisks.used(tmp_path)
    set_aside.move_after(tmp_path / "w0", 10, tmp_path)
    journal.metric(12, 0, "fd", 1.0, 0.0)

    assert SmallDisks.used(tmp_path) == before and steps_in(tmp_path) == [10]
    assert not any(folder.joinpath("fakes-000020.png").exists() for folder in (tmp_path, tmp_path / "w0"))
    assert [list(series[0]) for series in read_run(tmp_path).measures.values()] == [[10, 12]]


def test_the_snapshots_of_a_removed_worker_count_unless_they_are_of_another_run(tmp_path):
    for run, number, identity, step in [("", 0, "run", 30), ("former/1", 0, "run", 20), ("former/2", 1, "stray", 7)]:
        worker(tmp_path / run, number, snapshots=[step - 1]).save(make(step, history={"identity": identity}))
    assert steps_in(tmp_path) == [19, 20, 29, 30] and steps_in(tmp_path, 0) == [29, 30]
