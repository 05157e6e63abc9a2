"""The memory of a host against its workers: the doctor's finding, and the line at the start of a run."""

import logging

import pytest

import degan.settings
from degan.core.job import capacity
from degan.core.job.footprint import footprint_of
from degan.utils import memory
from degan.worker import __main__ as worker
from degan.worker import prepare
from peers.doctor.findings import FAIL, OK, WARN
from tests.support.devices import pretend

MIB = 2**20
# The values of a vector of one MiB.
VALUES = MIB // 4
# A GAN with an EMA takes 5.7 vectors, and this exchange with two peers 1 + 3 / 8 + 2 * (6 / 8 + 1 / 4) + 3 / 4.
EXCHANGE = "mode={name: partial_exchange, parts: 4, slack: 2, codec: float16}"
SETTINGS = degan.settings.load("smoke", ["device=cpu", EXCHANGE])


@pytest.fixture
def free(monkeypatch):
    return lambda free_bytes: monkeypatch.setattr(memory, "free_bytes", lambda: int(free_bytes))


@pytest.mark.parametrize(
    ("free_bytes", "state"),
    [(35.5 * MIB, OK), (35.4 * MIB, WARN), (12 * MIB, WARN), (12 * MIB - 1, FAIL)],
)
def test_three_workers_take_four_vectors_each_up_to_their_peak_and_their_redis(free, free_bytes, state):
    free(free_bytes)
    assert capacity.finding(SETTINGS, 3, VALUES, redis_bytes=2 * MIB).state == state


def test_the_named_size_fits(free):
    free(100 * MIB)
    named = int(capacity.finding(SETTINGS, 3, 10**9).fix.split()[5].replace(",", ""))
    assert [capacity.finding(SETTINGS, 3, values).state for values in (named, named + 10)] == [OK, WARN]


def test_the_peak_follows_the_mode_and_the_number_of_peers():
    def peak(mode, workers=2):
        return footprint_of(degan.settings.load("smoke", [f"mode={{name: {mode}}}", f"peers={workers}"])).worker

    assert peak("local") < peak("partial_exchange") < peak("partial_exchange, parts: 1")
    assert peak("federated") < peak("diloco") < peak("diloco", 8)
    assert peak("diloco, route: all_reduce, fraction: 1", 8) < peak("diloco")


def test_a_gpu_holds_the_vectors_that_a_cpu_must_have(free, monkeypatch):
    free(MIB)
    pretend(monkeypatch, "cuda", 1)
    assert capacity.finding(degan.settings.load("smoke", ["device=auto"]), 3, VALUES).state == WARN


def test_memory_that_a_worker_has_already_is_not_missing(free):
    free(MIB)
    assert capacity.finding(SETTINGS, 1, VALUES, held_bytes=15 * MIB).state == OK


@pytest.mark.parametrize(
    ("values", "free_gib", "line"),
    [
        (VALUES, 100, None),
        (200_000_000, 100, "100.0 GiB free; the vectors of 2 workers and their Redis take up to 16.9 GiB"),
        (
            200_000_000,
            9,
            "so the system may end a worker; use networks of at most 106,663,095 values, or fewer workers on this host",
        ),
    ],
)
def test_a_start_speaks_only_of_much_memory(free, caplog, values, free_gib, line):
    free(free_gib * 2**30)
    with caplog.at_level(logging.INFO, "degan"):
        capacity.check(SETTINGS, 2, values)
    assert [message.endswith(line) for message in caplog.messages] == ([True] if line else [])


def test_the_launchers_preparation_refuses_workers_that_cannot_fit(free, capsys):
    free(MIB)
    assert prepare.main(["--config", "smoke"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("degan: memory: the networks have ") and "1.0 MiB free; the vectors of 3 workers" in line
    assert "; use networks of at most " in line


def test_a_worker_that_is_started_by_hand_looks_at_the_memory_itself(free, capsys):
    free(MIB)
    assert worker.main(["0", "--config", "smoke", "--dry-run", "--quiet"]) == 0
    assert "the vectors of 1 worker and its Redis take up to" in capsys.readouterr().err
