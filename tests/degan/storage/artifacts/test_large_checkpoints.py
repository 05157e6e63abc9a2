"""A large checkpoint is committed behind the training, and read only if it is needed."""

import errno
import shutil
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from degan.errors import DamagedError, UsageError
from degan.storage.artifacts.checkpoints import MODEL, Checkpoints
from degan.storage.runs.folder import INTERIM_KEY
from degan.utils.advancing import reported_to
from degan.utils.content_digests import sha256_of_file
from tests.degan.storage.artifacts.test_checkpoints import flip, make


@pytest.fixture(autouse=True)
def all_are_large(monkeypatch):
    monkeypatch.setattr("degan.storage.artifacts.checkpoints.BACKGROUND_BYTES", 0)
    monkeypatch.setattr("degan.utils.content_digests.REMEMBERED_BYTES", 0)
    monkeypatch.setattr("degan.utils.content_digests._digests", {})


def test_the_training_continues_during_a_slow_commit_and_a_kill_leaves_the_last_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr("degan.storage.artifacts.checkpoints.SLOWEST_SYNC_BYTES_PER_S", 1)
    Checkpoints(tmp_path / "run", 1).save(make(1))
    released, saved = threading.Event(), make(2)
    checkpoints = Checkpoints(tmp_path / "run", 1)

    def slow_hash(path):
        digest = sha256_of_file(path)
        return digest if path.parent.name.isdecimal() or released.wait(20) else None

    monkeypatch.setattr("degan.storage.artifacts.checkpoints.sha256_of_file", slow_hash)
    checkpoints.save(saved, waits=False)
    saved.model["generator.w"].zero_()
    saved.values["data"]["epoch"] = 9
    assert Checkpoints(shutil.copytree(tmp_path / "run", tmp_path / "killed"), 1).intact_steps() == [1]

    # A wait for the commit counts as progress.
    with reported_to(released.set):
        assert checkpoints.steps() == [2] and released.is_set()
    found = checkpoints.load(2)
    assert torch.equal(found.model["generator.w"], make(2).model["generator.w"]) and found.values == make(2).values


def test_a_failed_commit_is_logged_or_raised_and_prunes_nothing(tmp_path, monkeypatch):
    logged = threading.Event()
    checkpoints = Checkpoints(tmp_path, 1, lambda line: "No space" in line and logged.set())
    checkpoints.save(make(1))
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    checkpoints.save(make(2), waits=False)
    with pytest.raises(UsageError, match="No space"):
        checkpoints.save(make(3))
    assert logged.wait(20) and [one.name for one in tmp_path.iterdir()] == ["000001"]


def test_a_resume_hashes_only_the_newest_checkpoint_once_and_still_refuses_damage(tmp_path, monkeypatch):
    for step in (1, 2, 3):
        Checkpoints(tmp_path / "run", 3).save(make(step))
    checkpoints = Checkpoints(shutil.copytree(tmp_path / "run", tmp_path / "copy"), 3)
    flip(checkpoints.path(1) / MODEL, 1)
    opened, plain = [], Path.open
    monkeypatch.setattr(Path, "open", lambda path, *more, **named: opened.append(path) or plain(path, *more, **named))

    assert checkpoints.intact_steps() == [1, 2, 3] and checkpoints.values(3) == checkpoints.load(3).values
    assert [path.parent.name for path in opened if path.name == MODEL] == ["000003"]
    with pytest.raises(DamagedError):
        checkpoints.load(1)
    assert checkpoints.intact_steps() == [2, 3]
    flip(checkpoints.path(3) / MODEL, 1)
    assert Checkpoints(shutil.copytree(checkpoints.folder, tmp_path / "torn"), 3).intact_steps()[-1] == 2


def test_a_commit_in_the_background_keeps_one_for_a_slower_peer(tmp_path):
    checkpoints = Checkpoints(tmp_path, 1, least_kept_behind=2)
    for step in (1, 2, 3):
        checkpoints.save(make(step), waits=False)
    assert checkpoints.steps() == [2, 3]


def test_an_interim_checkpoint_displaces_no_other_and_goes_with_the_next(tmp_path):
    checkpoints, kept = Checkpoints(tmp_path, 2), []
    for step in range(1, 6):
        checkpoint = make(step)
        checkpoint.values |= {INTERIM_KEY: True} if step in (3, 4) else {}
        checkpoints.save(checkpoint)
        kept.append(checkpoints.steps())
    assert kept[2:] == [[1, 2, 3], [1, 2, 4], [2, 5]]
