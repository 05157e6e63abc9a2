"""Settings of the test session, and its Redis servers."""

import atexit
import contextlib
import fcntl
import gc
import os
import random
import signal
import sys
import uuid
from pathlib import Path
from urllib.parse import urlsplit

os.environ.setdefault("OMP_NUM_THREADS", "1")


import hypothesis
import numpy as np
import pytest

from peers.errors import NotReportedError
from peers.vectors.pool import POOL
from tests.support import commands, forks, product, servers, share, wheels

pytest_plugins = ["tests.support.promises", "tests.support.tiers", "tests.support.hang_watches", "tests.support.costs"]

# These take minutes each. They run first, so that no core is idle while the last of them ends.
LONGEST = (
    *("tests/docs/test_blocks.py", "tests/test_readme.py", "tests/degan/test_learning.py", "tests/chaos/"),
    *("tests/test_packaging.py", "tests/test_task_examples.py", "tests/simulator/test_simulator.py"),
    "tests/wiring/test_pairs.py",
)
IS_XDIST_WORKER = "PYTEST_XDIST_WORKER" in os.environ

# The duration of an example is a property of the machine and no finding of a test.
untimed = hypothesis.settings(max_examples=30, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
# The tiers draw the same examples in every run; `make properties` searches new ones.
hypothesis.settings.register_profile("untimed", untimed, derandomize=True)
hypothesis.settings.register_profile("thorough", untimed, max_examples=120, derandomize=False)
hypothesis.settings.load_profile("untimed")


def pytest_addoption(parser):
    parser.addoption("--share", **share.OPTION)


def pytest_configure(config):
    """Reset SIGHUP, which children under nohup inherit as ignored; prepare the processes of the session."""
    signal.signal(signal.SIGHUP, signal.SIG_DFL)
    # A worker inherits the servers from the controller.
    if IS_XDIST_WORKER:
        return
    forks.own()
    stack = contextlib.ExitStack()
    config.add_cleanup(stack.close)
    stack.enter_context(commands.serving())
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(wheels.STARTUP)]))


@pytest.hookimpl(wrapper=True)
def pytest_collection(session):
    """Import the product before any test runs, and keep the garbage collector away from all that is loaded by then.

    A module that is first imported while a test has patched another would keep the stand-in. And a pass of the
    collector over torch and thousands of tests stops all threads.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        # Only the packages under test: `peers` and `launch` alone do without torch.
        tested = {item.nodeid.removeprefix("tests/").partition("/")[0] for item in session.items}
        product.import_all(sorted(tested.intersection(product.PACKAGES)))
        if "torch" in sys.modules:
            ask_no_placeholder_for_its_version()
        gc.freeze()
        gc.enable()


def pytest_unconfigure():
    """Let the exit collect all objects: Triton prints those that remain as leaks, below the summary.

    A worker of xdist shares the terminal, and has started with `sitecustomize`, which freezes them again at the exit.
    """
    atexit.unregister(gc.freeze)
    gc.unfreeze()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    chosen = share.of_tests(items, config.option.share)
    config.hook.pytest_deselected(items=list(set(items) - set(chosen)))
    items[:] = sorted(chosen, key=lambda item: not item.nodeid.startswith(LONGEST))


def ask_no_placeholder_for_its_version() -> None:
    """A worker on a bus in memory has URLs without a server (port 1, or another host), which nothing may contact."""
    from degan.core.job import describe

    ask = describe.server_version

    def server_version(url, access):
        parts = urlsplit(url)
        if parts.scheme != "unix" and (
            parts.port in (None, 1) or parts.hostname not in ("localhost", "127.0.0.1", "::1")
        ):
            raise NotReportedError("no test has started this server")
        return ask(url, access)

    describe.server_version = server_version


@pytest.fixture(scope="module", autouse=True)
def small_heap():
    """Freeze what a file's tests have left, mostly imported modules: collections and heap searches then skip it."""
    yield
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def no_custom_code_left():
    """Forget the custom code that a file's tests have registered."""
    yield
    if "degan.user_code" in sys.modules:
        sys.modules["degan.user_code"].give({})


@pytest.fixture(scope="module", autouse=True)
def ledgers(tmp_path_factory):
    """Keep the ledger and the record of sums out of the home folder, also in a file's shared fixtures."""
    folder = tmp_path_factory.getbasetemp() / "ledgers"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DEGAN_LEDGER", str(folder / uuid.uuid4().hex))
        yield folder


@pytest.fixture(autouse=True)
def own_ledger(ledgers):
    """Give each test an empty ledger, since many tests share their images."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DEGAN_LEDGER", str(ledgers / uuid.uuid4().hex))
        yield


@pytest.fixture(autouse=True)
def unforked(request):
    """Start the commands of a test that is marked `unforked` as new interpreters."""
    with pytest.MonkeyPatch.context() as patch:
        if request.node.get_closest_marker("unforked"):
            patch.setenv(commands.SOCKET, "")
        yield


@pytest.fixture(autouse=True)
def seeded():
    """Seed the global generators, so that a test draws the same values whichever tests ran before it."""
    random.seed(0)
    np.random.seed(0)
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.manual_seed(0)


@pytest.fixture(scope="session", autouse=True)
def no_hosts_contacted():
    """Keep `degan new --hosts` from resolving or contacting the host names that tests make up."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("launch.new.measure", lambda hosts: ({}, ["no host is contacted in this test"]))
        patch.setattr("launch.new.measure_speeds", lambda hosts, device: [1.0] * len(hosts))
        yield


@pytest.fixture(scope="session")
def redis_url():
    """A real redis-server, for the whole session."""
    with servers.redis_server() as url:
        yield url


@pytest.fixture(scope="session")
def fake_url():
    """fakeredis' TCP server, in a process of its own."""
    with servers.fake_server() as url:
        yield url


@pytest.fixture(scope="session")
def installed(tmp_path_factory):
    """The folder of commands of an environment that has the wheel. All workers of xdist share it."""
    shared_path = tmp_path_factory.getbasetemp().parent if IS_XDIST_WORKER else tmp_path_factory.getbasetemp()
    with open(shared_path / "installed.txt", "a+", encoding="utf-8") as record:
        fcntl.flock(record, fcntl.LOCK_EX)
        if not record.seek(0, os.SEEK_END):
            record.write(str(wheels.install(shared_path / "installed")))
        record.seek(0)
        return Path(record.read())


@pytest.fixture
def empty_cwd(monkeypatch, tmp_path_factory):
    """For tests that count a script's warnings: a worker warns of any file that changes below its starting folder."""
    monkeypatch.chdir(tmp_path_factory.mktemp("cwd"))


@pytest.fixture
def pooled():
    """Sets the size of this process's thread pool until the test ends."""
    yield POOL.resize
    POOL.resize(1)
