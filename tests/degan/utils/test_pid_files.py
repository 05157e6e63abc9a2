"""The process that holds a file: no clock, no reused process id, no copy of the file."""

import fcntl
import os
import shutil
import subprocess
import sys
import threading

import pytest

from degan.utils import pid_files
from degan.utils.pid_files import hand_over, hold, holder

HOLDER = """
import sys, pathlib
from degan.utils.pid_files import hold
held = hold(pathlib.Path(sys.argv[1]))
print(held is not None, flush=True)
sys.stdin.read()
"""


@pytest.fixture
def other(tmp_path):
    """Another process, which holds tmp_path/pid until its input ends."""
    command = [sys.executable, "-c", HOLDER, str(tmp_path / "pid")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as started:
        assert started.stdout.readline() == "True\n"
        yield started
        started.kill()


@pytest.mark.slow
@pytest.mark.parametrize("written_s", [0, 2e9])
def test_the_time_of_a_file_does_not_count(tmp_path, other, written_s):
    """It is that of an NFS server, or from before this host's clock was set."""
    os.utime(tmp_path / "pid", (written_s, written_s))
    assert holder(tmp_path / "pid") == other.pid
    assert hold(tmp_path / "pid") is None
    assert (tmp_path / "pid").read_text() == f"{other.pid}\n"


@pytest.mark.slow
def test_the_end_of_a_process_lets_go(tmp_path, other):
    other.kill()
    other.wait()
    assert holder(tmp_path / "pid") is None
    with hold(tmp_path / "pid"):
        assert holder(tmp_path / "pid") == os.getpid()
    assert holder(tmp_path / "pid") is None


@pytest.mark.slow
def test_a_living_process_with_the_same_number_is_another_one(tmp_path, other):
    """A process id is given out again, and a copied folder names a process of its first host."""
    shutil.copy(tmp_path / "pid", tmp_path / "copy")
    assert holder(tmp_path / "copy") is None
    for text in ("", "999999999", "-1", "x", "1 2"):
        (tmp_path / "copy").write_text(text)
        assert holder(tmp_path / "copy") is None
    assert holder(tmp_path / "none") is None


@pytest.mark.slow
def test_a_child_holds_the_file_after_its_parent(tmp_path):
    with hold(tmp_path / "pid") as file:
        child = subprocess.Popen(["sleep", "60"], pass_fds=(file.fileno(),))
        hand_over(file, child.pid)
    assert holder(tmp_path / "pid") == child.pid and hold(tmp_path / "pid") is None
    child.kill()
    child.wait()
    assert holder(tmp_path / "pid") is None


@pytest.mark.slow
@pytest.mark.parametrize("is_seen", [True, False])
def test_without_locks_or_without_proc_the_other_one_tells(tmp_path, other, monkeypatch, is_seen):
    def refuse(*_):
        raise OSError(38, "no locks on this file system")

    if is_seen:
        monkeypatch.setattr(fcntl, "flock", refuse)
    else:
        monkeypatch.setattr(pid_files.os.path, "isdir", lambda path: False)
    assert holder(tmp_path / "pid") == other.pid and hold(tmp_path / "pid") is None
    other.kill()
    other.wait()
    assert holder(tmp_path / "pid") is None
    with hold(tmp_path / "pid") as file:
        assert file.readable()


def test_a_look_at_the_file_keeps_nobody_out(tmp_path, monkeypatch):
    monkeypatch.setattr(pid_files, "LOCK_TIMEOUT_S", 30.0)
    with open(tmp_path / "pid", "w") as look:
        fcntl.flock(look, fcntl.LOCK_SH)
        threading.Timer(0.1, look.close).start()
        with hold(tmp_path / "pid"):
            assert holder(tmp_path / "pid") == os.getpid()
