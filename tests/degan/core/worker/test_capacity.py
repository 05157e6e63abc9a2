"""The memory of a host against its workers: the doctor's finding, and the line at the start of a run."""

from __future__ import annotations

import logging

import pytest

import config
from degan.core.worker import capacity
from degan.utils import memory
from degan.worker import __main__ as worker
from degan.worker import prepare
from peers.doctor.findings import FAIL, OK, WARN
from tests.support.devices import pretend

MIB = 2**20
# The values of a vector of one MiB.
VALUES = MIB // 4
SETTINGS = config.load("smoke", ["device=cpu"])


@pytest.fixture
def free(monkeypatch):
    return lambda free_bytes: monkeypatch.setattr(memory, "free_bytes", lambda: free_bytes)


@pytest.mark.parametrize(
    ("free_bytes", "state"),
    [(54 * MIB, OK), (54 * MIB - 1, WARN), (12 * MIB, WARN), (12 * MIB - 1, FAIL), (None, WARN)],
)
def test_three_workers_take_four_to_sixteen_vectors_each_and_their_redis(free, free_bytes, state):
    free(free_bytes)
    assert capacity.finding(SETTINGS, 3, VALUES, redis_bytes=2 * MIB).state == state


def test_a_gpu_holds_the_vectors_that_a_cpu_must_have(free, monkeypatch):
    free(MIB)
    pretend(monkeypatch, "cuda", 1)
    assert capacity.finding(config.load("smoke", ["device=auto"]), 3, VALUES).state == WARN


def test_memory_that_a_worker_has_already_is_not_missing(free):
    free(MIB)
    assert capacity.finding(SETTINGS, 1, VALUES, held_bytes=15 * MIB).state == OK


@pytest.mark.parametrize(
    ("values", "free_gib", "line"),
    [
        (VALUES, 100, None),
        (200_000_000, 100, "100.0 GiB free; the vectors of 2 workers take up to 23.8 GiB"),
        (200_000_000, 9, "so the system may end a worker; use smaller networks, or fewer workers on this host"),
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
    assert line.endswith("; use smaller networks, or fewer workers on this host")


def test_a_worker_that_is_started_by_hand_looks_at_the_memory_itself(free, capsys):
    free(MIB)
    assert worker.main(["0", "--config", "smoke", "--dry-run", "--quiet"]) == 0
    assert "the vectors of 1 worker take up to" in capsys.readouterr().err
