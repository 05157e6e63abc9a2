"""`pytest --jobs N`, as a plugin: collect once, then run the test files in N forks.

Each process of pytest-xdist would load torch and collect all tests again, and build its own copy of a file's shared
runs. Here a fork takes one whole file at a time, and sends its reports to the parent.
"""

from __future__ import annotations

import itertools
import os
import signal
import traceback
from collections.abc import Iterator
from multiprocessing.connection import Connection, Pipe, wait
from pathlib import Path
from typing import NoReturn

import pytest
from _pytest.runner import runtestprotocol

from degan.utils.forking import restart_thread_pool

INDEX_BYTES = 2
SHARED = pytest.StashKey[Path]()


def pytest_addoption(parser):
    parser.addoption("--jobs", type=int, default=1, help="how many test files run at once, in forks")


@pytest.fixture(scope="session")
def shared_path(pytestconfig, tmp_path_factory) -> Path:
    """A temporary folder that all forks share."""
    return pytestconfig.stash.get(SHARED, tmp_path_factory.getbasetemp())


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    config = session.config
    if config.option.jobs < 2 or config.option.collectonly or config.option.usepdb or session.testsfailed:
        return None

    files = [list(items) for _, items in itertools.groupby(session.items, lambda item: item.path)]
    queue, filling = os.pipe()
    os.write(filling, b"".join(index.to_bytes(INDEX_BYTES, "big") for index in range(len(files))))
    os.close(filling)
    config.stash[SHARED] = config._tmp_path_factory.getbasetemp()

    pids: dict[Connection, int] = {}
    try:
        for _ in files[: config.option.jobs]:
            receiving, sending = Pipe(duplex=False)
            with sending:
                pids[receiving] = os.fork()
                if not pids[receiving]:
                    for connection in pids:
                        connection.close()
                    _run_fork(session, _taken(queue, files), sending)
        _report(session, pids)
    finally:
        os.close(queue)
        for connection, pid in pids.items():
            os.kill(pid, signal.SIGINT)
            connection.close()
        for pid in pids.values():
            os.waitpid(pid, 0)
    return True


def _report(session: pytest.Session, pids: dict[Connection, int]) -> None:
    """Pass the forks' reports on to pytest, until all forks have ended. A test without a report fails the session."""
    hook = session.config.hook
    missing = {item.nodeid: item for item in session.items}
    codes = []
    while pids:
        wait(pids, timeout=1)
        for connection, pid in list(pids.items()):
            # The end of the pipe is no sign of a fork's end: a process that a test has left may hold it open.
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if has_ended:
                codes.append(os.waitstatus_to_exitcode(status))
                del pids[connection]
            for nodeid, reports in _received(connection):
                location = missing.pop(nodeid).location
                hook.pytest_runtest_logstart(nodeid=nodeid, location=location)
                for data in reports:
                    report = hook.pytest_report_from_serializable(config=session.config, data=data)
                    hook.pytest_runtest_logreport(report=report)
                hook.pytest_runtest_logfinish(nodeid=nodeid, location=location)
        if session.shouldfail or session.shouldstop:
            raise session.Failed(session.shouldfail or session.shouldstop)

    if missing or any(codes):
        first = next(iter(missing), "none")
        session.shouldfail = f"the forks ended with {codes}; {len(missing)} tests have no result, the first: {first}"
        raise session.Failed(session.shouldfail)


def _received(connection: Connection) -> Iterator[tuple[str, list[dict]]]:
    try:
        while connection.poll():
            yield connection.recv()
    except EOFError:
        return


# --- a fork ---------------------------------------------------------------------------------------


class _Sender:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_protocol(self, item, nextitem):
        serialise = item.config.hook.pytest_report_to_serializable
        reports = runtestprotocol(item, log=False, nextitem=nextitem)
        self._connection.send((item.nodeid, [serialise(config=item.config, report=report) for report in reports]))
        return True


def _taken(queue: int, files: list[list[pytest.Item]]) -> Iterator[pytest.Item]:
    while index := os.read(queue, INDEX_BYTES):
        yield from files[int.from_bytes(index, "big")]


def _run_fork(session: pytest.Session, items: Iterator[pytest.Item], connection: Connection) -> NoReturn:
    config = session.config
    code = 1
    try:
        restart_thread_pool()
        # A shell's background job ignores this signal, by which the parent ends its forks.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        # The parent's files for captured output would mix the output of all forks.
        capture = config.pluginmanager.get_plugin("capturemanager")
        capture.stop_global_capturing()
        capture.start_global_capturing()
        capture.suspend_global_capture()
        config._tmp_path_factory._basetemp = config._tmp_path_factory.mktemp("job")
        config.pluginmanager.register(_Sender(connection))

        for item, following in itertools.pairwise(itertools.chain(items, [None])):
            config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        code = 0
    except (KeyboardInterrupt, BrokenPipeError):
        # The fixtures end their servers.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        session._setupstate.teardown_exact(None)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(code)
