"""The fork server: a process that loads the libraries and the data once, and whose forks are a run's workers.

The launcher starts `python -m degan.worker.process.fork_server FD --config FILE` with one end of a connection as the
descriptor FD. The server prepares the data as `degan.worker.prepare` does, with the same output and the same exit
codes. Messages are JSON objects:

    launcher                                    server
                                          <-    {"id": 0, "code": 0}: the data is prepared
    {"processes": [[{"id", "words", "log"}]]}
                                          ->    forks a process for each list of calls
                                          <-    {"id", "pid"} for each call
                                          <-    {"id", "code"} at its end

A call is a worker. Several calls of one process are threads (`degan.worker.group`).

What always holds:

* The server has no thread beside its main thread, and has never run a backward pass: after a fork neither of OpenMP's
  threads nor of autograd's would anything be left but their locks. So a fork trains the classifier of the metrics.
* A fork dies with the server, and the server dies with the launcher, also after `kill -9`.
* A fork shares nothing that changes: it has its own session, log, signals, random generators and positions in open
  files. Memory that nobody writes to (the libraries, the data) is there once.
* Where a person's own code has made something that no fork can use, such as CUDA's context, each worker is a new
  process in the place of a fork (`degan.utils.forking`).

The standard library's forkserver cannot take its place. After `kill -9` it leaves a folder with its socket. It loads
once for the life of a program, which may train with other data next. And it imports that program's main file anew.
"""

from __future__ import annotations

import gc
import json
import os
import sys
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing.connection import Connection
from typing import NamedTuple, TextIO

from degan.settings import code_option
from degan.utils import console
from degan.utils.forking import descriptors, fork, in_fork, why_not_forked


class Call(NamedTuple):
    """A call of a worker.

    Attributes:
        id: names the call in the answers.
        words: the command line after `python -m degan.worker`.
        log: the file of its standard output and standard error.
    """

    id: int
    words: list[str]
    log: str


PREPARATION = 0
# Between two looks for forks that have ended; not every Python has pidfds, which would wake the server.
POLL_S = 0.02
# Tells the client the exit code of a call whose process goes on.
Tell = Callable[[Call, int], None]


def serve(connection: Connection, run: Callable[[Sequence[Call], Tell], int], is_apart: bool = False) -> None:
    """Fork the processes that the client asks for, and tell of their ends, until the client closes the connection.

    Args:
        run: called in each fork with its calls; returns the exit code of those that `Tell` has not told of.
        is_apart: whether each call gets a process of its own, also where the client asks for fewer processes.
    """
    # The calls of each process, by its pid.
    forks: dict[int, Sequence[Call]] = {}

    def begin(calls: Sequence[Call], gate: tuple[int, int]) -> int:
        os.setsid()
        _write_to(calls[0].log)
        _pass(gate)
        if len(calls) == 1:
            connection.close()
        return run(calls, lambda call, code: _send(connection, id=call.id, code=code))

    while True:
        if connection.poll(POLL_S if forks else None):
            try:
                message = json.loads(connection.recv_bytes())
            except EOFError:
                return
            gate = os.pipe()
            groups = [[Call(**call) for call in asked] for asked in message["processes"]]
            if is_apart:
                groups = [[call] for group in groups for call in group]
            for calls in groups:
                pid = fork(partial(begin, calls, gate))
                forks[pid] = calls
                for call in calls:
                    _send(connection, id=call.id, pid=pid)
            for end in gate:
                os.close(end)
        for pid in list(forks):
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                for call in forks.pop(pid):
                    _send(connection, id=call.id, code=os.waitstatus_to_exitcode(status))


def _pass(gate: tuple[int, int]) -> None:
    """Wait until all processes of a message are there: the first ones would take the cores from the server.

    The gate is a pipe into which nobody writes; it is open when the server and each fork have closed their end.
    """
    reader, writer = gate
    os.close(writer)
    os.read(reader, 1)
    os.close(reader)


def _send(connection: Connection, **message: int) -> None:
    # A short message is written at once, so those of several processes do not mix.
    connection.send_bytes(json.dumps(message).encode())


def _write_to(log: str) -> None:
    handle = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
    for standard in (1, 2):
        os.dup2(handle, standard)
    os.close(handle)


# --- the server of a run --------------------------------------------------------------------------


def main(argv: list[str]) -> int:
    """Prepare an experiment and fork its workers; returns 0, or 2 with one line when a person has to fix something."""
    return console.run("degan", lambda: _serve_run(argv))


def _serve_run(argv: list[str]) -> int:
    parser = console.Parser(prog="python -m degan.worker.process.fork_server", description=__doc__.splitlines()[0])
    parser.add_argument("descriptor", type=int, metavar="FD")
    parser.add_argument("--config", required=True, metavar="FILE")
    parser.add_argument("--code", metavar="FILE", help=code_option.HELP)
    words = parser.parse_args(argv)
    # Own code may ask whether there is a GPU. By default torch begins to use CUDA for the answer, and no fork could.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    import torch

    from degan.storage.runs import environment
    from degan.worker import __main__ as worker
    from degan.worker import (
        group,
        prepare,
    )
    from degan.worker.process.origin import Origin
    from degan.worker.process.signals import ThreadSignals

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    before = descriptors()

    def apart(work: Callable[[], object]) -> None:
        """Do work that trains in a fork, or here where there will be none."""
        if words.code and why_not_forked(before):
            work()
        else:
            in_fork(work)

    settings, data = prepare.prepare(words.config, words.code, apart)
    reason = why_not_forked(before) if words.code else ""
    if reason:
        print(
            f"your code {reason}, so each worker loads the libraries and the data itself, as with --isolated",
            flush=True,
        )
    # The versions of the packages are looked up once.
    environment.describe([], {})

    def run(calls: Sequence[Call], tell: Tell) -> int:
        if reason:
            os.execv(sys.executable, [sys.executable, "-m", "degan.worker", *calls[0].words])
        torch.set_num_threads(threads)

        def work(call: Call, signals: ThreadSignals | None = None, stream: TextIO | None = None) -> int:
            command_line = [sys.executable, "-m", "degan.worker", *call.words]
            # A call begins with the worker's number.
            own_data = data[int(call.words[0])] if settings.data.site_roots else data[0]
            return worker.main(call.words, Origin(command_line, signals, stream, settings, own_data))

        if len(calls) == 1:
            return work(calls[0])
        return group.run([group.Job(c.log, partial(work, c), partial(tell, c)) for c in calls])

    # The collector would write to each object, and so copy its memory.
    gc.freeze()
    connection = Connection(words.descriptor)
    _send(connection, id=PREPARATION, code=0)
    serve(connection, run, is_apart=bool(reason))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
