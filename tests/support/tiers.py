"""Where a test runs, as a pytest plugin: in CI, or only in `make release` if it is marked `release`.

`make test` runs the quick part of CI's tests. It leaves out those that start a process or a server, and those that are
marked `slow`.

Nobody marks the first kind by hand. Collection follows the global names in the code of the test and of its fixtures,
through the helpers in `tests`, and adds the mark `processes` where they lead to one of `STARTERS`. It does not look
into the product, so a test whose processes the product starts requests the fixture `processes`. A test of the quick
tier that starts a process all the same fails. The mark `quick` keeps one contract run and one launch in that tier.
"""

from __future__ import annotations

import functools
import inspect
import multiprocessing.process
import os
import subprocess
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import pytest

from tests.support import promises
from tests.support.forks import Fork

STARTERS = (
    *(subprocess.run, subprocess.call, subprocess.check_call, subprocess.check_output, subprocess.Popen),
    *(os.fork, os.posix_spawn, multiprocessing.Process, Fork),
)
# Parameters by which a test selects the fixture of a server, with `request.getfixturevalue`.
SERVERS = ("redis", "redis_url", "redis_with_mac", "fake", "fake_url")
# Every way to start a process ends in one of these calls.
WATCHED = (
    *((subprocess.Popen, "__init__"), (os, "fork"), (os, "posix_spawn")),
    *((multiprocessing.process.BaseProcess, "start"), (Fork, "__init__")),
)
# These programs only answer a question, as does `--version`. Libraries call them in whichever test comes first.
QUERIES = ("git", "ldconfig", "uname", "file", "lscpu")
# These take minutes each. They run first, so that no core is idle while the last of them ends.
LONGEST = (
    *("tests/docs/test_blocks.py", "tests/test_readme.py", "tests/degan/test_learning.py", "tests/chaos/"),
    *("tests/test_packaging.py", "tests/test_task_examples.py"),
)
# What each value of --tier selects.
TIERS = {"quick": {"quick"}, "ci": {"quick", "slow"}, "release": {"release"}, "all": {"quick", "slow", "release"}}
MARKS = (
    "slow: in CI, but not in make test",
    "release(in_ci=0): only in make release, except for the cases in_ci: a list of their IDs, or the size of a sample",
    "processes: starts a process or a server; in CI, but not in make test. Collection adds this mark",
    "quick: in make test although it starts a process",
    "device: runs on an accelerator, simulated or real. `on_device` adds this mark",
    "unforked: its commands start as new interpreters, not as forks of the command server",
)
STARTED = pytest.StashKey[list]()
IS_RELEASE = pytest.StashKey[bool]()


def pytest_addoption(parser):
    parser.addoption(
        "--tier",
        choices=TIERS,
        default="ci",
        help="quick: make test; ci (default): all that CI runs; release: what make release adds; all: both",
    )


def pytest_configure(config):
    for mark in MARKS:
        config.addinivalue_line("markers", mark)

    started = config.stash[STARTED] = []
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    for owner, name in WATCHED:
        patch.setattr(owner, name, _recording(getattr(owner, name), started))


@pytest.fixture(scope="session")
def processes():
    """Takes the requesting test or fixture out of the quick tier: the product starts processes on its behalf."""


# --- collection -----------------------------------------------------------------------------------


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector):
    """Divide a function's cases between CI and the release, before the command line selects some of them."""
    made = yield
    cases = [one for one in made if isinstance(one, pytest.Function)] if isinstance(made, list) else []
    for case in _beyond_ci(cases):
        case.stash[IS_RELEASE] = True
    promises.check(collector.config.rootpath, {case.nodeid: IS_RELEASE not in case.stash for case in cases})
    return made


