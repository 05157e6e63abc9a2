"""The lines about outages: one at the beginning, one at the end, and few where outages follow each other."""

import pytest

from peers.bus.outage import LONG_OUTAGE_S, QUIET_PERIOD_S, Outage


class Logged:
    """An outage with a clock that the test moves."""

    def __init__(self):
        self.lines, self.now = [], 100.0
        self.outage = Outage("own Redis", self.lines.append, lambda: self.now)

    def fails(self, after_s=0.0):
        self.now += after_s
        self.outage.fails("it fails; trying again")

    def record_success(self, after_s=0.0):
        self.now += after_s
        self.outage.record_success()


@pytest.fixture
def logged():
    return Logged()


def test_an_outage_is_logged_once_and_its_end_once(logged):
    logged.record_success()
    for _ in range(50):
        logged.fails(1.0)
        assert logged.outage.is_on
    logged.record_success(1.0)
    logged.record_success(1.0)
    assert logged.lines == ["it fails; trying again", "own Redis answers again, after 50.0 s"]
    assert not logged.outage.is_on


def test_short_outages_that_follow_each_other_are_counted(logged):
    for _ in range(1000):
        logged.fails(0.2)
        logged.record_success(0.1)
    assert len(logged.lines) <= 2 * (1 + 300 / QUIET_PERIOD_S)
    assert logged.lines[2].startswith("it fails; trying again (") and "short outages before" in logged.lines[2]


def test_a_long_outage_soon_after_another_is_logged(logged):
    logged.fails()
    logged.record_success(0.1)
    logged.fails(0.1)
    assert len(logged.lines) == 2
    logged.fails(LONG_OUTAGE_S)
    assert logged.lines[2:] == ["it fails; trying again"]
    logged.record_success()
    assert len(logged.lines) == 4
