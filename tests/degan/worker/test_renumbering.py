"""The workers' folders on one host after an edit of `peers`; `tests/simulator/test_host_lists.py` trains on them."""

import json

import pytest

import degan.settings
from degan.core.job import home
from degan.errors import UsageError
from degan.storage.runs.folder import REGROUPED
from degan.utils import locks
from degan.worker.renumbering import renumber


def urls(hosts, password="***"):
    return [f"redis://:{password}@{host}:6379" for host in hosts]


def save(run, hosts, numbers):
    for number in numbers:
        (checkpoint := run / f"w{number}/checkpoints/000005").mkdir(parents=True)
        (checkpoint / "model").write_text(str(number))
        (checkpoint / "manifest.json").write_text('{"files": {"model": ""}}')
        (run / f"w{number}/environment.json").write_text(json.dumps({"redis": {"urls": urls(hosts)}}))


def resume(run, hosts, workers, mode="partial_exchange"):
    """Returns the former number of each folder."""
    values = {"name": "a", "data": {"name": "digits"}, "classifier": {"name": "mlp"}, "mode": {"name": mode}}
    settings = degan.settings.build(values | {"peers": urls(hosts, "secret")})
    for worker in workers:
        renumber(run, settings, worker, lambda line: None)
    return {int(path.parts[-4][1:]): int(path.read_text()) for path in run.glob("w*/checkpoints/*/model")}


@pytest.mark.parametrize(
    ("before", "here", "after", "workers", "expected", "is_regrouped"),
    [
        ("abc", [1], "bc", [0], {0: 1}, True),
        ("abc", [0], "ac", [0], {0: 0}, True),
        # The last host leaves, so nobody gets another number.
        ("abc", [0], "ab", [0], {0: 0}, True),
        ("abc", [1], "xy", [1], {1: 1}, True),
        # Only other hosts change their numbers.
        ("abc", [0], "acb", [0], {0: 0}, True),
        ("abc", [1], "dbce", [1], {1: 1}, False),
        ("abc", [1], "xyz", [1], {1: 1}, False),
        # The address has changed too, or all workers share a Redis.
        ("abc", [2], "xy", [1], {1: 2}, True),
        ("aaa", [1], "aa", [0], {0: 1}, True),
        # A second worker on this host gets no state.
        ("abc", [1], "abcd", [3, 1], {1: 1}, False),
        # All workers share the folder, and start in any order.
        ("abc", [0, 1, 2], "bcde", [3, 1, 0, 2], {0: 1, 1: 2}, True),
        ("abc", [0, 1, 2], "cab", [0, 1, 2], {0: 2, 1: 0, 2: 1}, True),
        ("abc", [0, 1, 2], "wxyz", [3, 2, 1, 0], {0: 0, 1: 1, 2: 2}, False),
    ],
)
def test_a_host_keeps_its_state_under_its_new_number(tmp_path, before, here, after, workers, expected, is_regrouped):
    save(tmp_path, before, here)
    assert resume(tmp_path, after, workers) == expected == resume(tmp_path, after, workers)
    assert len(list(tmp_path.rglob("model"))) == len(here)
    assert [path.with_name(REGROUPED).exists() for path in tmp_path.glob("w*/*/*/model")] == [is_regrouped] * len(
        expected
    )
    assert not any("secret" in path.read_text() for path in tmp_path.rglob("*.json"))


@pytest.mark.parametrize(
    ("before", "here", "after", "worker", "right"),
    [("abc", [1], "bcd", 1, 0), ("abc", [1], "bcd", 2, 0), ("ab", [1], "bc", 1, 0), ("abcd", [2, 3], "bcd", 0, 1)],
)
def test_a_wrong_number_is_refused_before_anything_moves(tmp_path, before, here, after, worker, right):
    save(tmp_path, before, here)
    with pytest.raises(UsageError, match=f"the number {right}, not {worker}"):
        resume(tmp_path, after, [worker])
    assert resume(tmp_path, after, []) == {number: number for number in here}
    assert resume(tmp_path, after, [right, worker])[right] == here[0]


def test_a_worker_with_a_place_in_a_graph_is_refused_another_number(tmp_path):
    save(tmp_path, "abc", [1])
    with pytest.raises(UsageError, match="keep the order of `peers`"):
        resume(tmp_path, "bcd", [0], "gossip")
    assert resume(tmp_path, "dbc", [1], "gossip") == {1: 1}


def test_the_folder_of_a_running_worker_stays_and_an_idle_one_forbids_a_new_start(tmp_path):
    save(tmp_path, "abc", [1])
    with locks.acquire(tmp_path / "w1/pid"):
        assert resume(tmp_path, "bc", [0]) == {1: 1}
        assert not home.idle_folders(tmp_path)
    assert "rename that folder to w0" in home.why_not_new(home.idle_folders(tmp_path), 0)
