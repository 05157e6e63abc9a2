"""The default lease of a stream."""

import pytest

import degan.settings
from degan.errors import UsageError
from launch.local.plan import check_same_settings

CLOCK = "mode.local_time_s=3"


def stream(*overrides):
    return degan.settings.load("smoke", ["mode.name=streaming_diloco", *overrides])


def test_only_a_stream_by_the_clock_has_the_shorter_default():
    assert [one.bus.lease_s for one in (stream(), stream(CLOCK), stream(CLOCK, "bus.lease_s=30"))] == [30, 10, 30]


def test_a_stored_run_with_the_earlier_default_resumes(tmp_path):
    check_same_settings(stream(CLOCK, "bus.lease_s=30"), stream(CLOCK), tmp_path)
    with pytest.raises(UsageError, match="bus.lease_s"):
        check_same_settings(stream(CLOCK, "bus.lease_s=60"), stream(CLOCK), tmp_path)
