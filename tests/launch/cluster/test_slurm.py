"""A run as a job of a real Slurm with three nodes: stopped by a signal, queued again, and at its end as without it."""

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from safetensors.numpy import load_file

from degan.cli.status import show
from degan.errors import UsageError
from degan.storage.runs.folder import read_run
from launch.cluster import slurm
from launch.interrupts import Interrupts
from launch.output import Output
from tests.support.slurms import CAN_RUN, Slurm

ROOT = Path(__file__).parents[3]


def write(out: Path, sbatch: str = "", is_submitted: bool = False, **more) -> int:
    return slurm.run("smoke", str(out), more.get("workers"), [], sbatch, is_submitted, Output(), more.get("code"))


@pytest.mark.slow
def test_the_script_of_a_job(tmp_path, capsys):
    assert write(tmp_path / "a run", "--partition=gpu --comment='two words'", workers=5) == 0
    script = tmp_path / "a run" / "job.sh"
    assert capsys.readouterr().out == f"sbatch '{script}'\n"
    text = script.read_text()
    assert "#SBATCH --ntasks=5\n" in text and "#SBATCH --partition=gpu\n#SBATCH '--comment=two words'\n" in text
    assert (tmp_path / "a run").stat().st_mode & 0o077 == 0
    assert subprocess.run(["bash", "-n", script]).returncode == 0
    if shutil.which("shellcheck"):
        said = subprocess.run(["shellcheck", script], capture_output=True, text=True)
        assert said.returncode == 0, said.stdout


# Folders, and how a directive names their output file.
ODD_FOLDERS = {
    "top-10%j": "{}/top-10%%j/slurm.txt",
    "100% #1": "'{}/100%% #1/slurm.txt'",
    "a\\b%j": r"'{}/a\\\\b%j/slurm.txt'",
}


@pytest.mark.parametrize(("name", "pattern"), ODD_FOLDERS.items())
def test_slurm_expands_nothing_in_the_folder_but_in_the_users_options(tmp_path, name, pattern):
    assert write(tmp_path / name, "--error=/logs/%j.txt") == 0
    lines = (tmp_path / name / "job.sh").read_text().splitlines()
    assert f"#SBATCH --output={pattern.format(tmp_path)}" in lines and "#SBATCH --error=/logs/%j.txt" in lines


@pytest.mark.slow
@pytest.mark.skipif(not CAN_RUN, reason="needs root, slurm-wlm and munge")
def test_a_real_slurm_writes_its_output_into_an_odd_folder(tmp_path):
    cluster = Slurm(tmp_path)
    try:
        for name in (*ODD_FOLDERS, "it's"):
            out = tmp_path / name
            assert write(out) == 0
            directives = [line for line in (out / "job.sh").read_text().splitlines() if line.startswith("#")]
            (out / "job.sh").write_text("\n".join([*directives, "echo here"]))
            said = cluster.ask("sbatch", "--wait", str(out / "job.sh"))
            assert (out / "slurm.txt").read_text() == "here\n", said
    finally:
        cluster.close()


@pytest.mark.slow
@pytest.mark.parametrize(("cpus", "code"), [(None, 0), ("4", 75)])
def test_the_script_passes_the_cpus_of_a_task_on(tmp_path, cpus, code):
    """`srun` inherits no `--cpus-per-task` from Slurm 22.05 to 23.11."""
    assert write(tmp_path / "run") == 0
    said = tmp_path / "said"
    program(tmp_path / "srun", f'echo "cpus ${{SRUN_CPUS_PER_TASK-none}}" >> {said}; exit {code}')
    program(tmp_path / "scontrol", f"echo $* >> {said}")
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SLURM_JOB_ID": "7"}
    environment |= {"SLURM_CPUS_PER_TASK": cpus} if cpus else {}
    assert subprocess.run([tmp_path / "run" / "job.sh"], env=environment).returncode == code
    assert said.read_text().splitlines() == [f"cpus {cpus or 'none'}"]


