"""Backups, uploads and lost hosts, with a real agent."""

import errno
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from degan.errors import UsageError
from degan.storage.runs.snapshots import Snapshots, snapshots_of
from launch.hosts import control, copies, fleet, places
from launch.hosts.control import RemoteRun
from launch.hosts.copies import RunCopy
from launch.hosts.places import Place
from launch.hosts.ssh import Host
from launch.output import Output
from launch.placement import checkpoints_of
from tests.launch.hosts.test_export import files_in, host, shells  # noqa: F401
from tests.launch.hosts.test_host_fleet import Near, followed
from tests.launch.test_placement import save, stored


@pytest.fixture
def pair(tmp_path, host):  # noqa: F811
    here = stored(tmp_path / "here", [("host0", [5]), ("lost", [5])], "data.split.kind=own")
    return RunCopy(here, Output()), Place(host, str(tmp_path / "there"), [0]), tmp_path / "there/run/w0"


@pytest.mark.slow
def test_a_backup_has_the_newest_checkpoint_once_and_nothing_that_stays_on_the_host(pair):
    copy, place, there = pair
    for step in (10, 20):
        save(there, step)
    for name in ("nearest.png", "personal/model", "out/mine", "frozen-1.safetensors", "log.txt"):
        (there / name).parent.mkdir(exist_ok=True)
        (there / name).touch()
    assert copy.has_new_checkpoint(place)
    copy.fetch(place, is_backup=True)
    home = copy.run / "w0"
    assert list(checkpoints_of(home)) == [20] and not copy.has_new_checkpoint(place)
    assert files_in(home)[2:] == ["frozen-1.safetensors", "machine.txt", "origin"]

    (checkpoints_of(home)[20] / "not sent again").touch()
    copy.fetch(place)
    assert list(checkpoints_of(home)) == [10, 20] and (checkpoints_of(home)[20] / "not sent again").exists()


@pytest.mark.slow
def test_the_copy_drops_the_snapshots_that_the_host_has_dropped(pair):
    copy, place, there = pair
    save(there, 10)
    for step in (4, 6, 8, 10):
        Snapshots(there, limit_bytes=2).add(step, 1, lambda path: path.write_bytes(b"1"))
        copy.fetch(place, is_backup=True)
        assert snapshots_of(copy.run / "w0").keys() == snapshots_of(there).keys()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["empty", "older", "torn"])
def test_a_host_with_less_deletes_no_checkpoint_here(pair, fault):
    copy, place, there = pair
    if fault != "empty":
        save(there, 3 if fault == "older" else 10)
    if fault == "torn":
        (there / "checkpoints/000010/model.safetensors").unlink()
    copy.fetch(place)
    assert max(checkpoints_of(copy.run / "w0")) == 5 and not copy.is_current(place, copy.run / "w0")


@pytest.mark.slow
def test_an_upload_has_one_workers_files_in_blocks_but_no_real_images(pair, monkeypatch):
    copy, place, there = pair
    monkeypatch.setattr(copies, "UPLOAD_BYTES", 4)
    save(copy.run / "w0", 10, "ten bytes.")
    (copy.run / "w0/nearest.png").touch()
    (copy.run / "w0/machine.txt").write_text("another host")
    copy.upload(place, 0)
    assert (there / "checkpoints/000010/model.safetensors").read_text() == "ten bytes."
    assert list(there.parent.iterdir()) == [there] and not (there / "nearest.png").exists()


@pytest.mark.slow
def test_a_lost_host_withholds_nothing_of_the_others(pair, capsys):
    copy, place, there = pair
    save(there, 10)
    remote = RemoteRun(copy.run, Output())
    remote.places = [Place(Host("lost", "lost", ssh=(shutil.which("false"),)), "gone", [1]), place]
    remote.settle()
    assert [list(checkpoints_of(copy.run / name)) for name in ("w0", "w1")] == [[10], [5]]
    assert "checkpoint 5 of w1" in "".join(capsys.readouterr())
    assert [one.host.target for one in RemoteRun(copy.run, Output()).active] == ["lost"]


