"""Hands a Python command that would load torch to the server of `tests.support.commands`, which runs it in a fork.

The process that the caller has started stays as a proxy: it forwards signals to the fork, and ends as the fork does.
Every Python process of the tests imports this module, so it imports little itself.
"""

import marshal
import os
import sys

SOCKET, CONDITIONS = "DEGAN_TEST_COMMANDS", "DEGAN_TEST_CONDITIONS"
# Launchers load no torch, and so run as they do for users. So does `python -c`.
COMMANDS = ("worker", "arena", "predict", "generate", "export", "evaluate", "ensemble", "distill", "attack", "doctor")
MODULES = (
    "degan.worker",
    "degan.planning.reference_step",
    "degan.planning.survey",
    "degan.features.script.files.rerun",
    "degan.features.script.other_ranks",
    "degan.features.study.organiser.fetch_result",
    "degan.features.study.service.service_server",
    "tests.docs.parse_only",
    "tests.support.forks",
    "tests.peers.sharded_worker",
    "torch.distributed.run",
    "benchmarks.verdict.personal",
)
# The interpreter and the libraries read these variables when they are loaded.
READ_AT_START = ("LD_PRELOAD", "MALLOC_", "ATEN_", "PYTHONHASHSEED", "PYTHONWARNINGS", "PYTHONFAULTHANDLER")
FORWARDED = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGABRT")
MAX_MESSAGE_BYTES = 1 << 17

is_fork = False


def conditions() -> str:
    """A digest of what a fork cannot take over from its proxy."""
    import zlib

    variables = sorted(item for item in os.environ.items() if item[0].startswith(READ_AT_START))
    namespaces = [os.readlink(f"/proc/thread-self/ns/{kind}") for kind in ("net", "mnt", "pid", "uts")]
    return str(
        zlib.crc32(repr((sys.version, sys.getfilesystemencoding(), os.getuid(), variables, namespaces)).encode())
    )


def loads_torch(arguments: list[str]) -> bool:
    """Whether Python is expected to load torch with these arguments. A wrong answer only costs time."""
    first, second, third, *_ = [*arguments, "", "", ""]
    if second == "degan.worker.keeper":
        # Its caller waits until it closes its output, which a proxy would keep open.
        return False
    if first == "-m":
        return third in COMMANDS if second in ("degan", "launch") else second.startswith(MODULES)
    if first.endswith("/bin/degan"):
        return second in COMMANDS
    if not first.endswith(".py") or not os.path.isfile(first):
        return False
    with open(first, "rb") as script:
        return any(line.startswith((b"import torch", b"from torch")) for line in script)


def hand_over() -> None:
    """Run this process's command in a fork, and exit; or return, if the command is to run here."""
    # torchrun starts its workers with -u, which a fork takes over with the streams.
    arguments = sys.orig_argv[2:] if sys.orig_argv[1:2] == ["-u"] else sys.orig_argv[1:]
    if is_fork or not os.environ.get(SOCKET) or not loads_torch(arguments):
        return
    streams = sys.stdin, sys.stdout, sys.stderr
    if any(one is None or one.isatty() for one in streams) or conditions() != os.environ.get(CONDITIONS):
        return
    import resource
    import signal
    import socket

    numbers = [getattr(signal, name).value for name in FORWARDED]
    descriptors = [int(name) for name in os.listdir("/proc/self/fd") if os.path.exists(f"/proc/self/fd/{name}")]
    limits = resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS
    # A `sitecustomize` that loads ours by `runpy` has replaced this argument.
    sys.argv[0] = arguments[0]
    request = {
        "sys": {name: getattr(sys, name) for name in ("orig_argv", "argv", "path", "executable", "prefix")},
        "folder": os.getcwd(),
        "environment": dict(os.environ),
        "descriptors": descriptors,
        "streams": [(one.encoding, one.errors, one.line_buffering, one.write_through) for one in streams],
        "ignored": [number for number in numbers if signal.getsignal(number) == signal.SIG_IGN],
        "limits": {limit: resource.getrlimit(limit) for limit in limits},
        "cores": os.sched_getaffinity(0),
        "umask": os.umask(0o077),
    }
    # Signals wait until the fork can take them.
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    try:
        server = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        server.connect(os.environ[SOCKET])
        socket.send_fds(server, [marshal.dumps(request)], descriptors)
        pid = int(server.recv(32))

        def forward(number, frame):
            try:
                os.kill(pid, number)
            except ProcessLookupError:
                return

        for number in numbers:
            signal.signal(number, forward)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
        code = int(server.recv(32))
    except (OSError, ValueError) as error:
        print(f"the tests' command server has failed: {error}", file=sys.stderr, flush=True)
        os._exit(os.EX_SOFTWARE)

    if code < 0:
        if -code != signal.SIGKILL:
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)
