"""Open files and other things of own code in forks."""

import os
import random
import socket
import sqlite3
import tempfile
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch

from degan.core.job.process import inherited
from degan.utils import forking
from degan.utils.seeds import libraries_seeded, seed_libraries
from tests.support.forks import Fork
from tests.support.workers import DEADLINE_S

SAMPLES = 50


def sample(number: int) -> bytes:
    return bytes([number]) * 3000


def readers(folder: Path) -> dict:
    """Functions that read sample `number` from a file that is open already."""
    raw = open(folder / "raw", "w+b")  # noqa: SIM115
    unnamed = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115
    database = sqlite3.connect(folder / "samples.db")
    database.execute("create table samples (number integer primary key, content blob)")
    for number in range(SAMPLES):
        raw.write(sample(number))
        unnamed.write(sample(number))
        database.execute("insert into samples values (?, ?)", (number, sample(number)))
    database.commit()
    with zipfile.ZipFile(folder / "samples.zip", "w") as writer:
        for number in range(SAMPLES):
            writer.writestr(str(number), sample(number))
    archive = zipfile.ZipFile(folder / "samples.zip")

    def at_place(file):
        return lambda number: (file.seek(number * 3000), file.read(3000))[1]

    return {
        "raw": at_place(raw),
        "unnamed": at_place(unnamed),
        "zip": lambda number: archive.read(str(number)),
        "sqlite": lambda number: database.execute("select content from samples where number = ?", (number,)).fetchone()[
            0
        ],
    }


def read_in_forks(folder: str) -> None:
    """Two forks read all samples in opposite orders, each pausing in the middle of a read for the other one."""
    read = readers(Path(folder))
    places = [os.lseek(number, 0, os.SEEK_CUR) for number in files()]

    def work(order: range) -> int:
        assert places == [os.lseek(number, 0, os.SEEK_CUR) for number in files()]
        for _ in range(20):
            for number in order:
                for kind, one in read.items():
                    assert one(number) == sample(number), f"{kind}: sample {number} has the bytes of another one"
        return 0

    pids = [forking.fork(lambda order=order: work(order)) for order in (range(SAMPLES), range(SAMPLES)[::-1])]
    codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
    work(range(SAMPLES))
    os._exit(max(map(abs, codes)))


def files() -> list[int]:
    regular = (one for one in sorted(forking.descriptors()) if os.path.isfile(f"{forking.FD_FOLDER}/{one}"))
    return list(regular)


@pytest.mark.slow
def test_forks_read_the_right_samples_from_files_that_were_open_before(tmp_path):
    assert Fork(read_in_forks, str(tmp_path)).join(60) == 0


def compute_in_threads(values: torch.Tensor) -> int:
    barrier = threading.Barrier(8)

    def compute(_: int) -> torch.Tensor:
        barrier.wait()
        return values.sum()

    with ThreadPoolExecutor(barrier.parties) as pool:
        list(pool.map(compute, range(barrier.parties)))
    return 0


def compute_in_forks() -> None:
    values = torch.ones(100_000)
    # The threads of about one fork in ten collided.
    os._exit(any(forking.wait_for(forking.fork(lambda: compute_in_threads(values))) for _ in range(50)))


@pytest.mark.costly
def test_the_threads_of_a_fork_can_start_computing_at_the_same_time():
    assert Fork(compute_in_forks).join(DEADLINE_S) == 0


def write_in_forks(path: str) -> None:
    with open(path, "w", buffering=1) as log:
        for _ in range(3):
            os.waitpid(forking.fork(lambda: log.write("a line\n") * 0), 0)
    os._exit(0)


@pytest.mark.slow
def test_forks_write_into_one_log_in_turn(tmp_path):
    assert Fork(write_in_forks, str(tmp_path / "log")).join(60) == 0
    assert (tmp_path / "log").read_text() == "a line\n" * 3


def test_generators_of_own_code_are_found_and_each_gets_a_seed_of_its_own():
    held = [np.random.default_rng(), random.Random(), np.random.RandomState(), np.random.default_rng()]
    in_tuple = [(random.Random(),)]
    assert {*map(id, held), id(in_tuple[0][0])} <= {*map(id, inherited.generators())}

    def drawn(seed):
        with libraries_seeded(0):
            seed_libraries(seed, held)
            return [one.random() for one in (*held, random)] + [np.random.rand()]

    first, second = drawn(1), drawn(2)
    assert first == drawn(1) and len({*first, *second}) == 12


def refuse(*arguments):
    raise PermissionError(13, "Permission denied")


@pytest.mark.slow
def test_things_that_no_fork_can_use_are_named(monkeypatch, tmp_path):
    is_over = threading.Event()
    monkeypatch.setattr(threading, "enumerate", lambda: [threading.main_thread()])
    before = forking.descriptors()
    with open(tmp_path / "file", "w+"):
        assert forking.why_fork_is_unsafe(before) == ""
        with monkeypatch.context() as refusing:
            refusing.setattr(os, "open", refuse)
            assert forking.why_fork_is_unsafe(before) == "keeps a file open that cannot be opened again"
    with socket.socket():
        assert forking.why_fork_is_unsafe(before) == "keeps a connection open"
    with open(tmp_path / "lock.mdb", "w+"):
        assert forking.why_fork_is_unsafe(before) == "keeps an LMDB environment open"
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    assert forking.why_fork_is_unsafe(before) == "has used CUDA"
    monkeypatch.undo()
    thread = threading.Thread(target=is_over.wait)
    thread.start()
    try:
        assert forking.why_fork_is_unsafe(before) == "has started threads"
    finally:
        is_over.set()
        thread.join()
