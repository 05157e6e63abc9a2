"""One task of a batch job with stand-ins for Redis and worker: signals, exit codes, and the order of its end."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import config
import degan.settings
from launch.cluster import batch
from launch.hosts import agent


class Task:
    """Task 0 of a job with two workers, whose other task is played by the test; `order` has the events."""

    def __init__(self, run: Path, monkeypatch) -> None:
        self.run, self.order, self.code, self.is_signalled = run, [], 0, False
        (run / "w0").mkdir(parents=True)
        (run / "password").write_text("secret")
        (run / "job.yaml").write_text(config.dump(config.load("smoke", ["peers=2", "run.steps=20"])))
        self.meeting = run / "nodes" / "7-0"
        self.meeting.mkdir(parents=True)
        (self.meeting / "1").write_text("redis://other:1")
        for name, value in {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "0", "SLURM_PROCID": "0"}.items():
            monkeypatch.setenv(name, value)
        monkeypatch.setattr(agent, "describe", lambda: {"redis": "redis-server"})
        monkeypatch.setattr(agent, "start_redis", lambda *words: self.order.append("Redis begins") or {"port": 1})
        monkeypatch.setattr(agent, "end", lambda home, is_done: self.order.append("Redis ends"))
        monkeypatch.setattr(batch, "_work", self.work)
        monkeypatch.setattr(batch.time, "sleep", self.sleep)

    def work(self, number: int, settings: Path, run: Path, words: list[str], note_signal) -> int:
        self.order.append("the worker ends")
        self.tasks = os.environ.get("SLURM_NTASKS")
        if self.is_signalled:
            note_signal(signal.SIGUSR1)
        return self.code

    def sleep(self, seconds: float) -> None:
        self.order.append("waits")
        (self.meeting / "1.ended").touch()

    def trains_until(self, step: int) -> None:
        (self.run / "w0" / "stats.jsonl").write_text(json.dumps({"step": step}) + "\n")


@pytest.fixture
def task(tmp_path, monkeypatch):
    before = {number: signal.getsignal(number) for number in batch.STOP_SIGNALS}
    yield Task(tmp_path / "run", monkeypatch)
    for number, handler in before.items():
        signal.signal(number, handler)


def test_the_redis_of_a_task_stays_until_the_others_have_ended(task):
    task.trains_until(20)
    assert batch.main([str(task.run)]) == 0
    assert task.order == ["Redis begins", "the worker ends", "waits", "Redis ends"]
    assert (task.meeting / "0.ended").exists()


@pytest.mark.parametrize(
    ("code", "step", "expected"),
    [
        (0, 10, 75),
        (0, None, 75),  # asked before its first step
        (-signal.SIGUSR2, None, 75),  # still starting
        (-signal.SIGKILL, 10, -signal.SIGKILL),
        (2, None, 2),
    ],
)
def test_a_job_goes_on_where_its_workers_have_ended_on_request(task, code, step, expected):
    task.code = code
    if step is not None:
        task.trains_until(step)
    assert batch.main([str(task.run)]) == expected


@pytest.mark.parametrize(("is_signalled", "expected"), [(True, 75), (False, 0)])
def test_a_script_sees_one_task_and_is_not_queued_again_after_its_own_break(task, monkeypatch, is_signalled, expected):
    (task.run / "train.py").touch()
    settings = degan.settings.load(None, ["run.steps=20"], code=f"{task.run / 'train.py'}:script")
    (task.run / "job.yaml").write_text(config.dump(settings))
    monkeypatch.setattr(os, "environ", {**os.environ, "SLURM_NTASKS": "2"})
    task.is_signalled = is_signalled
    task.trains_until(10)
    assert batch.main([str(task.run)]) == expected and task.tasks == "1"


def test_a_signal_before_the_worker_starts_ends_the_task_and_its_redis(task, monkeypatch):
    (task.meeting / "1").unlink()
    monkeypatch.setattr(batch.time, "sleep", lambda seconds: signal.raise_signal(signal.SIGUSR1))
    with pytest.raises(SystemExit) as ending:
        batch.main([str(task.run)])
    assert ending.value.code == 75 and task.order == ["Redis begins", "Redis ends"]


# A worker that tells when it listens, and which signal it has got.
WORKER = """
import signal, sys
def end(number, frame):
    print(signal.Signals(number).name, flush=True)
    sys.exit(5)
signal.signal(signal.SIGUSR2, end)
print("listens", flush=True)
while True:
    signal.pause()
"""
WORK = """
import pathlib, sys
sys.path.remove("")
from launch.cluster import batch
sys.exit(batch._work(0, *map(pathlib.Path, "sr"), []))
"""


@pytest.mark.parametrize("name", ["SIGUSR1", "SIGUSR2", "SIGTERM", "SIGINT"])
def test_every_signal_to_a_task_reaches_its_worker_as_one_request_to_all(tmp_path, name):
    """With `proctrack/cgroup` Slurm sends a signal to the task alone, not to its children."""
    (tmp_path / "degan").mkdir()
    (tmp_path / "degan" / "__init__.py").touch()
    (tmp_path / "degan" / "worker.py").write_text(WORKER)
    root = Path(__file__).parents[3]
    # The worker is a module of the task's folder, and the task itself imports degan from here.
    environment = os.environ | {"PYTHONPATH": str(root)}
    with subprocess.Popen(
        [sys.executable, "-c", WORK], cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True
    ) as task:
        assert task.stdout.readline() == "listens\n"
        task.send_signal(getattr(signal, name))
        assert task.stdout.readline() == "SIGUSR2\n"
        assert task.wait() == 5