def _beyond_ci(cases: list[pytest.Function]) -> list[pytest.Function]:
    marked = [case for case in cases if case.get_closest_marker("release")]
    in_ci = marked[0].get_closest_marker("release").kwargs.get("in_ci", 0) if marked else 0
    if isinstance(in_ci, int):
        # By a hash, because neighbouring cases share most of their parameters.
        return sorted(marked, key=lambda case: zlib.crc32(case.nodeid.encode()))[in_ci:]

    if unknown := set(in_ci) - {case.callspec.id for case in marked}:
        pytest.fail(f"{marked[0].originalname} has no case {min(unknown)}; update in_ci", pytrace=False)
    return [case for case in marked if case.callspec.id not in in_ci]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    for item in items:
        if _needs_processes(item):
            item.add_marker("processes")

    wanted = TIERS[config.option.tier]
    config.hook.pytest_deselected(items=[item for item in items if tier_of(item) not in wanted])
    items[:] = [item for item in items if tier_of(item) in wanted]
    items.sort(key=lambda item: not item.nodeid.startswith(LONGEST))


def tier_of(item: pytest.Item) -> str:
    if IS_RELEASE in item.stash:
        return "release"
    marks = {mark.name for mark in item.iter_markers()}
    return "slow" if "slow" in marks or ("processes" in marks and "quick" not in marks) else "quick"


def _needs_processes(item: pytest.Function) -> bool:
    parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
    fixtures = [one.func for found in item._fixtureinfo.name2fixturedefs.values() for one in found]
    return (
        "processes" in item.fixturenames
        or ("request" in item.fixturenames and any(isinstance(one, str) and one in SERVERS for one in parameters))
        or any(map(_starts_processes, [item.function, *fixtures]))
    )


@functools.cache
def _starts_processes(function: Callable) -> bool:
    """Whether the function names a starter, directly or through other functions and classes of the tests."""
    waiting, seen = [function], set()
    while waiting:
        value = inspect.unwrap(waiting.pop())
        if value in STARTERS:
            return True
        if value not in seen:
            seen.add(value)
            waiting += _named_by(value)
    return False


@functools.cache
def _named_by(value: Callable) -> list[Callable]:
    """The methods of a class, or the functions and classes that a function names; nothing outside the tests."""
    if (getattr(value, "__module__", None) or "").partition(".")[0] != "tests":
        return []
    if isinstance(value, type):
        found = [*value.__bases__, *vars(value).values()]
    elif isinstance(value, FunctionType):
        names = set(_names_in(value.__code__))
        found = [value.__globals__.get(name) for name in names]
        found += [vars(module).get(name) for module in found if isinstance(module, ModuleType) for name in names]
    else:
        return []
    return [one for one in found if inspect.isroutine(one) or isinstance(one, type)]


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


# --- the check at run time ------------------------------------------------------------------------


def _recording(start: Callable, started: list[str]) -> Callable:
    @functools.wraps(start)
    def record(*arguments, **named):
        what = start.__qualname__
        if what == "Popen.__init__":
            command = arguments[1] if arguments[1:] else named["args"]
            what = " ".join(map(str, command)) if isinstance(command, list | tuple) else str(command)
        if Path(what.partition(" ")[0]).name not in QUERIES and not what.endswith(" --version"):
            started.append(what[:200])
        return start(*arguments, **named)

    return record


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    item.config.stash[STARTED].clear()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    result = yield
    started = list(item.config.stash[STARTED])
    # The test may have looked up a server that an earlier test started.
    if "processes" in item._request.fixturenames:
        started.append("a server")
    if started and tier_of(item) == "quick" and not item.get_closest_marker("processes"):
        pytest.fail(f"this test started {started[0]!r}; let it request the fixture `processes`", pytrace=False)
    return result


def pytest_terminal_summary(terminalreporter, config):
    skipped = [report.nodeid for report in terminalreporter.stats.get("skipped", [])]
    for nodeid in promises.among(config.rootpath, skipped):
        terminalreporter.line(f"a promise of README was not tested: {nodeid} was skipped", yellow=True)
