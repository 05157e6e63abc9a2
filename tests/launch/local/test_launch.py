"""The launcher with a stand-in for the worker: the started processes, the refusals, and no process left running."""

import json
import os
import platform
import pty
import re
import select
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import redis

import degan.settings
from launch.output import Output
from tests.degan.reports.reading import text_of
from tests.support.node_urls import split_socket
from tests.support.options import with_defaults
from tests.support.pidfds import pidfd_open
from tests.support.servers import free_port
from tests.support.wheels import CHECKOUT_PATH

linux = pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc and uses pidfds")


# One file is worker, preparation and fork server; the environment sets the behaviour of each:
# STAND_IN = {"0": "finish" | "wait" | "deaf" | "late" | "exit N", "prepare": ...}. A worker
# that waits reads a pipe in its folder until the test opens the other end.
STAND_IN = r"""
import json, os, pathlib, re, runpy, signal, socket, sys, time

role, words = sys.argv[1], sys.argv[2:]
if role == "forks":
    # The preparation is this file in the role of one; a worker is this file in a fork.
    from multiprocessing.connection import Connection
    from degan.worker import fork_server as forks

    def play(role, *words):
        sys.argv[1:] = [role, *words]
        try:
            runpy.run_path(sys.argv[0], run_name="__main__")
        except SystemExit as ending:
            if ending.code:
                raise

    play("prepare")
    launcher = Connection(int(words[0]))
    launcher.send_bytes(b'{"id": 0, "code": 0}')
    forks.serve(launcher, lambda calls, tell: play("worker", *calls[0].words) or 0)
    sys.exit()
todo = json.loads(os.environ.get("STAND_IN", "{}")).get(words[0] if role == "worker" else role, "finish")
if role != "worker":
    if todo.startswith("exit"):
        sys.exit(print(f"{role}: no such data", file=sys.stderr) or int(todo[5:]))
    if todo == "wait":
        print("downloading", flush=True)
        while True:
            time.sleep(0.05)
    sys.exit(print("data is there"))

number, out = int(words[0]), pathlib.Path(words[words.index("--out") + 1])
home = out / f"w{number}"
urls = re.findall(r"redis://([0-9.]+):([0-9]+)/0", pathlib.Path(words[words.index("--config") + 1]).read_text())
with socket.create_connection(urls[number], 5) as server:
    server.sendall(b"*1\r\n$4\r\nPING\r\n")
    assert server.recv(7) == b"+PONG\r\n"

def save(number, frame):
    (home / "checkpoints" / signal.Signals(number).name).mkdir(parents=True)
    sys.exit(0)

for asked in (signal.SIGUSR2, signal.SIGTERM):
    signal.signal(asked, {"deaf": signal.SIG_IGN, "late": signal.SIG_DFL}.get(todo, save))
if not (home / "gate").exists():
    os.mkfifo(home / "gate")
if todo != "late":
    # A worker holds this file until it ends.
    held = open(home / "pid", "w")
    print(os.getpid(), file=held, flush=True)
print("threads", os.environ["OMP_NUM_THREADS"], "words", *words, flush=True)
step = 20 if "--resume" in words else 0
with open(home / "stats.jsonl", "a") as stats:
    for k in (1, 2):
        row = dict(step=step + 10 * k, time_s=5.0 * k, d_loss=0.5, g_loss=1.5, sent_bytes=3 << 20, received_bytes=1536,
                   staleness_mean=1.25, staleness_max=2, live_peers=1, dropped={"late": 2, "invalid": 1})
        stats.write(json.dumps(row) + "\n")
if number == 0:
    with open(out / "metrics.jsonl", "a") as metrics:
        for at, name, value in ((0, "_floor", 3.5), (0, "", 99.0), (10, "", 42.0)):
            line = dict(step=at, worker=0, metric="fid64_classifier" + name, value=value)
            metrics.write(json.dumps(line) + "\n")
if todo in ("wait", "deaf", "late"):
    open(home / "gate").close()
if todo.startswith("exit"):
    print("worker: the shard is empty", file=sys.stderr)
    sys.exit(int(todo[5:]))
"""

