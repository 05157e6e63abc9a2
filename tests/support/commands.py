"""The command server: it loads the libraries once, and runs each of the tests' Python commands in a fork.

Loading torch takes most of a short command's CPU time. A test starts its command as usual, also through a shell, ssh or
the launcher, and `startup/command_proxy.py` hands it over. The fork gets the command's arguments, folder, environment,
descriptors and limits. It imports the product itself, so a wheel or a mutated copy runs its own code.

A fork has another pid and parent than the caller sees, is not stopped by a SIGSTOP to its proxy, and has `LIBRARIES`
imported. A test that depends on one of these is marked `unforked`.
"""

import atexit
import contextlib
import fcntl
import gc
import importlib
import importlib.machinery
import io
import marshal
import multiprocessing.process
import os
import resource
import runpy
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
import types
from collections.abc import Iterator
from pathlib import Path

from tests.support import costs
from tests.support.pidfds import pidfd_open
from tests.support.startup.command_proxy import CONDITIONS, FORWARDED, MAX_MESSAGE_BYTES, SOCKET, conditions
from tests.support.wheels import CHECKOUT_PATH

LIBRARIES = (
    *("torch", "torch._dynamo", "torchvision", "safetensors.torch", "sklearn.datasets", "scipy.stats"),
    *("redis", "yaml", "msgspec", "msgpack", "jinja2", "rich.live", "cryptography.x509"),
)
MAX_DESCRIPTORS = 200


@contextlib.contextmanager
def serving(is_shared: bool = True) -> Iterator[None]:
    """A context whose commands are forks. `DEGAN_TEST_COMMANDS=` turns forks off.

    Args:
        is_shared: whether an enclosing server will do. In another network namespace it does not.
    """
    enclosing = {name: os.environ[name] for name in (SOCKET, CONDITIONS) if name in os.environ}
    if enclosing.get(SOCKET) == "" or (is_shared and SOCKET in enclosing) or not _has_pidfds():
        yield
        return
    with (
        tempfile.TemporaryDirectory(prefix="degan-commands-") as folder,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
    ):
        listener.bind(f"{folder}/socket")
        listener.listen(256)
        with subprocess.Popen(
            [sys.executable, "-m", __name__, str(listener.fileno())],
            cwd=folder,
            env=os.environ | {"PYTHONPATH": CHECKOUT_PATH, "OMP_NUM_THREADS": "1"},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        ):
            os.environ.update({SOCKET: listener.getsockname(), CONDITIONS: conditions()})
            listener.close()
            try:
                yield
            finally:
                del os.environ[SOCKET], os.environ[CONDITIONS]
                os.environ.update(enclosing)


def _has_pidfds() -> bool:
    """Only Linux has them, and not with every kernel."""
    try:
        os.close(pidfd_open(os.getpid()))
    except OSError:
        return False
    return True


def variables() -> str:
    """The assignments by which a command with a new environment, as under sshd, finds the server."""
    return " ".join(f"{name}={os.environ.get(name, '')}" for name in (SOCKET, CONDITIONS))


# --- the server -----------------------------------------------------------------------------------


def _serve(listener: socket.socket) -> socket.socket:
    """Fork for each proxy, until standard input closes. Returns only in a fork, with the connection to its proxy."""
    # A session that starts no command loads nothing.
    if sys.stdin in select.select([listener, sys.stdin], [], [])[0]:
        os._exit(0)
    gc.disable()
    for name in LIBRARIES:
        importlib.import_module(name)
    # A collection in a fork would write to each object, and so copy its memory.
    gc.freeze()
    gc.enable()

    # The pid and the connection of each fork, by its pidfd.
    forks: dict[int, tuple[int, socket.socket]] = {}
    while True:
        poll = select.poll()
        for descriptor in (listener, sys.stdin, *forks):
            poll.register(descriptor, select.POLLIN)
        for _, proxy in forks.values():
            poll.register(proxy, select.POLLHUP)
        ready = {descriptor for descriptor, _ in poll.poll()}

        is_over = sys.stdin.fileno() in ready
        for pidfd, (pid, proxy) in list(forks.items()):
            if is_over or ready & {pidfd, proxy.fileno()}:
                # A fork dies with its proxy. One that has exited keeps its exit code.
                os.kill(pid, signal.SIGKILL)
                with proxy, contextlib.suppress(OSError):
                    proxy.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                os.close(pidfd)
                del forks[pidfd]
        if is_over:
            os._exit(0)

        if listener.fileno() in ready:
            proxy, _ = listener.accept()
            if (pid := os.fork()) == 0:
                listener.close()
                for pidfd, (_, other) in forks.items():
                    os.close(pidfd)
                    other.close()
                return proxy
            forks[pidfd_open(pid)] = pid, proxy


