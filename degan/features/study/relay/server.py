"""`degan relay`: the Redis of a study, which no site owns. Its first start creates the study's secrets.

Until Redis accepts connections, the command holds a shared lock on the study's file. `degan invite` waits for that
lock, so the two commands may be started together.
"""

import collections
import contextlib
import datetime
import errno
import fcntl
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.features.study.organiser.study_folder import (
    RELAY,
    attach,
    create_folder,
    folder_of,
    inputs_of,
    load,
    read_passwords,
    save,
    store_inputs,
    warn_if_one_dataset,
)
from degan.features.study.relay import finish_marks
from degan.settings import code_option
from degan.settings.security import RUN_KEY
from degan.storage.runs.absence import others_without, sites_in_a_round
from degan.utils.logs import Log
from degan.utils.memory import total_bytes
from degan.utils.option_checks import no_effect
from launch import processes
from launch.hosts import nodes
from launch.interrupts import handle_signals
from launch.local import servers

MEMORY_SHARE = 0.5
# How long `invite` waits for a relay process to appear, and for it to finish starting.
APPEAR_TIMEOUT_S, START_TIMEOUT_S = 5.0, 60.0
# Redis and Valkey have no other way to report readiness than this line of their log.
READY_LINE = "Ready to accept connections"
# A warning in that log: process, role, time, `#`, text.
WARNING_PATTERN = re.compile(r"\d+:\w .*? # (.*)")


def relay(
    file: str,
    out: str | None,
    memory: str | None,
    log: Log,
    port: int | None = None,
    code: str | None = None,
    script_words: Sequence[str] = (),
) -> int:
    """Run the relay of a study, or of a copied folder `relay`, until a signal stops it.

    Args:
        file: the experiment, or the folder `relay`.
        out: the folder of the study; None for EXPERIMENT.study.
        memory: Redis' limit, as `2gb`; None for half of the machine's or the container's memory.
        port: the port to listen on, if a router forwards the public one to it; None for the port in `peers.relay`.
        code: the study's custom code, if the experiment cannot be read without it.
        script_words: the arguments of its script; empty to keep the arguments of the earlier invitations.

    Raises:
        UsageError: the experiment has no relay, or Redis cannot be started.
    """
    if memory is not None and not re.fullmatch(r"[1-9][0-9]*[kmg]?b?", memory.lower()):
        raise UsageError(f"--memory {memory}: expected a whole number with its unit, as 500mb or 2gb")
    if port is not None and not 1 <= port <= 65535:
        raise UsageError(f"--port {port}: expected 1 to 65535")
    if (Path(file) / nodes.CONF).is_file():
        if code is not None:
            raise UsageError(f"{code_option.to_args(code)[0]}: a copied folder `relay` needs no code; leave it out")
        if out is not None:
            raise no_effect("--out", "a copied folder `relay` has its own secrets")
        return _serve(Path(file), memory, port, log, lambda: None)
    if (Path(file) / RELAY / nodes.CONF).is_file():
        raise UsageError(f"{file} is the folder of a study; name the study's file, or {Path(file) / RELAY}")

    folder = folder_of(file, out)
    with contextlib.ExitStack() as starting:
        starting.enter_context(_locked(file, fcntl.LOCK_SH))
        _prepare(file, folder, code, script_words, log)
        return _serve(folder / RELAY, memory, port, log, starting.close)


def wait_for_start(file: str, folder: Path, log: Log) -> None:
    """Return once no relay of this study is starting on this machine, or after `START_TIMEOUT_S`."""
    began_s = time.monotonic()
    has_logged = False
    while (waited_s := time.monotonic() - began_s) < START_TIMEOUT_S:
        with _locked(file, fcntl.LOCK_EX | fcntl.LOCK_NB) as is_free:
            may_appear = waited_s < APPEAR_TIMEOUT_S and Path(file).is_file() and not folder.exists()
        if is_free and not may_appear:
            return
        if waited_s > 1 and not has_logged:
            log.log("waiting for the relay to start")
            has_logged = True
        time.sleep(processes.POLL_S)


@contextlib.contextmanager
def _locked(file: str, operation: int) -> Iterator[bool]:
    """Lock a file; yields False only if another process holds it. A file that cannot be locked counts as free."""
    with contextlib.ExitStack() as stack:
        is_free = True
        try:
            handle = os.open(file, os.O_RDONLY | os.O_NONBLOCK)
            stack.callback(os.close, handle)
            fcntl.flock(handle, operation)
        except OSError as error:
            is_free = not isinstance(error, BlockingIOError)
        yield is_free


