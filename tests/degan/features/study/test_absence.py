"""What the user is told about the other sites when one drops out follows the rule by which a service runs them."""

import pytest

import degan.settings
from degan.features.study.status.stop_message import stop_message
from degan.storage.runs import absence
from degan.storage.runs.folder import SETTINGS
from tests.launch.local.test_supervise import Script

PLAIN = {
    "name": "lungs",
    "peers": {"relay": "rediss://localhost:1", "seats": ["a", "b", "c", "d"]},
    "security": {"study": "study-1"},
    "data": {"name": "folder", "classes": ["x", "y"], "channels": 1, "split": {"kind": "own"}},
    "classifier": {"name": "logistic"},
    "mode": {"name": "federated", "fraction": 1},
    "bus": {"on_isolation": "wait"},
}
PRIVATE = {"privacy": {"epsilon": 4}, "classifier": {"name": "private"}}


@pytest.mark.parametrize(
    ("blocks", "least", "verb"),
    [
        ({}, 2, "continue"),
        ({"bus": {"on_isolation": "wait", "min_peers": 3}}, 4, "wait"),
        ({"privacy": {"secure_sum": 3}}, 3, "continue"),
        ({"privacy": {"secure_sum": "all"}}, 4, "wait"),
        (PRIVATE, 4, "wait"),
        (PRIVATE | {"bus": {"on_isolation": "wait", "begin_with": 3}}, 3, "wait"),
    ],
)
def test_a_site_that_stops_is_told_whether_the_others_wait(tmp_path, blocks, least, verb):
    settings = degan.settings.build(PLAIN | blocks)
    (tmp_path / "w1").mkdir()
    (tmp_path / SETTINGS).write_text(degan.settings.dump(settings))
    message = stop_message(tmp_path)
    assert absence.sites_in_a_round(settings) == least
    assert f"the others {verb}" in message and f"{least} sites" in message


def test_nobody_waits_for_a_site_that_only_tests():
    settings = degan.settings.build(PLAIN | {"run": {"test_sites": ["d"]}, "bus": {"min_peers": 2}})
    assert ["wait" in absence.others_without(settings, worker) for worker in (2, 3)] == [True, False]


@pytest.mark.parametrize(
    ("workers", "setting", "said"),
    [
        (3, "bus.min_peers=1", "the others continue"),
        (3, "bus.min_peers=2", "the others wait"),
        (2, "connect_timeout_s=45", "the last worker stops in 45 s"),
        (2, "bus.on_isolation=go_on", "the others continue"),
    ],
)
def test_the_launcher_says_whether_the_others_wait_for_a_dead_worker(workers, setting, said):
    settings = degan.settings.load("smoke", [f"peers={workers}", setting])
    one = Script(workers, {1: {0: -9}, 3: dict.fromkeys(range(1, workers), 0)}, settings=settings)
    one.run()
    assert said in one.said[0]
