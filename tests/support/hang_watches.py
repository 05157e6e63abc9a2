"""A pytest plugin: a test file fails if it leaves a hang watch running, which means that it has not closed a worker.

The simulator replaces the clock for the whole process, so such a thread would fail a later, unrelated simulation.
"""

import threading

import pytest

from peers.membership.hangs import THREAD_NAME

# A worker's thread may still be closing when its test ends.
GRACE_S = 10.0

# The test after which each running watch was first seen.
_first_seen: dict[threading.Thread, str] = {}


def running() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == THREAD_NAME and thread.is_alive()]


def note_running(test: str) -> None:
    for thread in running():
        _first_seen.setdefault(thread, test)


def require_none(grace_s: float = GRACE_S) -> None:
    """Fail with the tests that have left a watch. The watches end, so that no later file fails for them."""
    tests = set()
    for thread in running():
        watch = getattr(thread, "_target", None)
        thread.join(0 if tests else grace_s)
        if thread.is_alive():
            tests.add(_first_seen.get(thread, "the last test or a fixture"))
            watch.__self__.close()
    _first_seen.clear()
    if tests:
        pytest.fail(f"a hang watch is still running; close every worker of {', '.join(sorted(tests))}", pytrace=False)


@pytest.fixture(scope="module", autouse=True)
def no_hang_watch_left():
    yield
    require_none()


@pytest.fixture(autouse=True)
def hang_watches_noted(request):
    yield
    note_running(request.node.name)
