"""The words of the command line reach their place: the launcher's options, and the order of a start."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

import degan.settings
from degan.errors import UsageError
from degan.storage.runs import lock
from launch import __main__ as launcher
from launch.cluster import slurm
from launch.hosts import run as hosts
from launch.interrupts import Interrupts
from launch.local import run as local
from launch.local.fleet import Fleet
from launch.local.folder import RunFolder
from launch.local.plan import Commands, LocalPlan
from launch.local.servers import Program
from launch.output import Output
from launch.sweep import run as sweep


def call(*words: str) -> int:
    return launcher.main(list(words))


# --- words ------------------------------------------------------------------------------------------


def test_the_words_of_a_local_run(monkeypatch):
    made, ran, plan = [], [], SimpleNamespace(out="o")
    monkeypatch.setattr(local, "make", lambda **more: made.append(more) or plan)
    monkeypatch.setattr(local, "run", lambda found, log, line: ran.append((found, line)) or 9)
    words = ["local", "a.yaml", "--out", "o", "--workers", "4", "--bus", "fake", "--servers", "one", "--port", "7000"]
    words += [
        "--set",
        "a=1",
        "--set",
        "b=2",
        "--resume",
        "latest",
        "--isolated",
        "--per-process",
        "3",
        "--code",
        "c.py",
    ]
    assert call(*words) == 9 and ran == [(plan, ["degan", *words])]
    rest = {"file": "a.yaml", "out": "o"}
    asked = {"workers": 4, "overrides": ["a=1", "b=2"], "bus": "fake", "one_server": True, "port": 7000, "resume": True}
    asked |= {"isolated": True, "per_process": 3, "code": "c.py", "minutes": None}
    assert made.pop() == asked | rest
    call("local", "a.yaml", "--out", "o")
    asked = {"workers": None, "overrides": [], "bus": "auto", "one_server": False, "port": None, "resume": False}
    asked |= {"isolated": False, "per_process": None, "code": None, "minutes": None}
    assert made.pop() == asked | rest


def test_a_run_on_hosts_holds_its_folder(monkeypatch, tmp_path, capsys):
    def run(made, log) -> int:
        with pytest.raises(UsageError, match="run is in use by process"):
            lock.check_free(made.out)
        return 7

    monkeypatch.setattr(lock, "LOCK_RETRY_S", 0.0)
    monkeypatch.setattr(hosts, "run", run)
    words = ["hosts", "smoke", "--hosts", "a,b", "--out", str(tmp_path / "run")]
    assert call(*words) == 7 and not list(tmp_path.iterdir())
    # Also once the first run has written its settings.
    with lock.held(tmp_path / "run", print):
        (tmp_path / "run").mkdir()
        (tmp_path / "run" / "experiment.yaml").touch()
        assert call(*words) == call(*words, "--resume") == 2
    assert capsys.readouterr().err.count("run is in use by process") == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "file", "written"),
    [
        (
            ["kubernetes", "--image", "me/i:1", "--mount", "pictures:/data", "--gpus", "3"],
            "",
            ["completions: 2", "image: me/i:1", "claimName: pictures", '"nvidia.com/gpu": "3"'],
        ),
        (
            ["compose", "--mount", "/pictures:/data", "--gpus", "1"],
            "compose.yaml",
            ["/pictures:/data:ro", "device_ids: ['1']", "TORCH: cu132"],
        ),
        (
            ["grid5000", "--cluster", "paravance", "--walltime", "03:00:00", "--network", "10ms,1gbit"],
            "",
            ["nodes=2", 'cluster="paravance"', 'WALLTIME = "03:00:00"', 'delay="10ms", rate="1gbit"'],
        ),
        (["slurm", "--sbatch", "--time=8:00:00"], "job.sh", ["--ntasks=2", "#SBATCH --time=8:00:00"]),
    ],
)
def test_the_words_are_in_what_is_written_for_other_systems(tmp_path, words, file, written):
    command, *options = words
    out = tmp_path / "out"
    assert call(command, "smoke", "--workers", "2", "--out", str(out), "--set", "run.steps=7", *options) == 0
    text = (out / file if file else out).read_text()
    assert [word for word in written if word not in text] == []


def test_a_sweep_is_listed_and_nothing_begins(tmp_path, capsys):
    assert call("sweep", "smoke", "--grid", "seed=1,2", "--out", str(tmp_path / "sweep"), "--dry-run") == 0
    assert capsys.readouterr().out == "seed=1\nseed=2\n" and not list(tmp_path.iterdir())


@pytest.mark.parametrize("given", [["--sbatch", "--time=8:00:00"], ["--sbatch=--time=8:00:00"]])
def test_the_options_of_another_program_are_a_value(monkeypatch, given):
    ran = []
    monkeypatch.setattr(slurm, "run", lambda sbatch, **more: ran.append(sbatch) or 0)
    assert call("slurm", "smoke", *given, "--submit") == 0 and ran == ["--time=8:00:00"]
    monkeypatch.setattr(sweep, "make_launcher", lambda where, hosts, options: ran.append(options))
    made = SimpleNamespace(overrides=[], way=SimpleNamespace(options=[]))
    monkeypatch.setattr(sweep, "make", lambda *words, **more: made)
    monkeypatch.setattr(sweep, "run", lambda *words: 0)
    assert call("sweep", "smoke", "--on", "hosts", "--with", "--sync") == 0 and ran[1] == "--sync"
    with pytest.raises(SystemExit):
        call("slurm", "smoke", "--sbatch")


def test_the_record_of_the_command_line_has_no_password(monkeypatch):
    ran = []
    monkeypatch.setattr(local, "make", lambda *words, **more: SimpleNamespace(**more))
    monkeypatch.setattr(local, "run", lambda found, log, line: ran.append((found.overrides, line)) or 0)
    urls = "script.arguments=[redis://me:sEc#ret@a:1, UNIX://:sEcret@/run/x]"
    call("local", "a.yaml", "--out", "o", "--set", urls, f"--set={urls}")
    ((overrides, line),) = ran
    hidden = "script.arguments=[redis://me:***@a:1, UNIX://:***@/run/x]"
    assert overrides == [urls, urls] and line[-2:] == [hidden, f"--set={hidden}"]


@pytest.mark.parametrize(
    "words",
    [
        ["slurm", "--sbatch"],
        ["hosts", "--hosts", "a", "--ssh"],
        ["sweep", "--grid", "seed=1", "--on", "slurm", "--with"],
    ],
)
def test_an_open_quote_in_the_options_of_another_program_is_one_line(words, tmp_path, capsys):
    assert call(*words, "x 'y", "smoke", "--out", str(tmp_path / "run")) == 2
    assert (
        capsys.readouterr().err == f"error: {words[-1]} x 'y: no closing quotation; quote it as you would for a shell\n"
    )
    assert not list(tmp_path.iterdir())


def test_an_error_that_a_person_can_fix_is_one_line_and_code_2(monkeypatch, capsys):
    monkeypatch.setattr(local, "make", lambda **more: (_ for _ in ()).throw(UsageError("it is so")))
    assert call("local") == 2
    assert capsys.readouterr() == ("", "error: it is so\n")
    monkeypatch.setattr(local, "make", lambda **more: (_ for _ in ()).throw(KeyboardInterrupt))
    assert call("local") == 130


# --- a start ----------------------------------------------------------------------------------------


class Started:
    """A start over stand-ins for servers and workers; `order` is the list of events."""

    def __init__(self, folder: Path, prepare: str = 'test -f "$1" && echo data is there', resume: bool = False, **more):
        self.order: list[str] = []
        commands = Commands(prepare=("/bin/sh", "-c", prepare))
        program = Program("redis", "/usr/bin/redis-server")
        more |= {"port": 7000, "resume": resume, "isolated": True, "commands": commands}
        self.plan = LocalPlan(degan.settings.load("smoke"), folder, program, **more)
        self.folder = RunFolder(folder)
        self.urls = [f"redis://127.0.0.1:700{n}/0" for n in range(3)]
        self.servers = SimpleNamespace(version="7.0.15", addresses=["A", "B", "C"], start=self._start_servers)
        prepare = Fleet(self.plan, self.folder).prepare
        self.fleet = SimpleNamespace(prepare=prepare, start=lambda: self.order.append("workers start"), adopted=[])
        self.log = SimpleNamespace(log=self.order.append, note=self._note, log_to=lambda path: None)
        self.log.record = self.log.record_resume = lambda *_: None
        self.log.write = lambda kind, text: self.order.append(text)

    def _start_servers(self, folder, count, base, interrupts) -> list[str]:
        self.order.append(f"{count} servers from {base}")
        return self.urls

    def _note(self, text: str) -> None:
        self.order.append(f"note: {text}")

    def run(self) -> list[str]:
        line = ["python", "-m", "launch", "local", "a b"]
        local._start(self.plan, self.folder, self.servers, self.fleet, self.log, Interrupts(), line)
        self.fleet.start()
        return self.order


@pytest.mark.slow
@pytest.mark.parametrize(("resume", "verb"), [(False, "start"), (True, "resume")])
def test_a_run_is_started_in_order(tmp_path, resume, verb):
    one = Started(tmp_path / "run", resume=resume)
    assert one.run() == [
        "note: python -m launch local 'a b'",
        "3 servers from 7000",
        "redis 7.0.15 at A, B, C",
        "data is there",
        f"3 workers {verb} in {tmp_path}/run",
        f"to watch in a browser: degan dashboard {tmp_path}/run",
        "workers start",
    ]
    # The settings are there before the data is prepared, with the servers' addresses.
    assert degan.settings.load(tmp_path / "run").peers == one.urls
    record = json.loads((tmp_path / "run" / "environment.json").read_text())
    assert record["redis"]["urls"] == one.urls and record["redis"]["version"] == "7.0.15"
    assert record["command"] == ["python", "-m", "launch", "local", "a b"]


@pytest.mark.slow
def test_one_server_for_all(tmp_path):
    one = Started(tmp_path / "run", one_server=True)
    one.urls = one.urls[:1]
    assert "1 servers from 7000" in one.run() and degan.settings.load(tmp_path / "run").peers == one.urls * 3


@pytest.mark.slow
def test_no_worker_starts_without_data(tmp_path):
    one = Started(tmp_path / "run", prepare="echo no data >&2; exit 2")
    with pytest.raises(UsageError, match="^no data$"):
        one.run()
    assert "workers start" not in one.order


def test_every_line_of_a_start_is_printed_once(tmp_path):
    said: list[str] = []
    log = SimpleNamespace(write=lambda kind, text: said.append(text))
    with open(tmp_path / "output", "w+b") as file:
        file.write(b"one\ntwo\nhal")
        file.flush()
        at = local._log_new_lines(file, 0, log)
        assert (said, at) == (["one", "two"], 8)
        assert local._log_new_lines(file, at, log) == 8 and len(said) == 2
        os.pwrite(file.fileno(), b"f\n", 11)
        assert local._log_new_lines(file, at, log) == 13 and said[2:] == ["half"]


@pytest.mark.slow
@pytest.mark.parametrize("what", ["servers", "workers"])
def test_a_start_that_fails_leaves_nothing(tmp_path, monkeypatch, what):
    """Workers end first, then servers, and files go last; a person sees the first error."""
    one, order = Started(tmp_path / "run"), []

    def fail(*words):
        raise UsageError(f"no {what}")

    if what == "servers":
        one.servers.start = fail
    else:
        one.fleet.start = fail
    one.servers.stop, one.fleet.kill = lambda: order.append("servers"), lambda: order.append("workers")
    monkeypatch.setattr(local, "Servers", lambda program: one.servers)
    monkeypatch.setattr(local, "Fleet", lambda plan, folder: one.fleet)
    with pytest.raises(UsageError, match=f"no {what}"):
        local.run(one.plan, Output(), ["line"])
    assert not (tmp_path / "run").exists() and order[:2] == ["workers", "servers"]