@pytest.mark.slow
def test_a_job_that_is_still_in_the_queue_is_not_submitted_again(tmp_path, monkeypatch, capsys):
    """The jobs of a sweep go on after the sweep was killed."""
    out, queue, submitted = tmp_path / "run", tmp_path / "queue", tmp_path / "submitted"
    program(tmp_path / "sbatch", f"echo 7 | tee -a {submitted}")
    program(tmp_path / "squeue", f"cat {queue}; : > {queue}")
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert write(out, is_submitted=True) == 0
    queue.write_text("7\n")
    with pytest.raises(UsageError, match=rf"{out}.*scancel 7"):
        resume(out)
    # A command that waits does so for the job that is there; it ends without a finished run.
    queue.write_text("7\n")
    assert resume(out, is_awaited=True) == 1 and submitted.read_text() == "7\n"
    assert resume(out) == 0 and submitted.read_text() == "7\n7\n"


@pytest.mark.slow
def test_ctrl_c_to_a_command_that_waits_ends_the_job_and_waits_until_it_has_saved(tmp_path, monkeypatch):
    out, queue, cancelled = tmp_path / "run", tmp_path / "queue", tmp_path / "cancelled"
    program(tmp_path / "sbatch", "echo 7")
    program(tmp_path / "squeue", f"head -n 1 {queue}; sed -i 1d {queue}")
    program(tmp_path / "scancel", f"echo $* >> {cancelled}")
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(slurm, "Interrupts", Interrupted)
    write(out)
    queue.write_text("7\n7\n7\n")
    assert slurm.run("smoke", str(out), None, [], "", True, Output(), None, True, True) == 130
    assert cancelled.read_text() == "7\n" and queue.read_text() == ""


class Interrupted(Interrupts):
    """Ctrl-C comes at each look at the queue."""

    def wait(self, seconds: float) -> None:
        signal.raise_signal(signal.SIGINT)


def resume(out: Path, is_awaited: bool = False) -> int:
    return slurm.run("smoke", str(out), None, [], "", True, Output(), None, is_awaited, True)


def program(path: Path, shell: str) -> None:
    path.write_text(f"#!/bin/sh\n{shell}\n")
    path.chmod(0o755)


def test_own_code_lies_beside_the_job(tmp_path):
    own = tmp_path / "mine.py"
    own.write_text("def at_sync(point): pass")
    assert write(tmp_path / "a run", code=f"{own}:at_sync=at_sync") == 0
    there = tmp_path / "a run" / "project" / "mine.py"
    assert there.read_text() == own.read_text()
    assert (
        f"degan.worker.batch '{there.parents[1]}' --code '{there}:at_sync=at_sync'\n"
        in (there.parents[1] / "job.sh").read_text()
    )


def test_a_job_that_cannot_be_written_or_submitted(tmp_path, monkeypatch):
    write(tmp_path / "run")
    with pytest.raises(UsageError, match=r"--out.*--resume"):
        write(tmp_path / "run")
    with pytest.raises(UsageError, match="--sbatch: 'gpu'"):
        write(tmp_path / "new", "--partition gpu")
    with pytest.raises(UsageError, match="--out"):
        write(tmp_path / "new" / "two\nlines")
    monkeypatch.setenv("PATH", "")
    with pytest.raises(UsageError, match="sbatch.*PATH"):
        write(tmp_path / "new", is_submitted=True)
    assert not (tmp_path / "new").exists()