def _prepare(file: str, folder: Path, code: str | None, script_words: Sequence[str], log: Log) -> None:
    """Create the study's folder, or update it from the experiment. Raises UsageError."""
    custom = inputs_of(folder, file).code
    if code:
        earlier = custom.arguments if custom and code_option.is_script(code) else ()
        custom = attach(file, code, script_words or earlier, log)
    experiment = load(file, custom)
    if not (folder / RELAY / nodes.CONF).is_file():
        create_folder(experiment, folder, datetime.datetime.now(datetime.UTC))
        log.log(f"made {folder}: keep it secret; only {folder / RELAY} may be copied to the relay's machine")
        if sites_in_a_round(experiment) >= experiment.workers > 2 or experiment.has_epsilon:
            log.log(f"if a site drops out, {others_without(experiment)}")
        elif experiment.bus.begin_with is None:
            log.log("all sites must be there at the start; with bus.begin_with: N the study begins with N of them")
    warn_if_one_dataset(experiment, log)
    passwords = read_passwords(folder, file)
    store_inputs(folder, experiment.name, custom, None, log)
    save(experiment, folder, passwords, log)
    site = experiment.seats[0] if experiment.seats else "0"
    log.log(f"invite a site with: degan invite {file} --site {site}")


def default_memory() -> str:
    """Redis's `maxmemory`. Beyond it Redis refuses a write; beyond a container's limit the kernel kills Redis."""
    return f"{int(MEMORY_SHARE * total_bytes()) // 2**20}mb"


def _serve(folder: Path, memory: str | None, port: int | None, log: Log, on_ready: Callable[[], None]) -> int:
    """Run Redis in a folder, and show only its warnings. Raises UsageError: it does not start."""
    program = servers.find_with_tls()
    conf = (folder / nodes.CONF).read_text()
    public = re.search(r"(?m)^tls-port (\d+)", conf)
    listen_port = port or (int(public[1]) if public else None)
    if listen_port is not None:
        _check_port(listen_port)
    limit = memory or default_memory()
    command = [program, nodes.CONF, "--maxmemory", limit, "--logfile", "", "--loglevel", "notice", "--daemonize", "no"]
    command += ["--tls-port", str(port)] if port else []

    children = [server := processes.start(command, processes.PIPE, folder=folder)]
    assert server.stdout is not None
    if (folder / finish_marks.LOGIN).is_file():
        saver_command = [sys.executable, "-m", "degan.features.study.relay.finish_marks", str(port or "")]
        children.append(processes.start(saver_command, None, None, folder=folder))
    signals: list[int] = []

    def stop(number: int) -> None:
        # Like Redis, the relay outlives its terminal.
        if number != signal.SIGHUP:
            signals.append(number)
            server.terminate()

    is_ready = False
    log_tail: collections.deque[str] = collections.deque(maxlen=2)
    with handle_signals([signal.SIGINT, signal.SIGTERM, signal.SIGHUP], stop), server.stdout:
        for raw in server.stdout:
            line = raw.decode(errors="replace").strip()
            warning = WARNING_PATTERN.fullmatch(line)
            if not is_ready and READY_LINE in line:
                is_ready = True
                log.log("\n".join(_summary(folder, conf, limit, listen_port, is_forwarded=port is not None)))
                on_ready()
            elif not is_ready and line:
                log_tail.append(warning[1] if warning else line)
            elif warning and not signals:
                log.warn(f"Redis: {warning[1]}")
        code = server.wait()
        for child in children:
            child.terminate()
            child.wait()

    if signals or (is_ready and code == 0):
        log.log("The relay has stopped. The sites wait until it is started again.")
        return 0
    if not is_ready:
        raise UsageError(
            f"Redis did not start ({' '.join(log_tail)}); check {folder / nodes.CONF} and the files beside it"
        )
    cause = f"signal {-code}" if code < 0 else f"exit code {code}"
    log.error(f"error: Redis has ended with {cause}; start the relay again, with less --memory if memory ran out")
    return 1


def _summary(folder: Path, conf: str, limit: str, port: int | None, is_forwarded: bool) -> list[str]:
    """What the administrator of the relay's machine must know."""
    if re.search(r"(?m)^bind 127\.0\.0\.1 -::1$", conf):
        network = "only this machine can connect, because peers.relay names it as localhost"
    else:
        network = f"allow incoming TCP on port {port}; only invited sites can log in, over TLS"
    if is_forwarded:
        network += f"; forward the port of the study's address to {port}"
    if (folder.absolute().parent / RUN_KEY).exists():
        messages = f"encrypted, but their key is on this machine; to avoid that, copy only {folder} to a server"
    else:
        messages = "encrypted, and their key is not in this folder"
    return [
        f"{READY_LINE} on port {port}.",
        f"  network:  {network}",
        f"  memory:   at most {limit} (--memory); no site's model is written to disk",
        f"  messages: {messages}",
        "  stop:     Ctrl-C or SIGTERM; the sites wait for a restart",
    ]


def _check_port(port: int) -> None:
    """Raises UsageError: the port is in use, or this user may not listen on it."""
    with contextlib.suppress(OSError), socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((servers.HOST, port))
        except OSError as error:
            if isinstance(error, PermissionError):
                raise UsageError(
                    f"only root may listen on port {port}; start the relay with --port 6379, and forward {port} to it"
                ) from None
            if error.errno == errno.EADDRINUSE:
                raise UsageError(
                    f"port {port} is in use, perhaps by this study's relay; stop that process, or change peers.relay"
                ) from None
