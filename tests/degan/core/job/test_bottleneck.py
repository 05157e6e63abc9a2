"""The log and the report say when the data is the bottleneck, and what to set."""

import pytest

from degan.core.job.bottleneck import advised_workers
from degan.reports.sections import workers
from degan.storage.runs.folder import read_run
from tests.support.loops import Live


@pytest.mark.parametrize(
    ("wait_s", "trained_s", "batches", "loaders", "advised"),
    [
        (16, 20, 100, 0, 4),  # reading takes four times as long as a step
        (4, 8, 100, 2, 4),  # the same with two loader workers
        (5, 20, 100, 0, 2),
        (19.99, 20, 100, 0, 8),
        (19.99, 20, 100, 8, 16),
        (3, 20, 100, 0, None),  # a small share
        (1, 2, 10, 0, None),  # too short to tell
        (10, 20, 100_000, 0, None),  # a tiny model, whose batches are cheaper to read than to receive
    ],
)
def test_the_advice_is_as_many_loader_workers_as_keep_up(wait_s, trained_s, batches, loaders, advised):
    assert advised_workers(wait_s, trained_s, batches, loaders) == advised


@pytest.mark.parametrize("is_slow", [True, False])
def test_the_log_says_it_once_and_the_report_too(tmp_path, monkeypatch, is_slow):
    live = Live(tmp_path, monkeypatch)
    live.at[2] = lambda: setattr(live.setup.shard, "wait_s", 2.4 * is_slow)
    live.at[5] = lambda: setattr(live.setup.shard, "wait_s", 17.0 * is_slow)
    live.run()

    logged = [line for line in live.logged if "bottleneck" in line]
    reported = [one for one in workers.section(read_run(tmp_path)) if isinstance(one, str) and "bottleneck" in one]
    assert len(logged) == len(reported) == is_slow
    if is_slow:
        assert live.stats[0]["data_s"] == pytest.approx(0.8)
        assert "80%" in logged[0] and "data.num_workers to " in logged[0]
        assert "29%" in reported[0] and "`data.num_workers` to 2" in reported[0]