@pytest.mark.slow
@pytest.mark.skipif(not CAN_RUN, reason="needs root, slurm-wlm and munge")
def test_a_job_is_stopped_queued_again_and_ends_as_if_nothing_had_been(tmp_path):
    settings = ["run.steps=800", "mode.slack=0", "run.evaluate_every=0", "run.snapshot_every=0"]
    changes = [part for setting in settings for part in ("--set", setting)]
    out, launch = tmp_path / "a run", [sys.executable, "-m", "launch"]
    cluster = Slurm(tmp_path)
    try:
        said = cluster.ask(*launch, "slurm", "smoke", "--out", str(out), *changes, "--submit")
        assert "submitted as job 1;" in said
        wait_for(lambda: steps(out) > 100, cluster, out)
        cluster.ask("scancel", "--signal=USR1", "1")
        wait_for(lambda: "stopped after step" in (out / "slurm.txt").read_text(), cluster, out)
        wait_for(lambda: "PD" in cluster.ask("squeue", "-h"), cluster, out)
        # Slurm lets a job rest for two minutes before it is started again. Some seconds are needed: a node refuses a
        # start of the second in which the one before was ended.
        wait_for(cluster.is_idle, cluster, out)
        time.sleep(3)
        cluster.ask("scontrol", "update", "JobId=1", "StartTime=now")
        wait_for(lambda: not cluster.ask("squeue", "-h").strip(), cluster, out)
        job = cluster.ask("scontrol", "show", "job", "1")
        # Ctrl-C to a command that waits ends the job, and all of its workers after the same step.
        ended = tmp_path / "ended"
        words = ["smoke", "--out", str(ended), "--set", "run.steps=100000", "--set", "run.evaluate_every=0", "--wait"]
        waiting = subprocess.Popen([*launch, "slurm", *words], env=cluster.environment)
        wait_for(lambda: steps(ended) > 100, cluster, ended)
        waiting.send_signal(signal.SIGINT)
        assert waiting.wait(60) == 130
        assert len({one.step for one in read_run(ended).workers.values()}) == 1, (ended / "slurm.txt").read_text()
        # Each run of a sweep is a job, and all of them are compared here.
        short = [part for one in ("run.steps=20", "run.evaluate_every=20") for part in ("--set", one)]
        words = ["smoke", "--grid", "seed=1,2", "--on", "slurm", "--at-once", "2", "--out", str(tmp_path / "sweep")]
        said = cluster.ask(*launch, "sweep", *words, *short)
        assert "seed=2 ended after" in said and "compared on" in said, said
    finally:
        cluster.close()
    text = (out / "slurm.txt").read_text()
    assert steps(out) == 800 and text.count("finished after 800 steps") == 3, f"{text}\n{job}"
    # The same on this machine, without a stop.
    local = tmp_path / "local"
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    subprocess.run([*launch, "local", "smoke", "--out", local, *changes], cwd=ROOT, env=environment, check=True)
    one, other = (load_file(next((run / "w2" / "checkpoints" / "000800").glob("model*"))) for run in (out, local))
    assert one.keys() == other.keys() and all((one[name] == other[name]).all() for name in one)


LONG_PASS = """
import os, time, torch, degan
model = torch.nn.Linear(2, 1)
model.bias.data.zero_()
for epoch in degan.rounds(model, samples=4, rounds=60):
    print("PASS", epoch, flush=True)
    model.bias.data += 1
    start = os.environ["SLURM_JOB_ID"], os.environ.get("SLURM_RESTART_COUNT", "0"), epoch
    if start == ("1", "0", 2) and os.environ["DEGAN_WORKER"] == "2":
        os.kill(os.getpid(), 9)
    time.sleep(900 if start in [("1", "0", 5), ("1", "1", 40)] else 0.2)
print(f"BIAS {model.bias.item():.2f}", flush=True)
"""


@pytest.mark.release
@pytest.mark.timeout(1200)
@pytest.mark.skipif(not CAN_RUN, reason="needs root, slurm-wlm and munge")
def test_a_real_job_survives_a_dead_worker_a_long_pass_its_time_limit_and_scancel(tmp_path, monkeypatch):
    """Only the stops save, because no checkpoint is due."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("train.py").write_text(LONG_PASS)
    out, degan = tmp_path / "run", [sys.executable, "-m", "degan"]
    words = ["--script", "train.py", "--workers", "3", "--set", "run.steps=60", "--set", "run.checkpoint_every=99"]

    def has(text, count=1):
        return lambda: (out / "slurm.txt").exists() and (out / "slurm.txt").read_text().count(text) >= count

    with contextlib.closing(Slurm(tmp_path)) as cluster:
        cluster.ask(*degan, "slurm", *words, "--out", str(out), "--sbatch=--nodes=3 --time=4", "--submit")
        wait_for(has("PASS 5", 2), cluster, out)
        wait_for(lambda: "PD" in cluster.ask("squeue", "-h"), cluster, out, 330)
        assert "queued" in cluster.ask(*degan, "status", str(out)) and (out / "w0/checkpoints/000005").exists()

        wait_for(cluster.is_idle, cluster, out)
        time.sleep(3)
        cluster.ask("scontrol", "update", "JobId=1", "StartTime=now", "TimeLimit=30")
        wait_for(has("PASS 40", 3), cluster, out)
        cluster.ask("scancel", "1")
        wait_for(lambda: not cluster.ask("squeue", "-h").strip(), cluster, out)
        assert len(list(out.glob("w*/checkpoints/000040"))) == 3

        cluster.ask(*shlex.split(cluster.ask(*degan, "status", str(out)).partition("to submit it: ")[2])[:2])
        wait_for(has("BIAS 60.00", 3), cluster, out)
        wait_for((out / "report.html").exists, cluster, out)


SHORT_LOOP = """
import os, torch, degan
model = torch.nn.Linear(2, 1)
model.bias.data.zero_()
for _ in degan.rounds(model, samples=4, rounds=2):
    model.bias.data += 1 + int(os.environ.get("DEGAN_WORKER", 0))
