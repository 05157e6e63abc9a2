"""Workers that are started by hand on one host share its cores."""

import os

import pytest
import torch

from degan.core.job.process import cores
from degan.core.job.process.cores import Cores
from degan.storage.runs.environment import usable_cores
from peers.vectors.pool import POOL


@pytest.fixture
def threads(monkeypatch, pooled):
    """The number of threads that torch has, from 16 on a host with 8 cores; nothing is set in this process."""
    found = [16]
    monkeypatch.setattr(cores, "usable_cores", lambda: 8)
    monkeypatch.setattr(torch, "get_num_threads", lambda: found[-1])
    monkeypatch.setattr(torch, "set_num_threads", found.append)
    return found


def test_a_worker_takes_its_share_and_less_when_another_one_comes(threads):
    lines = []
    share = Cores(lines.append, {}).share
    for workers in (1, 1, 3, 3, 2, 1, 4, 20):
        share(workers)
    # Fewer workers change nothing: without slack a run repeats bit by bit, whoever is killed and comes back.
    assert threads == [16, 8, 2, 1]
    assert len(lines) == 3 and "3 workers of this host share 8 cores; threads per worker: 2 " in lines[1]


def test_a_person_who_has_set_the_threads_has_decided(threads):
    for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS"):
        Cores(print, {name: "16"}).share(4)
    threads.append(1)
    Cores(print, {}).share(4)
    assert threads == [16, 1]


@pytest.mark.parametrize(
    ("groups", "files", "expected"),
    [
        ("0::/", {"cpu.max": "150000 100000"}, 2),
        ("0::/", {"cpu.max": "max 100000"}, 64),
        ("0::/job/step", {"job/cpu.max": "300000 100000", "job/step/cpu.max": "max 100000"}, 3),
        ("0::/elsewhere", {"cpu.max": "50000 100000"}, 1),
        ("4:memory:/a\n3:cpu,cpuacct:/a", {"cpu/a/cpu.cfs_quota_us": "400000", "cpu/a/cpu.cfs_period_us": "100000"}, 4),
        ("3:cpu,cpuacct:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 64),
        ("", {}, 64),
    ],
)
def test_the_quota_of_a_container_counts(tmp_path, monkeypatch, groups, files, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)))
    own = tmp_path / "own"
    own.write_text(groups, encoding="ascii")
    for name, text in files.items():
        file = tmp_path / "cgroups" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{text}\n", encoding="ascii")
    monkeypatch.setattr("degan.utils.cgroups.MEMBERSHIPS", own)
    monkeypatch.setattr("degan.utils.cgroups.ROOT", tmp_path / "cgroups")
    assert usable_cores() == expected


@pytest.mark.parametrize(
    ("setting", "torch_threads", "workers", "expected"),
    [
        (None, 16, 1, 4),
        (None, 16, 2, 2),
        (None, 16, 3, 1),
        (None, 1, 1, 4),
        (None, 1, 4, 2),
        (None, 1, 8, 1),
        (7, 1, 3, 7),
        (1, 16, 1, 1),
    ],
)
def test_the_pool_has_the_spare_cores_or_half_of_the_share_unless_it_is_set(
    threads, setting, torch_threads, workers, expected
):
    threads.append(torch_threads)
    Cores(print, {"OMP_NUM_THREADS": str(torch_threads)}, setting).share(workers)
    assert POOL.size == expected
