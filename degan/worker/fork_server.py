"""The fork server: a process that loads the libraries and the data once, and whose forks are a run's workers.

The launcher starts `python -m degan.worker.fork_server FD --config FILE` with one end of a connection as the
descriptor FD. The server prepares the data as `degan.worker.prepare` does, with the same output and the same exit
codes. Messages are JSON objects:

    launcher                                    server
                                          <-    {"id": 0, "code": 0}: the data is prepared
    {"processes": [[{"id", "words", "log"}]]}
                                          ->    forks a process for each list of calls
                                          <-    {"id", "pid"} for each call
                                          <-    {"id", "code"} at its end

A call is a request for one worker. Several calls in one process run as threads (`degan.worker.group`).

Invariants:

* The server has only its main thread, and never runs a backward pass: a fork would inherit the locks of OpenMP's and
  autograd's threads without the threads. So the metrics' classifier is trained in a fork.
* A fork dies with the server, and the server dies with the launcher, also after `kill -9`.
* A fork shares nothing that changes: it has its own session, log, signals, random generators and positions in open
  files. Memory that is never written (libraries, data) is shared.
* The server does not start a GPU's driver (`degan.utils.device_backend`). If user code or a library has, or has
  created anything else that cannot be forked, each worker is a new process instead (`degan.utils.forking`).

The standard library's forkserver does not fit. After `kill -9` it leaves its socket's folder behind. It loads once per
program, which may train on other data next. And it imports the program's main file again.
"""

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
from degan.utils.forking import (
    count_devices_in_fork,
    descriptors,
    fork,
    run_in_fork,
    why_fork_is_unsafe,
    why_fork_lacks_device,
)


class WorkerRequest(NamedTuple):
    """A request to start one worker.

    Attributes:
        id: identifies the request in the server's replies.
        words: the command line after `python -m degan.worker`.
        log: the file of its standard output and standard error.
    """

    id: int
    words: list[str]
    log: str


PREPARATION_ID = 0
# The poll interval for exited forks; not every Python has pidfds, which could wake the server.
POLL_S = 0.02
# Reports the exit code of a call whose process continues.
ReportExit = Callable[[WorkerRequest, int], None]


def serve(
    connection: Connection, run: Callable[[Sequence[WorkerRequest], ReportExit], int], is_apart: bool = False
) -> None:
    """Fork the requested processes and report their exits, until the client closes the connection.

    Args:
        run: called in each fork with its calls; returns the exit code of any calls that it has not reported itself.
        is_apart: whether each call gets a process of its own, even if the client asks for fewer processes.
    """
    # The calls of each process, by its pid.
    forks: dict[int, Sequence[WorkerRequest]] = {}

    def begin(calls: Sequence[WorkerRequest], gate: tuple[int, int]) -> int:
        os.setsid()
        _redirect_output(calls[0].log)
        _wait_at_gate(gate)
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
            groups = [[WorkerRequest(**call) for call in requested] for requested in message["processes"]]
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


def _wait_at_gate(gate: tuple[int, int]) -> None:
    """Wait until all processes of a request are forked; the first ones would otherwise starve the server.

    `gate` is a pipe that nobody writes to. It opens when the server and every fork have closed the write end.
    """
    reader, writer = gate
    os.close(writer)
    os.read(reader, 1)
    os.close(reader)


def _send(connection: Connection, **message: int) -> None:
    # A short message is written atomically, so messages of several processes do not interleave.
    connection.send_bytes(json.dumps(message).encode())


def _redirect_output(log: str) -> None:
    handle = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
    for standard in (1, 2):
        os.dup2(handle, standard)
    os.close(handle)


# --- the server of a run --------------------------------------------------------------------------


@console.command("degan")
def main(argv: list[str]) -> int:
    parser = console.Parser(prog="python -m degan.worker.fork_server", description=__doc__.splitlines()[0])
    parser.add_argument("descriptor", type=int, metavar="FD")
    parser.add_argument("--config", required=True, metavar="FILE")
    parser.add_argument("--code", metavar="FILE", help=code_option.HELP)
    args = parser.parse_args(argv)
    import torch

    from degan.assemble import assemble
    from degan.core.job import incarnation  # noqa: F401
    from degan.core.job.process.origin import ProcessContext
    from degan.core.job.process.signals import ThreadSignals
    from degan.metrics import intervals, task_evaluator  # noqa: F401
    from degan.storage.runs import environment
    from degan.training.gan import (
        encoder,  # noqa: F401
        gan_pair,  # noqa: F401
    )
    from degan.training.tasks import task_learner  # noqa: F401
    from degan.utils import device_backend
    from degan.worker import __main__ as worker
    from degan.worker import group, prepare

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    # User code may ask whether there is a GPU. By default torch starts the driver to answer, which breaks forks.
    # NVML answers without it, but also lists a GPU that is unusable.
    if not args.code or count_devices_in_fork() or not device_backend.may_have_devices():
        os.environ.setdefault(device_backend.NVML_CHECK, "1")
    os.register_at_fork(after_in_child=lambda: os.environ.pop(device_backend.NVML_CHECK, None))
    open_descriptors = descriptors()

    def why_no_forks() -> str:
        return why_fork_is_unsafe(open_descriptors) if args.code else why_fork_lacks_device()

    def run_isolated(work: Callable[[], object]) -> None:
        """Run training work in a fork, or in this process if the workers will not be forks."""
        if why_no_forks():
            work()
        else:
            run_in_fork(work)

    settings, data = prepare.prepare(args.config, args.code, run_isolated)
    reason = why_no_forks()
    if reason:
        who = "your code" if args.code else "a library"
        print(
            f"{who} {reason}, so each worker loads the libraries and the data itself, as with --isolated",
            flush=True,
        )
    # Import the parts of the run and cache the package versions, so that the forks do not repeat that.
    assemble(settings.at_site(0))
    environment.describe([], {})

    def run(calls: Sequence[WorkerRequest], report_exit: ReportExit) -> int:
        if reason:
            os.execv(sys.executable, [sys.executable, "-m", "degan.worker", *calls[0].words])
        torch.set_num_threads(threads)

        def work(call: WorkerRequest, signals: ThreadSignals | None = None, stream: TextIO | None = None) -> int:
            command_line = [sys.executable, "-m", "degan.worker", *call.words]
            # A call begins with the worker's number.
            own_data = data[int(call.words[0])] if settings.data.site_roots else data[0]
            return worker.main(call.words, ProcessContext(command_line, signals, stream, settings, own_data))

        if len(calls) == 1:
            return work(calls[0])
        return group.run([group.ThreadJob(c.log, partial(work, c), partial(report_exit, c)) for c in calls])

    # The garbage collector would write to every object, and so copy its page in each fork.
    gc.freeze()
    connection = Connection(args.descriptor)
    _send(connection, id=PREPARATION_ID, code=0)
    serve(connection, run, is_apart=bool(reason))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