DRIVER = """
import functools, os, sys
from launch import commands
from launch.local import plan
call = {role: (sys.executable, sys.argv[1], role) for role in ("worker", "prepare", "forks")}
plan.make = functools.partial(plan.make, commands=plan.Commands(**call), limits=plan.Limits(plain_every_s=0.0))
if "report" in os.environ["STAND_IN"]:
    from degan.reports.pages import run_page
    run_page.write_report = lambda folder: 1 / 0
sys.exit(commands.main(sys.argv[2:]))
"""


class Launch:
    """A launcher in a process of its own, with its output line by line."""

    def __init__(self, folder: Path, words: list[str], todo: dict[str, str], stdout=subprocess.PIPE) -> None:
        script = folder / "stand_in.py"
        # An earlier launcher may be reading it.
        if not script.exists():
            script.write_text(STAND_IN)
        environment = {k: v for k, v in os.environ.items() if not k.endswith("_NUM_THREADS")}
        environment |= {"STAND_IN": json.dumps(todo), "PYTHONPATH": CHECKOUT_PATH, "TERM": "xterm", "COLUMNS": "150"}
        self.process = subprocess.Popen(
            [sys.executable, "-c", DRIVER, str(script), *words],
            stdout=stdout,
            stderr=subprocess.STDOUT if stdout == subprocess.PIPE else stdout,
            text=True,
            cwd=folder,
            env=environment,
        )
        self.text = ""

    def until(self, *wanted: str) -> None:
        """Read on until every text has come."""
        while not all(words in self.text for words in wanted):
            line = self.process.stdout.readline()
            assert line, f"the launcher ended without saying {wanted}:\n{self.text}"
            self.text += line

    def end(self) -> int:
        """The exit code; all output is in `text`."""
        self.text += self.process.stdout.read()
        return self.process.wait()

    def children(self) -> list[int]:
        """The processes below the launcher."""
        found = [self.process.pid]
        for pid in found:
            found += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        return found[1:]


# Isolated workers load everything themselves, which takes most of a test.
@pytest.fixture(params=["forks", pytest.param("isolated", marks=pytest.mark.slow)])
def way(request) -> list[str]:
    """The options for workers that are forks of one process, and for those that are started each by its command."""
    return ["--isolated"] if request.param == "isolated" else []


@pytest.fixture
def launch(tmp_path, way):
    started = []

    def start(*words: str, todo: dict[str, str] | None = None, **options) -> Launch:
        defaults = ["--out", "run", "--workers", "2", "--set", "run.steps=20"]
        words = ("local", "smoke", *way, *with_defaults(defaults, words))
        started.append(Launch(tmp_path, list(words), todo or {}, **options))
        return started[-1]

    yield start
    for one in started:
        one.process.kill()
        one.process.wait()
        if one.process.stdout:
            one.process.stdout.close()


def open_gate(folder: Path) -> None:
    """Let a waiting worker go on; return when it has read the byte."""
    with open(folder / "gate", "w"):
        pass


def socket_folders(folder: Path) -> set[Path]:
    """The folders of the sockets of a run's servers."""
    near = [split_socket(url)[1] for url in degan.settings.load(folder / "run").peers]
    return {Path(url.removeprefix("unix://").partition("?")[0]).parent for url in near if url.startswith("unix:")}


def ended(pids: list[int]) -> list[int]:
    """File descriptors that become readable when these processes have ended."""
    return [pidfd_open(pid) for pid in pids]


def all_end(descriptors: list[int], timeout_s: float = 10.0) -> bool:
    try:
        return all(select.select([one], [], [], timeout_s)[0] for one in descriptors)
    finally:
        for one in descriptors:
            os.close(one)


def words_of(run) -> str:
    """The output, without the padding of its tables."""
    return " ".join(run.text.split())


# --- a run that goes well -----------------------------------------------------------------------