@pytest.mark.parametrize(
    ("code", "silent", "ended"), [(0, [1], [0, 1]), (None, [1], []), (0, [0, 1], [0]), (0, [], [0])]
)
def test_a_silent_host_is_given_up_only_when_the_others_have_ended_and_answer(tmp_path, code, silent, ended):
    watched = followed(tmp_path, Near("a", "a"), Near("b", "b"))
    watched.workers[0].note({"code": code, "pid": None})
    for number in silent:
        watched.workers[number].seen_at -= 2 * fleet.LOST_AFTER_S
    assert [worker.number for worker in watched.newly_ended()] == ended


def test_the_backups_of_all_hosts_take_a_tenth_of_the_time_also_if_they_fail(tmp_path, monkeypatch):
    watched = followed(tmp_path, Near("a", "a"), Near("b", "b"))
    busy, idle = [], []

    def fetch(place, is_backup):
        busy.append(3.0)
        if len(busy) % 2:
            raise UsageError("the disk is full")

    monkeypatch.setattr(fleet, "time", SimpleNamespace(monotonic=lambda: sum(busy + idle)))
    watched.copy = SimpleNamespace(fetch=fetch, has_new_checkpoint=bool)
    watched._closing = SimpleNamespace(wait=lambda seconds: idle.append(seconds) or len(idle) > 20)
    watched._back_up(watched.workers[0].place)
    assert 0.09 < 2 * sum(busy) / sum(busy + idle) <= 0.1


@pytest.mark.slow
def test_a_host_that_returns_after_the_end_is_stopped_and_cleaned_up(pair, monkeypatch):
    copy, place, there = pair
    save(there, 7)
    save(copy.run / "w1", 1000)
    (there.parent / "experiment.yaml").write_text("data: {split: {kind: iid}}")
    (secrets := there.parents[1] / "secrets").mkdir()
    places.write(copy.run, [place])
    stopped = []
    monkeypatch.setattr(RemoteRun, "is_training", True)
    monkeypatch.setattr(RemoteRun, "stop", lambda remote: stopped.append(secrets.exists()))
    with control.fetched(copy.run, False, Output()):
        assert stopped == [True] and not secrets.exists() and places.read(copy.run) == []


@pytest.mark.slow
def test_only_the_original_run_folder_has_hosts_under_whatever_name(pair, tmp_path):
    copy, place, _ = pair
    places.write(copy.run, [place])
    duplicate = shutil.copytree(copy.run, tmp_path / "duplicate")
    assert places.read(copy.run) and not places.read(duplicate) and str(copy.run) in places.copy_notice(duplicate)

    moved = copy.run.rename(tmp_path / "moved")
    assert places.read(moved) and not places.read(duplicate)
    assert not places.read(duplicate.rename(copy.run)) and places.read(moved)


@pytest.mark.slow
def test_a_full_local_disk_names_collect_and_deletes_nothing_on_the_host(pair, monkeypatch):
    copy, place, there = pair
    save(there, 10)
    remote = RemoteRun(copy.run, Output())
    remote.places = [place]
    with monkeypatch.context() as patch, pytest.raises(UsageError, match="too full.* collect "):
        patch.setattr("tarfile.TarFile.extractall", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
        remote.settle()
    copy.fetch(place)
    assert max(checkpoints_of(copy.run / "w0")) == 10


@pytest.mark.slow
def test_a_resume_says_that_the_hosts_newer_checkpoint_wins(pair, capsys):
    copy, place, there = pair
    save(there, 10)
    remote = RemoteRun(copy.run, Output())
    remote.places = [place]
    remote.fetch_to_resume()
    assert "--out NEW --step 5" in "".join(capsys.readouterr())
