"""One start of a run folder at a time: refused with the name of the other, free at once after its end or its death."""

import errno
import fcntl
import os
import platform
import signal
import subprocess
import sys

import pytest

from degan.errors import UsageError
from degan.storage.runs import lock

HOLD = """
import pathlib, sys, time
from degan.storage.runs import lock
with lock.held(pathlib.Path(sys.argv[1]), print):
    print("held", flush=True)
    time.sleep(60)
"""


@pytest.fixture
def said(monkeypatch):
    """The warnings; a start that is refused does not wait."""
    monkeypatch.setattr(lock, "LOCK_RETRY_S", 0.0)
    return []


def test_a_second_start_is_refused_and_names_the_first(tmp_path, said):
    run = tmp_path / "runs" / "mine"
    lock.check_free(run)
    with lock.held(run, said.append):
        run.mkdir()
        (tmp_path / "link").symlink_to(run)
        who = rf"mine is in use by process {os.getpid()} on {platform.node()} since \d{{4}}-\d\d-\d\d \d\d:\d\d:"
        with pytest.raises(UsageError, match=who), lock.held(run, said.append):
            pass
        with pytest.raises(UsageError, match="link .*process"):
            lock.check_free(tmp_path / "link")
    lock.check_free(run)
    with lock.held(run, said.append):
        pass
    assert said == [] and list((tmp_path / "runs").iterdir()) == [run]


def test_a_start_that_leaves_nothing_leaves_no_folder(tmp_path, said):
    with lock.held(tmp_path / "runs" / "mine", said.append):
        pass
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_the_folder_of_a_killed_process_is_free_at_once(tmp_path, said):
    run = tmp_path / "mine"
    with subprocess.Popen([sys.executable, "-c", HOLD, run], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "held\n"
        with pytest.raises(UsageError, match=f"process {process.pid} "):
            lock.check_free(run)
        process.kill()
        assert process.wait() == -signal.SIGKILL
    # As after a reboot, when the number in the file is that of a living process.
    (tmp_path / ".mine.lock").write_text(f"process {os.getpid()} on {platform.node()}")
    with lock.held(run, said.append):
        assert f"process {os.getpid()} on {platform.node()} since" in (tmp_path / ".mine.lock").read_text()
    assert said == [] and not list(tmp_path.iterdir())


def test_a_lock_on_a_file_that_the_holder_before_removed_is_none(tmp_path, said, monkeypatch):
    """Two starts right after the end of a third: one has opened the old file, the other makes a new one."""
    monkeypatch.setattr(lock, "LOCK_RETRY_S", 10.0)
    run, files, real = tmp_path / "mine", [], fcntl.flock

    def flock(file, how):
        if not files:
            (tmp_path / ".mine.lock").unlink()
        files.append(os.fstat(file.fileno()).st_ino)
        real(file, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    with lock.held(run, said.append):
        assert len(files) == 2 and (tmp_path / ".mine.lock").exists()


def test_a_file_system_without_locks_is_told(tmp_path, said, monkeypatch):
    def flock(file, how):
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr(fcntl, "flock", flock)
    with lock.held(tmp_path / "mine", said.append):
        assert len(said) == 1 and "No locks available" in said[0]


def test_a_folder_that_cannot_be_made_is_one_line(tmp_path, said):
    (tmp_path / "file").touch()
    with (
        pytest.raises(UsageError, match="write.*--out"),
        lock.held(tmp_path / "file" / "runs" / "mine", said.append),
    ):
        pass