def test_a_run_from_start_to_end(launch, tmp_path):
    run = launch()
    assert run.end() == 0, run.text
    assert "data is there" in run.text
    assert run.text.count("finished") == 2, "only the table has a worker's results"
    summary = next(line for line in run.text.splitlines() if line.startswith("w0") and line.endswith("3.5"))
    assert " ".join(summary.split()) == "w0 finished 20/20 2 3.15 MB 1.54 kB 42 42 3.5"
    report, longer = run.text.splitlines()[-2:]
    assert report == "report: run/report.html" and longer.endswith("--resume --minutes 10")

    folder = tmp_path / "run"
    assert not any(sockets.exists() for sockets in socket_folders(tmp_path))
    peers = degan.settings.load(folder / "experiment.yaml").peers
    assert len(set(peers)) == 2 and all(url.startswith("redis://127.0.0.1:") for url in peers)
    record = json.loads((folder / "environment.json").read_text())
    assert record["redis"]["urls"] == peers and record["packages"]["redis"] and record["redis"]["version"]
    assert "report: run/report.html" in (folder / "log.txt").read_text()
    words = "words 1 --config run/experiment.yaml --out run"
    assert (folder / "w1" / "log.txt").read_text() == f"threads 1 {words}\n"


@pytest.mark.costly
def test_the_live_table_on_a_terminal(launch, tmp_path):
    master, terminal = pty.openpty()
    run = launch(stdout=terminal, todo={"0": "wait"})
    os.close(terminal)
    shown = b""
    while b"training" not in shown:
        shown += os.read(master, 65536)
    open_gate(tmp_path / "run/w0")
    try:
        while more := os.read(master, 65536):
            shown += more
    except OSError:  # The other end of the terminal is closed.
        pass
    os.close(master)
    assert run.process.wait() == 0
    assert b"staleness" in shown and b"report: run/report.html" in shown


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_one_server_for_all_and_ports_counted_from_a_base(launch, tmp_path):
    port = free_port()
    run = launch("--servers", "one", "--port", str(port))
    assert run.end() == 0, run.text
    peers = degan.settings.load(tmp_path / "run").peers
    assert [split_socket(url)[0] for url in peers] == [f"redis://127.0.0.1:{port}/0"] * 2
    assert peers[0] == peers[1], "one server has one socket"


# --- endings ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@linux
def test_kill_9_of_the_launcher_leaves_no_child_and_no_socket(launch, tmp_path, way):
    run = launch(todo={"0": "wait", "1": "deaf"})
    run.until("w0 training", "w1 training")
    children = run.children()
    # Two workers, two servers, the process that removes the folder of the sockets, and the one that forks.
    assert len(children) == (5 if way else 6)
    (folder,) = socket_folders(tmp_path)
    assert folder.stat().st_mode & 0o777 == 0o700 and len(list(folder.iterdir())) == 2
    descriptors = ended(children)
    run.process.kill()
    assert all_end(descriptors)
    assert not folder.exists()


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@linux
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_workers_stop_together_when_asked(launch, tmp_path, way, number, code):
    run = launch(todo={"0": "wait", "1": "wait"})
    run.until("w0 training", "w1 training")
    descriptors, (sockets,) = ended(run.children()), socket_folders(tmp_path)
    run.process.send_signal(number)
    assert run.end() == code, run.text
    assert all_end(descriptors) and not sockets.exists()
    assert (tmp_path / "run/w0/checkpoints/SIGUSR2").is_dir() and (tmp_path / "run/w1/checkpoints/SIGUSR2").is_dir()
    again = " ".join(["degan local run --out run", *way, "--resume latest"])
    assert run.text.endswith(f"to resume: {again}\n")
    assert "report: run/report.html" in run.text


@pytest.mark.costly
def test_a_second_ctrl_c_kills_at_once(launch):
    run = launch(todo={"0": "deaf", "1": "deaf"})
    run.until("w0 training", "w1 training")
    run.process.send_signal(signal.SIGINT)
    run.until("Ctrl-C: the workers agree")
    run.process.send_signal(signal.SIGINT)
    assert run.end() == 130
    assert "worker 0 was killed: on request" in run.text and "worker 1 was killed: on request" in run.text


@pytest.mark.costly
def test_ctrl_c_before_a_worker_listens_asks_each_by_itself(launch, tmp_path):
    run = launch(todo={"0": "wait", "1": "late"})
    run.until("w0 training", "w1 training")
    run.process.send_signal(signal.SIGINT)
    assert run.end() == 130
    assert "worker 1 was still starting; it had nothing to save" in run.text
    assert (tmp_path / "run/w0/checkpoints/SIGTERM").is_dir()


