"""The check that fails a test file for a worker that it has not closed."""

import contextlib

import pytest

from peers.membership.lifecycle import Lifecycle
from peers.membership.rendezvous import Policy
from peers.options import Options
from tests.support import hang_watches
from tests.support.fleets import memory_buses


def test_a_watch_that_is_left_fails_once_and_names_its_test(request):
    assert {"no_hang_watch_left", "hang_watches_noted"} <= set(request.fixturenames)
    with contextlib.closing(Lifecycle(memory_buses(1)[0], {}, Options(), print, Policy())) as life:
        life.meet([])
        hang_watches.note_running("test_careless")
        hang_watches.note_running("test_next")
        with pytest.raises(pytest.fail.Exception, match=r"test_careless$"):
            hang_watches.require_none(grace_s=0)
        hang_watches.require_none(grace_s=0)
