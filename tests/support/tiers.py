"""The tiers of the suite, as a pytest plugin. CI runs `--tier quick`, which is `make test`, and `--tier long`.

The extended tier has the tests that `tests.support.extended` selects, and none that `tests.support.promises` lists.

A test is in the long tier if it starts a process or a server, if it is marked `slow`, or if it was
measured as expensive (`tests.support.costs`).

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
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import pytest

from tests.support import costs, extended, promises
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
# The wiring, the oracles, the golden files and the released surface stay in the quick tier, whatever they cost.
CORE = (
    "tests/pins/test_outgoing.py",
    "tests/wiring/test_accumulation.py",
    "tests/wiring/test_data.py",
    "tests/wiring/test_epsilon.py",
    "tests/wiring/test_prediction.py",
    "tests/wiring/test_protections.py",
    "tests/wiring/test_script.py",
    "tests/wiring/test_script_without_validation.py",
    "tests/wiring/test_secure_sum.py",
    "tests/wiring/test_service.py",
    "tests/wiring/test_stats.py",
    "tests/wiring/test_verdict.py",
    "tests/pins/test_outgoing.py",
    "tests/pins/test_worker_order.py",
    "tests/peers/draws/test_draws.py",
    "tests/degan/features/secure_sum/test_sum_guard.py",
    "tests/degan/modes/test_oracles.py",
    "tests/degan/modes/test_cellular.py::test_a_lone_cell_without_chance_is_plain_training",
    "tests/degan/modes/test_classifier_oracles.py::test_one_worker_is_the_local_mode",
    "tests/degan/modes/test_classifier_oracles.py::test_a_federated_round_of_one_sgd_step_is_a_step_on_the_union",
    "tests/degan/modes/test_federated.py::test_one_local_sgd_step_on_equal_shards_is_a_step_on_the_union",
    "tests/degan/modes/test_gossip.py::test_a_round_on_the_complete_graph_is_the_plain_average_of_all_trained_weights",
    "tests/degan/modes/test_keep_local.py::test_with_every_parameter_local_a_mode_is_the_local_mode",
    "tests/degan/modes/test_multi_discriminator.py::test_one_worker_is_plain_alternating_gan_steps",
    "tests/degan/modes/test_on_end.py::test_one_worker_ends_as_in_the_local_mode",
    "tests/degan/test_golden.py",
    "tests/pins/test_splits.py",
    "tests/degan/test_released.py",
    "tests/test_surface.py",
)
# These take minutes each. They run first, so that no core is idle while the last of them ends.
LONGEST = ("tests/docs/test_blocks.py", "tests/test_readme.py", "tests/degan/test_learning.py", "tests/chaos/")
TIERS = "quick", "long", "extended"
MARKS = (
    "release: x",
    "unforked: x",
    "slow: takes many seconds; in the long tier, and left out by plain pytest",
    "expensive: listed in tests/expensive.txt; in the long tier. Collection adds this mark",
    "extended: listed in tests/extended.txt; left out by CI. Collection adds this mark",
    "processes: starts a process or a server; in the long tier. Collection adds this mark",
    "device: runs on an accelerator, simulated or real. `on_device` adds this mark",
    "quick: in the quick tier although it starts a process or is expensive",
)
STARTED = pytest.StashKey[list]()


def pytest_addoption(parser):
    parser.addoption(
        "--tier",
        choices=(*TIERS, "all"),
        help="quick: make test; long: make slow; all: make test-all. Default: all but the tests marked slow",
    )
    parser.addoption("--record-expensive", action="store_true", help=f"add the expensive tests to {costs.LIST}")


def pytest_configure(config):
    for mark in MARKS:
        config.addinivalue_line("markers", mark)
    # The tier replaces the default selection of pyproject.toml.
    if config.option.tier and config.option.markexpr == "not slow":
        config.option.markexpr = ""

    if config.option.record_expensive:
        config.pluginmanager.register(costs.Recorder(exempt=CORE))

    started = config.stash[STARTED] = []
    patch = pytest.MonkeyPatch()
    config.add_cleanup(patch.undo)
    for owner, name in WATCHED:
        patch.setattr(owner, name, _recording(getattr(owner, name), started))


@pytest.fixture(scope="session")
def processes():
    """Puts the requesting test or fixture into the long tier: the product starts processes on its behalf."""


# --- collection -----------------------------------------------------------------------------------


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    expensive = costs.listed(config.rootpath)
    # The lines for single cases can be checked only where all cases are collected.
    is_whole = not config.getoption("lf", False) and not any("[" in argument for argument in config.args)
    nodeids = [item.nodeid for item in items] if is_whole else []
    beyond_ci = extended.select(config.rootpath, nodeids)
    promises.check(config.rootpath, nodeids, beyond_ci)
    for item in items:
        if item.nodeid in beyond_ci:
            item.add_marker("extended")
        if costs.function_of(item.nodeid) in expensive:
            item.add_marker("expensive")
        if _needs_processes(item):
            item.add_marker("processes")

    if config.option.tier in TIERS:
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != config.option.tier])
        items[:] = [item for item in items if tier_of(item) == config.option.tier]
    items.sort(key=lambda item: not item.nodeid.startswith(LONGEST))


def tier_of(item: pytest.Item) -> str:
    marks = {mark.name for mark in item.iter_markers()}
    if "extended" in marks:
        return "extended"
    return "long" if "slow" in marks or (marks & {"processes", "expensive"} and "quick" not in marks) else "quick"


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