print(f"BIAS {model.bias.item():.2f}", flush=True)
"""
TYPED = """
$PY train.py < /dev/null > shell.txt 2>&1
sbatch --wait -n 2 -o batch.txt --wrap "$PY train.py"
srun --overlap -n 2 $PY train.py > alone.txt 2>&1
srun --overlap -n 2 $PY -m degan.worker --script train.py > workers.txt 2>&1
"""


@pytest.mark.release
@pytest.mark.skipif(not CAN_RUN, reason="needs root, slurm-wlm and munge")
@pytest.mark.parametrize("shell", ["salloc -N 2 -n 2", "srun -n 2 --pty sh"])
def test_srun_in_an_interactive_shell_starts_ranks_and_the_shell_is_none(tmp_path, monkeypatch, shell):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    Path("train.py").write_text(SHORT_LOOP)
    Path("typed.sh").write_text(TYPED)
    keyboard, terminal = os.openpty()
    with contextlib.closing(Slurm(tmp_path)) as cluster, open(keyboard, "rb", 0) as screen, open(terminal):
        variables = {"SHELL": "/bin/sh", "PS1": "ready>", "PY": sys.executable, "DEGAN_ADDRESS": "127.0.0.1"}
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), terminal)
        session = subprocess.Popen(["setsid", "-wc", *shell.split()], env=cluster.environment | variables, **streams)
        while screen.read(1) != b">":
            pass
        os.write(keyboard, b". ./typed.sh; exit\n")
        assert session.wait(300) == 0, Path("workers.txt").read_text()

    texts = [Path(f"{name}.txt").read_text() for name in ("shell", "batch", "alone", "workers")]
    assert [text.count("trains alone") for text in texts] == [0, 0, 2, 0], texts
    assert [text.count("BIAS 2.00") for text in texts] == [1, 1, 0, 0] and texts[3].count("BIAS 3.00") == 2, texts


@pytest.mark.slow
@pytest.mark.parametrize("has_begun", [False, True])
@pytest.mark.parametrize("answer", ["PENDING (BeginTime)", ""])
def test_the_status_of_a_job_in_the_queue(tmp_path, monkeypatch, capsys, has_begun, answer):
    write(out := tmp_path / "run")
    program(tmp_path / "squeue", f'case "$*" in *--user*) echo 7 {out}/job.sh;; *) echo "{answer}";; esac')
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    if has_begun:
        shutil.copy(out / "job.yaml", out / "experiment.yaml")
        (out / "w0").mkdir()
    capsys.readouterr()
    assert show(str(out), True, False, Output()) == 0
    states = {one["state"] for one in json.loads(capsys.readouterr().out)["workers"]}
    assert states == {"queued" if answer else "stopped" if has_begun else "missing"}


def steps(out: Path) -> int:
    if not (out / "w0" / "stats.jsonl").exists():
        return 0
    return read_run(out, with_images=False).workers[0].step or 0


def wait_for(true, cluster: Slurm, out: Path, timeout_s: float = 150.0) -> None:
    deadline = time.monotonic() + timeout_s
    while not true():
        said = out / "slurm.txt"
        assert time.monotonic() < deadline, said.read_text() if said.exists() else cluster.logs()
        time.sleep(0.1)
