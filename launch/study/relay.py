"""`relay`: the one Redis of a study, which no site owns. Its first start makes the study's secrets."""

from __future__ import annotations

import contextlib
import datetime
import os
import re
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.settings import code_option
from degan.utils.logs import Log
from launch import processes
from launch.hosts import nodes
from launch.local import servers
from launch.study import finish_marks
from launch.study.study_code import Code
from launch.study.study_folder import (
    RELAY,
    folder_of,
    inputs_of,
    load,
    make,
    read_passwords,
    save,
    store_inputs,
    warn_of_dealt_data,
)

MEMORY_SHARE = 0.5


def relay(
    file: str,
    out: str | None,
    memory: str | None,
    log: Log,
    port: int | None = None,
    code: str | None = None,
    script_words: Sequence[str] = (),
) -> int:
    """Start the relay of a study, or of a folder that was copied; its secrets are made at the first start.

    Args:
        file: the experiment, or the folder `relay`.
        out: the folder of the study; None for one beside the experiment.
        memory: Redis' limit, as `2gb`; None for half of this machine's memory.
        port: on which it listens, where a router forwards the public one; None for that of `peers.relay`.
        code: the study's custom code, where the experiment cannot be read without it.
        script_words: the arguments of its script; none for those of the earlier invitations.

    Raises:
        UsageError: the experiment has no relay, or the Redis cannot be started.
    """
    if memory is not None and not re.fullmatch(r"[1-9][0-9]*[kmg]?b?", memory.lower()):
        raise UsageError(f"--memory {memory}: expected a whole number with its unit, as 500mb or 2gb")
    if port is not None and not 1 <= port <= 65535:
        raise UsageError(f"--port {port}: expected 1 to 65535")
    if (Path(file) / nodes.CONF).is_file():
        if code is not None:
            raise UsageError(f"{code_option.words(code)[0]}: a copied folder `relay` needs no code; leave it out")
        return _serve(Path(file), memory, port, log)
    if (Path(file) / RELAY / nodes.CONF).is_file():
        raise UsageError(f"{file} is the folder of a study; name the study's file, or {Path(file) / RELAY}")
    folder = folder_of(file, out)
    custom = inputs_of(folder, file).code
    if code:
        earlier = custom.arguments if custom and code_option.is_script(code) else ()
        custom = Code.of(code, script_words or earlier)
    experiment = load(file, custom)
    if not (folder / RELAY / nodes.CONF).is_file():
        make(experiment, folder, datetime.datetime.now(datetime.timezone.utc))
        log.log(f"made {folder}: keep it secret; only {folder / RELAY} may be copied to the relay's machine")
        if experiment.bus.begin_with is None and not experiment.has_epsilon:
            log.log("all sites must be there at the start; with bus.begin_with: N the study begins with N of them")
    warn_of_dealt_data(experiment, log)
    passwords = read_passwords(folder, file)
    store_inputs(folder, experiment.name, custom, None, log)
    save(experiment, folder, passwords, log)
    site = experiment.seats[0] if experiment.seats else "0"
    log.log(f"invite a site with: python -m launch invite {file} --site {site}")
    return _serve(folder / RELAY, memory, port, log)


def _serve(folder: Path, memory: str | None, port: int | None, log: Log) -> int:
    """Become the Redis of a folder, so that every signal is for it."""
    program = servers.find_with_tls()
    public = re.search(r"(?m)^tls-port (\d+)", (folder / nodes.CONF).read_text())
    if port is None and public:
        _check_port(int(public[1]))
    elif port is not None:
        _check_port(port)
        log.log(f"listening on port {port}; forward the port of the study's address to it")
    limit = memory or f"{int(MEMORY_SHARE * os.sysconf('SC_PAGE_SIZE') * os.sysconf('SC_PHYS_PAGES'))}b"
    log.log(f"the relay keeps {limit} at most, and no model on disk; Ctrl-C ends it, and the sites wait for it")
    sys.stdout.flush()
    if (folder / finish_marks.LOGIN).is_file():
        processes.start([sys.executable, "-m", "launch.study.finish_marks", str(port or "")], None, None, folder=folder)
    os.chdir(folder)
    os.execv(program, [program, nodes.CONF, "--maxmemory", limit, *(["--tls-port", str(port)] if port else [])])


def _check_port(port: int) -> None:
    """Raises UsageError: this user may not listen on the port. Redis itself reports a port that is taken."""
    with contextlib.suppress(OSError), socket.socket() as probe:
        try:
            probe.bind((servers.HOST, port))
        except PermissionError:
            raise UsageError(
                f"only root may listen on port {port}; start the relay with --port 6379, and forward {port} to it"
            ) from None