# --- a fork ---------------------------------------------------------------------------------------


def _adopt_process(proxy: socket.socket) -> dict:
    """Take over what the system knows of the proxy, and return its request."""
    with proxy:
        message, received, *_ = socket.recv_fds(proxy, MAX_MESSAGE_BYTES, MAX_DESCRIPTORS)
        request = marshal.loads(message)
        os.setsid()
        for number in (getattr(signal, name) for name in FORWARDED):
            default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
            signal.signal(number, signal.SIG_IGN if number in request["ignored"] else default)
        proxy.send(b"%d" % os.getpid())

    # A received descriptor may have the number that another one needs.
    moved = [fcntl.fcntl(one, fcntl.F_DUPFD, max(request["descriptors"]) + 1) for one in received]
    for one in received:
        os.close(one)
    for one, number in zip(moved, request["descriptors"], strict=True):
        os.dup2(one, number)
        os.close(one)

    os.chdir(request["folder"])
    os.umask(request["umask"])
    os.sched_setaffinity(0, request["cores"])
    for limit, values in request["limits"].items():
        resource.setrlimit(limit, values)
    os.environ.clear()
    os.environ.update(request["environment"])
    return request


def _adopt_interpreter(request: dict) -> None:
    """Give Python and the libraries the state that they would have after a start in the proxy's place."""
    import numpy as np
    import torch

    for number, name in enumerate(("stdin", "stdout", "stderr")):
        encoding, errors, is_by_line, is_unbuffered = request["streams"][number]
        raw = open(number, "wb" if number else "rb", 0 if number and is_unbuffered else -1, closefd=False)  # noqa: SIM115
        stream = io.TextIOWrapper(raw, encoding, errors, "\n", is_by_line, is_unbuffered)
        vars(sys).update({name: stream, f"__{name}__": stream})

    # Another environment, such as that of a wheel, must not find the checkout.
    if request["sys"]["prefix"] != sys.prefix:
        sys.meta_path[:] = [one for one in sys.meta_path if not one.__module__.startswith("__editable__")]
    vars(sys).update(request["sys"])
    importlib.invalidate_caches()
    for name in [one for one in sys.modules if one.partition(".")[0] in ("tests", "sitecustomize")]:
        del sys.modules[name]
    sys.modules["command_proxy"].is_fork = True
    importlib.import_module("sitecustomize")

    tempfile.tempdir = None
    multiprocessing.process.ORIGINAL_DIR = os.getcwd()
    multiprocessing.set_executable(sys.executable)
    np.random.seed()
    torch.default_generator.seed()
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS") or len(request["cores"])))


def _run_command() -> int:
    """Run `python -m MODULE` or `python SCRIPT`, with its exit handlers; returns the exit code."""
    main = sys.modules["__main__"] = sys.modules["__mp_main__"] = types.ModuleType("__main__")
    is_module = sys.argv[0] == "-m"
    if not os.environ.get("PYTHONSAFEPATH"):
        sys.path.insert(0, os.getcwd() if is_module else str(Path(sys.argv[0]).resolve().parent))

    code = 0
    try:
        if is_module:
            # What `-m` calls. `run_module` would restore `__main__` before the threads and exit handlers have ended.
            runpy._run_module_as_main(sys.orig_argv[sys.orig_argv.index("-m") + 1])
        else:
            main.__file__ = os.path.abspath(sys.argv[0])
            main.__loader__ = importlib.machinery.SourceFileLoader("__main__", main.__file__)
            exec(compile(Path(main.__file__).read_bytes(), main.__file__, "exec", dont_inherit=True), vars(main))
    except SystemExit as ending:
        code = ending.code or 0
        if not isinstance(code, int):
            print(code, file=sys.stderr)
            code = 1
    except BaseException as error:
        error.__traceback__ = error.__traceback__.tb_next
        sys.excepthook(type(error), error, error.__traceback__)
        code = 128 + signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1

    # The interpreter's own exit would unload the libraries, in a second of CPU time.
    threading._shutdown()
    atexit._run_exitfuncs()
    vars(main).clear()
    # The command may run under a limit of its files' size.
    with contextlib.suppress(OSError):
        costs.record_fork()
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    return code


if __name__ == "__main__":
    try:
        _adopt_interpreter(_adopt_process(_serve(socket.socket(fileno=int(sys.argv[1])))))
        os._exit(_run_command())
    except BaseException:
        traceback.print_exc()
        os._exit(os.EX_SOFTWARE)
