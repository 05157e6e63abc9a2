"""The tasks of a Slurm job, with real Redis servers and stand-ins for the workers and Slurm's commands."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import degan.settings
from degan.settings.credentials import access_of
from launch.cluster import slurm_queue
from peers.bus.redis.client import make_client
from tests.launch.cluster.test_slurm import program

# It ends when the test writes its exit code and event, or on SIGUSR2 unless its pass is long.
WORKER = """
import json, os, pathlib, shutil, signal, sys, time
home = pathlib.Path("run", "w" + sys.argv[1])
home.mkdir(exist_ok=True)
signal.signal(signal.SIGUSR2, lambda *_: (home / "long").exists() or (home / "end").write_text("0 stopped"))
shutil.copy(sys.argv[3], home / "settings.yaml")
(home / "ready").write_text(str(os.getpid()))
while not (home / "end").exists() or not (home / "end").read_text():
    time.sleep(0.02)
code, event = (home / "end").read_text().split()
(home / "events.jsonl").write_text(json.dumps({"event": event}) + "\\n")
os.kill(os.getpid(), 9) if event == "killed" else sys.exit(int(code))
"""
# The worker is a module of the working folder, and the task imports the real degan.
TASK = "import sys; sys.path.remove(''); from launch.cluster import batch; sys.exit(batch.main(['run']))"


def until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


class Job:
    def __init__(self, folder, stack):
        self.folder, self._stack, self.tasks = folder, stack, []
        for name, text in {"degan/__init__.py": "", "degan/worker.py": WORKER, "asked": ""}.items():
            self.write(name, text)
        program(folder / "scontrol", "echo $* >> asked")

    def write(self, name, text=""):
        (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
        (self.folder / name).write_text(text)

    def start(self, workers=2, squeue="echo 1:55", is_complete=True, mode="partial_exchange"):
        program(self.folder / "squeue", squeue)
        self.write(
            "run/job.yaml",
            degan.settings.dump(
                degan.settings.load("smoke", [f"peers={workers}", "run.checkpoint_every=200", f"mode={{name: {mode}}}"])
            ),
        )
        environment = {"PATH": f"{self.folder}:{os.environ['PATH']}", "PYTHONPATH": str(Path(__file__).parents[3])}
        environment |= {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "2", "TMPDIR": str(self.folder)}
        for rank in range(workers if is_complete else 1):
            task = subprocess.Popen(
                [sys.executable, "-c", TASK], cwd=self.folder, env=environment | {"SLURM_PROCID": str(rank)}
            )
            self.tasks.append(self._stack.enter_context(task))
            self._stack.callback(task.kill)
        until(
            lambda: (
                len(list(self.folder.glob("run/w*/ready" if is_complete else "run/nodes/*/hello.0"))) == len(self.tasks)
            )
        )

    def redis(self, rank):
        settings = degan.settings.load(self.folder / "run/w0/settings.yaml")
        return self._stack.enter_context(make_client(settings.peers[rank], access_of(settings, 0)[0]))

    def signal(self, number):
        for task in self.tasks:
            task.send_signal(number)

    @property
    def requeues(self):
        return (self.folder / "asked").read_text().count("requeue 7\n")

    def outcome(self):
        return [task.wait(100) for task in self.tasks], self.requeues


@pytest.fixture
def job(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Job(tmp_path, stack)


@pytest.mark.slow
def test_the_redis_of_a_task_stays_until_the_others_have_ended(job):
    job.start()
    server = job.redis(0)
    # With `proctrack/linuxproc`, Slurm signals every process of the job.
    for number in (signal.SIGTERM, signal.SIGUSR1):
        os.kill(server.info()["process_id"], number)
    job.write("run/w0/end", "0 finished")
    with pytest.raises(subprocess.TimeoutExpired):
        job.tasks[0].wait(2)
    assert server.ping()
    job.write("run/w1/end", "0 finished")
    assert job.outcome() == ([0, 0], 0) and not [*job.folder.glob("degan-*"), *job.folder.glob("run/.secret-*")]


@pytest.mark.costly
@pytest.mark.parametrize(("name", "requeues"), [("SIGUSR1", 1), ("SIGTERM", 0)])
def test_only_the_notice_requeues_a_job_and_once(job, name, requeues):
    job.start()
    job.signal(getattr(signal, name))
    assert job.outcome() == ([75, 75], requeues)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("end", "code"), [("0 stopped", 0), ("2 failed", 2), ("3 failed", 3)])
def test_a_worker_that_ends_by_itself_is_not_requeued(job, end, code):
    job.start(workers=1)
    job.write("run/w0/end", end)
    assert job.outcome() == ([code], 0)


@pytest.mark.costly
@pytest.mark.parametrize("stops_alone", [False, True])
def test_a_job_with_a_killed_worker_is_requeued(job, stops_alone):
    job.start()
    job.write("run/w0/end", "0 killed")
    until((job.folder / "run/nodes/7-2/killed").exists)
    if stops_alone:
        job.write("run/w1/end", "3 failed")
    else:
        job.signal(signal.SIGUSR1)
    assert job.outcome() == ([137, 3 if stops_alone else 75], 1)


@pytest.mark.costly
@pytest.mark.parametrize(("mode", "survivor"), [("partial_exchange", (200, 390)), ("gossip", (400, 600))])
def test_the_work_after_a_workers_death_is_kept(job, mode, survivor):
    job.write("run/experiment.yaml", degan.settings.dump(degan.settings.load("smoke", ["peers=2"])))
    for worker, steps in enumerate([survivor, (200,)]):
        for step in steps:
            job.write(f"run/w{worker}/checkpoints/{step:06d}/manifest.json", '{"files": {"manifest.json": ""}}')
    job.start(mode=mode)
    # The workers choose the newest checkpoint themselves; see `tests.simulator.test_resuming`.
    assert {degan.settings.load(one).bus.begin_with for one in job.folder.glob("run/w*/settings.yaml")} == {None}
    assert {int(one.name) for one in job.folder.glob("run/w0/checkpoints/*")} == set(survivor)


@pytest.mark.costly
def test_a_long_pass_is_requeued_just_before_the_time_limit(job):
    job.write("run/w0/long")
    job.start(workers=1, squeue="echo 0:11")
    job.signal(signal.SIGUSR1)
    until(lambda: job.requeues)
    assert job.tasks[0].poll() is None


@pytest.mark.costly
@pytest.mark.parametrize(("squeue", "requeues"), [("echo 1:55", 0), ("exit 1", 1)])
def test_sigterm_after_the_notice_is_a_cancellation_if_time_is_known_to_be_left(job, squeue, requeues):
    job.write("run/w0/long")
    job.start(workers=1, squeue=squeue)
    job.signal(signal.SIGUSR1)
    job.signal(signal.SIGTERM)
    job.write("run/w0/end", "0 stopped")
    assert job.outcome() == ([75], requeues)


@pytest.mark.costly
def test_a_job_without_progress_is_not_requeued_for_ever(job):
    for start in range(2):
        job.write(f"run/nodes/7-{start}/requeued", "0")
    job.start(workers=1)
    job.signal(signal.SIGUSR1)
    assert job.outcome() == ([75], 0)


@pytest.mark.costly
def test_a_notice_before_the_workers_start_requeues_the_job(job):
    job.start(is_complete=False)
    job.signal(signal.SIGUSR1)
    assert job.outcome() == ([75], 1)


@pytest.mark.parametrize(("text", "seconds"), [("1:55", 115), ("2-03:00:01", 183601), ("INVALID", None)])
def test_slurms_durations(monkeypatch, text, seconds):
    monkeypatch.setattr(slurm_queue, "_ask", lambda *_, **__: text)
    assert slurm_queue.seconds_left("7") == seconds
