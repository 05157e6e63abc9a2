"""The fork server: the ends of its processes, on a Python with no more than POSIX has."""

import os
import signal
import subprocess
import sys
from multiprocessing import Pipe
from pathlib import Path

import pytest

from degan.errors import UsageError
from degan.worker import fork_server
from launch.local.forks import Client, WorkerCall

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent.parent.parent
END_S = 30.0

# Each fork runs a line of Python. The builds of uv and of conda have no `os.pidfd_open`.
SERVER = """
import os, signal, sys
from multiprocessing.connection import Connection
vars(os).pop("pidfd_open", None)
from degan.worker import fork_server as forks
forks.serve(Connection(int(sys.argv[1])), lambda calls, tell: exec(calls[0].words[0]) or 0)
"""


@pytest.fixture
def client():
    ours, theirs = Pipe()
    with theirs:
        command = [sys.executable, "-c", SERVER, str(theirs.fileno())]
        server = subprocess.Popen(command, cwd=ROOT, pass_fds=[theirs.fileno()])
    client = Client(ours)
    yield client
    client.close()
    assert server.wait(END_S) == 0


def test_each_end_is_told_as_it_was(client, tmp_path):
    ends = {
        "pass": 0,
        "sys.exit(3)": 3,
        "os.kill(os.getpid(), signal.SIGTERM)": -signal.SIGTERM,
        "os.kill(os.getpid(), signal.SIGKILL)": -signal.SIGKILL,
        # A process that a worker leaves behind does not hide the worker's end.
        "os.fork() or signal.pause(); sys.exit(4)": 4,
    }
    waiting, *ending = client.ask([[WorkerCall([line], tmp_path / "log.txt")] for line in ["signal.pause()", *ends]])
    assert [one.wait(END_S) for one in ending] == list(ends.values())
    os.killpg(ending[-1].pid, signal.SIGKILL)
    assert waiting.poll() is None and waiting.pid
    waiting.kill()
    assert waiting.wait(END_S) == -signal.SIGKILL


def test_a_limit_of_processes_is_an_error_with_its_fix(monkeypatch):
    def refuse():
        raise BlockingIOError(11, "Resource temporarily unavailable")

    monkeypatch.setattr(os, "fork", refuse)
    with pytest.raises(UsageError, match="Resource temporarily unavailable.*ulimit -u"):
        fork_server.fork(lambda: 0)