@pytest.mark.costly
def test_ctrl_c_while_preparing_leaves_nothing(launch, tmp_path):
    run = launch(todo={"prepare": "wait"})
    run.until("downloading")
    run.process.send_signal(signal.SIGINT)
    assert run.end() == 130
    assert not (tmp_path / "run").exists()


@pytest.mark.costly
def test_a_killed_worker_is_reported_and_the_others_go_on(launch, tmp_path):
    run = launch(todo={"0": "wait", "1": "wait"})
    run.until("w0 training", "w1 training")
    os.kill(int((tmp_path / "run/w1/pid").read_text()), signal.SIGKILL)
    run.until("worker 1 died: killed by SIGKILL; the last worker stops in ", "restart it with: ")
    assert "worker 1 --config run/experiment.yaml --out run --resume latest" in run.text
    assert re.search("Running without worker 1 .* worker 1 died: killed by SIGKILL", text_of(tmp_path / "run"))
    open_gate(tmp_path / "run/w0")
    assert run.end() == 1
    longer = re.search("minutes more: (.*)", run.text)[1]
    assert f"cd {tmp_path} && {longer}" in text_of(tmp_path / "run")
    assert "w0 finished" in words_of(run) and "w1 died" in run.text


@pytest.mark.costly
@linux
def test_servers_stay_up_for_a_worker_restarted_by_hand(launch, tmp_path):
    run = launch(todo={"0": "wait", "1": "wait"})
    run.until("w0 training", "w1 training")
    os.kill(int((tmp_path / "run/w1/pid").read_text()), signal.SIGKILL)
    run.until("restart it with: ")
    by_hand = run.text.rpartition("restart it with: ")[2].split()
    environment = {**os.environ, "STAND_IN": '{"1": "wait"}', "OMP_NUM_THREADS": "1"}
    with subprocess.Popen(by_hand, cwd=tmp_path, env=environment, stdout=subprocess.DEVNULL) as restarted:
        try:
            run.until("w1 training  step 40/20")
            open_gate(tmp_path / "run/w0")
            run.until(f"worker 1 (pid {restarted.pid}), restarted by hand, still runs")
            for url in split_socket(degan.settings.load(tmp_path / "run").peers[1]):
                with redis.Redis.from_url(url, protocol=2) as client:
                    assert client.ping()
            open_gate(tmp_path / "run/w1")
            assert restarted.wait() == 0
            assert run.end() == 1, run.text
        finally:
            restarted.kill()


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("code", [1, 2])
def test_a_failing_worker_stops_all_and_is_shown_last(launch, tmp_path, code):
    run = launch(todo={"0": "wait", "1": f"exit {code}"})
    assert run.end() == code
    last = run.text.splitlines()[-3:]
    assert last[0] == f"worker 1 failed (exit code {code}); the end of its log run/w1/log.txt:"
    assert last[2] == "  worker: the shard is empty"


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_the_exit_code_of_a_worker_that_ended_alone_is_passed_on(launch):
    run = launch(todo={"0": "exit 3"})
    assert run.end() == 3 and "w0 alone" in run.text and "w1 finished" in words_of(run)
    assert run.text.splitlines()[-1] == "worker 0 ended without its peers (exit code 3): worker: the shard is empty"


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_a_failing_report_is_reported_and_changes_no_exit_code(launch, tmp_path):
    run = launch(todo={"report": "fails"})
    assert run.end() == 0
    assert run.text.splitlines()[-2] == "cannot write the report: ZeroDivisionError: division by zero"
    assert "Traceback" not in run.text and "Traceback" in (tmp_path / "run" / "log.txt").read_text()


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_quiet_leaves_stages_and_progress_to_the_logs(launch, tmp_path):
    run = launch("--quiet")
    assert run.end() == 0 and run.text.startswith("2 workers start in run\n") and "w0 training" not in run.text
    assert run.text.splitlines()[-2] == "report: run/report.html"
    assert "data is there" in (tmp_path / "run" / "log.txt").read_text()


