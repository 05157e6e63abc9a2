"""Processes that have torch loaded from their beginning: one server for all tests, which forks for each request.

Loading torch takes 4 s of CPU time, and every test process would otherwise have a fork server of its own.
The first `Fork` of a session starts the server: `python -m tests.support.forks SOCKET PID`; the server ends with the
process PID, which is the pytest of the session. It binds its socket, then loads the
libraries and the product.

    a client connects -> the server forks a guardian, which serves this client as the fork server of a run serves the
    launcher (`degan.worker.fork_server`); the call is a function with its arguments, sys.path, folder and
    environment
"""

import base64
import fcntl
import importlib
import os
import pickle
import shutil
import signal
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Callable, Sequence
from multiprocessing import connection
from pathlib import Path

from degan.worker import fork_server as server
from launch.local.forks import Client, WorkerCall

SOCKET, OWNER = "DEGAN_TEST_FORKS", "DEGAN_TEST_FORKS_OWNER"
START_S = 300.0


def own() -> None:
    """Make this process the owner of a server, which need not be started yet; called by the pytest of a session."""
    os.environ[SOCKET] = str(Path(tempfile.gettempdir()) / f"degan-forks-{uuid.uuid4().hex[:12]}" / "socket")
    os.environ[OWNER] = str(os.getpid())


def _connect() -> connection.Connection:
    """A connection to the server of the session, which is started if there is none."""
    if SOCKET not in os.environ:
        own()
    path = Path(os.environ[SOCKET])
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with open(path.with_name("lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            root = Path(__file__).resolve().parents[2]
            command = [sys.executable, "-m", "tests.support.forks", str(path), os.environ[OWNER]]
            quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL}
            subprocess.run(command, cwd=root, start_new_session=True, check=True, timeout=START_S, **quiet)
    return connection.Client(str(path), "AF_UNIX")


class Fork:
    """A process that calls a function.

    Args:
        function: a function at the top of a module.
        arguments: its arguments, which can be pickled.
    """

    def __init__(self, function: Callable, *arguments):
        name = f"{function.__module__}:{function.__qualname__}"
        words = pickle.dumps((name, arguments, sys.path, os.getcwd(), dict(os.environ)))
        self._client = Client(_connect())
        ((self._process,),) = [
            self._client.ask([[WorkerCall([base64.b64encode(words).decode()], Path("/dev/stderr"))]])
        ]
        while not self._process.pid:
            self._client.receive(START_S)
        self.pid: int = self._process.pid

    def join(self, timeout_s: float | None = None) -> int | None:
        """Wait for the end; returns the exit code, minus the number of a signal, or None after the time."""
        try:
            code = self._process.wait(float("inf") if timeout_s is None else timeout_s)
        except subprocess.TimeoutExpired:
            return None
        self._client.close()
        return code

    def is_alive(self) -> bool:
        return self.join(0) is None

    def kill(self) -> None:
        self._process.kill()


# --- the server -----------------------------------------------------------------------------------


def _call(calls: Sequence[server.WorkerRequest], tell: server.ReportExit) -> int:
    name, arguments, sys.path[:], folder, environment = pickle.loads(base64.b64decode(calls[0].words[0]))
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    module, _, function = name.partition(":")
    getattr(importlib.import_module(module), function)(*arguments)
    return 0


def _end_with(owner: int, path: str) -> None:
    """End this server if its owner has ended."""
    try:
        os.kill(owner, 0)
    except ProcessLookupError:
        shutil.rmtree(Path(path).parent, ignore_errors=True)
        os._exit(0)


def serve(path: str, owner: int) -> None:
    """Fork for each connection, until the owner has ended."""
    with connection.Listener(path, "AF_UNIX", backlog=64) as listener:
        if os.fork():
            os._exit(0)  # The starter waits for this process: from now on a client can connect.
        import tests.support.forks_preload  # noqa: F401

        # A timer, and no thread, because threads and forks do not go together.
        signal.signal(signal.SIGALRM, lambda *_: _end_with(owner, path))
        signal.setitimer(signal.ITIMER_REAL, 1.0, 1.0)
        # The system reaps the guardians.
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        while True:
            client = listener.accept()
            if os.fork() == 0:
                try:
                    for number in (signal.SIGCHLD, signal.SIGALRM):
                        signal.signal(number, signal.SIG_DFL)
                    # The process does not outlive the client, because it does not outlive its guardian.
                    server.serve(client, _call)
                finally:
                    os._exit(0)
            client.close()


if __name__ == "__main__":
    serve(sys.argv[1], int(sys.argv[2]))
