"""The default lease of a stream."""

import pytest

import degan.settings
from degan.core.runtime.partial_exchange.exchange_options import margin_warning
from degan.errors import UsageError
from degan.settings.loading import default_lease_s
from launch.local.plan import check_same_settings
from peers.exchange.options import Options

CLOCK = "mode.local_time_s=3"


def stream(*overrides, resumed=None):
    return degan.settings.load("smoke", ["mode.name=streaming_diloco", *overrides], resumed=resumed)


def test_only_a_stream_by_the_clock_has_the_shorter_default():
    assert [one.bus.lease_s for one in (stream(), stream(CLOCK), stream(CLOCK, "bus.lease_s=30"))] == [30, 10, 30]


def test_a_stored_run_resumes_with_its_lease(tmp_path):
    stored = stream(CLOCK, "bus.lease_s=30")
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(stored))
    assert stream(CLOCK, resumed=lambda name: tmp_path) == stored
    assert stream(CLOCK, resumed=lambda name: tmp_path / "new").bus.lease_s == 10
    with pytest.raises(UsageError, match="bus.lease_s"):
        check_same_settings(stored, stream(CLOCK, "bus.lease_s=10", resumed=lambda name: tmp_path), tmp_path)


def test_the_defaults_are_not_warned_of():
    settings = stream(CLOCK)
    options = Options(margin_s=3 * settings.mode.slack, lease_s=settings.bus.lease_s)
    assert not margin_warning(options, default_lease_s(settings))