@pytest.mark.parametrize(("is_quiet", "shown"), [(False, "w0 training\n"), (True, "")])
def test_progress_is_shown_unless_the_output_is_quiet(capsys, is_quiet, shown):
    Output(is_quiet).progress("w0 training")
    assert capsys.readouterr().out == shown


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_with_log_json_each_line_is_an_object_and_the_log_is_text(launch, tmp_path):
    run = launch("--log-json", todo={"1": "exit 2"})
    assert run.end() == 2
    lines = [json.loads(line) for line in run.text.splitlines()]
    assert {line["kind"] for line in lines} == {"stage", "event", "progress", "error"}
    assert lines[-1]["text"].startswith("worker 1 failed") and lines[-1].keys() == {"time", "kind", "worker", "text"}
    assert '"kind"' not in (tmp_path / "run" / "log.txt").read_text()


# --- two starts of one folder -------------------------------------------------------------------


@pytest.mark.slow
@linux
def test_a_second_start_is_refused_and_leaves_the_first_alone(launch, tmp_path):
    first = launch(todo={"0": "wait"})
    first.until("w0 training")
    for words in ([], ["--resume", "latest"]):
        second = launch(*words)
        refused(second, f"error: run is in use by process {first.process.pid} on {platform.node()} since ")
        assert len(second.text.splitlines()) == 1
    open_gate(tmp_path / "run/w0")
    assert first.end() == 0, first.text
    assert "w0 finished" in words_of(first) and "w1 finished" in words_of(first)


@pytest.mark.costly
@linux
def test_the_folder_of_a_killed_launcher_is_free_at_once(launch):
    first = launch(todo={"0": "wait", "1": "deaf"})
    first.until("w0 training", "w1 training")
    first.process.kill()
    second = launch("--resume", "latest")
    assert second.end() == 0, second.text


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_of_two_starts_at_once_one_trains(launch):
    both = [launch(), launch()]
    assert sorted(one.end() for one in both) == [0, 2], "".join(one.text for one in both)


# --- refusals: one line, exit code 2, nothing half-written ------------------------------------------


def refused(run: Launch, said: str) -> None:
    assert run.end() == 2, run.text
    assert said in run.text.splitlines()[-1] and "Traceback" not in run.text


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_missing_data_is_one_line_and_leaves_no_folder(launch, tmp_path):
    refused(launch(todo={"prepare": "exit 2"}), "error: prepare: no such data")
    assert not (tmp_path / "run").exists()


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
def test_missing_data_leaves_a_folder_as_it_was(launch, tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "run/notes.txt").write_text("mine")
    refused(launch(todo={"prepare": "exit 2"}), "no such data")
    assert [file.name for file in (tmp_path / "run").iterdir()] == ["notes.txt"]


@pytest.mark.costly
def test_refusals(launch, tmp_path):
    refused(launch("--set", "mode.slak=2"), "did you mean 'slack'?")
    refused(launch("--port", "65535"), "expected 2 ports between 1 and 65535")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        refused(launch("--port", str(port)), f"port {port} cannot be used: Address already in use")
    assert not (tmp_path / "run").exists()
    (tmp_path / "run").write_text("a file, which not even root can use as a folder")
    refused(launch(), "cannot write to run: not a folder; choose another --out")


@pytest.mark.costly
def test_an_existing_run_is_refused_and_resumed(launch, tmp_path):
    assert launch().end() == 0
    before = (tmp_path / "run/experiment.yaml").read_bytes()
    refused(launch(), "run already holds a run")
    refused(launch("--resume", "latest", "--set", "mode.slack=7"), "mode.slack: 7, but the run in run has 2")
    refused(launch("--resume", "latest", "--set", "run.steps=10"), "may be raised, not lowered")
    refused(launch("--resume", "latest", "--out", "other"), "other holds no run to resume")
    refused(launch("--resume", "latest", todo={"prepare": "exit 2"}), "no such data")
    assert launch("--resume", "latest", "--set", "run.steps=50", todo={"0": "exit 2", "1": "exit 2"}).end() == 2
    assert (tmp_path / "run/experiment.yaml").read_bytes() == before
    run = launch("--resume", "latest", "--set", "run.steps=40")
    assert run.end() == 0, run.text
    assert "w1 finished 40/40" in words_of(run)
    assert degan.settings.load(tmp_path / "run").run.steps == 40
