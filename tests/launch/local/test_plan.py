"""The launcher's plan without a start: ports, command lines, folders, environments."""

import os
import re
import signal
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

import degan.settings
from degan.errors import UsageError
from degan.utils.pid_files import hold
from launch import processes
from launch.hosts import run as hosts
from launch.hosts.listing import parse_hosts
from launch.interrupts import Interrupts
from launch.local import plan, servers
from launch.local import run as local
from launch.local.fleet import Fleet
from launch.local.folder import RunFolder
from launch.local.plan import Commands, Limits, LocalPlan
from launch.local.servers import Program

REDIS = Program("redis", "/usr/bin/redis-server")


@pytest.fixture
def no_search(monkeypatch):
    """Search for no program, and check no port; return the wanted programs and the checked ports."""
    asked: list = []
    monkeypatch.setattr(servers, "find", lambda bus: asked.append(bus) or Program("redis", bus))
    monkeypatch.setattr(servers, "check_ports", lambda base, count: asked.append((base, count)))
    return asked


# --- the plan -------------------------------------------------------------------------------------


def test_a_plan_from_all_its_words(tmp_path, no_search):
    out = str(tmp_path / "a b")
    words = {"workers": 4, "overrides": ["seed=9", "peers=2"], "bus": "redis", "one_server": True, "port": 7000}
    made = plan.make("smoke", out, **words)
    assert (made.experiment.peers, made.workers, made.experiment.seed) == (4, 4, 9)
    assert (made.out, made.program.path, made.port, made.resume) == (Path(out), "redis", 7000, False)
    assert made.servers == 1 and no_search == ["redis", (7000, 1)]
    assert made.resume_command == (
        f"degan local '{out}' --out '{out}' --bus redis --servers one --port 7000 --resume latest"
    )
    assert (made.commands, made.limits) == (Commands(), Limits())


def test_a_plan_from_nothing_but_a_file(tmp_path, no_search):
    commands, limits = Commands(worker=("w",)), Limits(prepare_s=1.0)
    made = plan.make("smoke", str(tmp_path / "run"), commands=commands, limits=limits)
    assert (made.workers, made.servers, made.port, made.one_server) == (3, 3, None, False)
    assert no_search == ["auto"] and (made.commands, made.limits) == (commands, limits)
    assert made.resume_command == f"degan local {made.out} --out {made.out} --resume latest"


def test_a_run_folder_in_ones_home(tmp_path, monkeypatch, no_search):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert plan.make("smoke", "~/runs/a").out == tmp_path / "runs" / "a"


def test_a_run_folder_whose_name_is_no_utf8_is_refused(tmp_path, no_search):
    with pytest.raises(UsageError, match="UTF-8.*--out"):
        plan.make("smoke", str(tmp_path / "run\udcff"))
    assert not list(tmp_path.iterdir())


def test_a_port_for_each_server(tmp_path, no_search):
    plan.make("smoke", str(tmp_path / "run"), workers=5, port=9000)
    assert no_search == ["auto", (9000, 5)]


def test_the_workers_of_a_process_share_a_redis(tmp_path, no_search):
    made = plan.make("smoke", str(tmp_path / "run"), workers=5, port=9000, per_process=2)
    assert made.servers == 3 and no_search == ["auto", (9000, 3)]
    urls = [f"redis://127.0.0.1:{9000 + number}/0" for number in range(3)]
    assert made.settings_with_urls(urls).peers == [urls[0], urls[0], urls[1], urls[1], urls[2]]
    one = plan.make("smoke", str(tmp_path / "run"), workers=5, one_server=True, per_process=2)
    assert one.servers == 1 and one.settings_with_urls(urls[:1]).peers == urls[:1] * 5


def test_a_worker_is_called_by_its_number(tmp_path):
    made = LocalPlan(degan.settings.load("smoke"), Path("a/run"), REDIS, commands=Commands(worker=("python", "w")))
    files = ["--config", "a/run/experiment.yaml", "--out", "a/run"]
    assert made.worker_args(2, resume=False) == ["2", *files]
    assert made.worker_args(0, resume=True) == ["0", *files, "--resume", "latest"]
    assert made.restart_command(2) == " ".join(["python", "w", "2", *files, "--resume", "latest"])
    commands = Commands()
    called = (commands.worker, commands.forks, commands.prepare)
    names = ("worker", "worker.fork_server", "worker.prepare")
    assert called == tuple((sys.executable, "-m", f"degan.{name}") for name in names)


@pytest.mark.parametrize(
    ("words", "groups", "options"),
    [
        ({}, [[0], [1], [2], [3], [4]], ""),
        ({"isolated": True}, [[0], [1], [2], [3], [4]], " --isolated"),
        ({"per_process": 2}, [[0, 1], [2, 3], [4]], " --per-process 2"),
        ({"per_process": 9}, [[0, 1, 2, 3, 4]], " --per-process 9"),
    ],
)
def test_the_processes_of_the_workers(tmp_path, monkeypatch, no_search, words, groups, options):
    monkeypatch.setattr(sys, "platform", "linux")
    made = plan.make("smoke", str(tmp_path / "run"), workers=5, **words)
    assert [list(group) for group in made.groups] == groups and made.isolated == ("isolated" in words)
    assert made.resume_command == f"degan local {made.out} --out {made.out}{options} --resume latest"


def test_processes_that_cannot_be_are_refused(tmp_path, monkeypatch, no_search):
    monkeypatch.setattr(sys, "platform", "linux")
    for words, said in (
        ({"per_process": 0}, "--per-process 0: expected a number of workers, 1 or more"),
        ({"per_process": 2, "isolated": True}, "leave out --per-process, or --isolated"),
    ):
        with pytest.raises(UsageError, match=said):
            plan.make("smoke", str(tmp_path / "run"), **words)
    monkeypatch.setattr(sys, "platform", "darwin")
    assert plan.make("smoke", str(tmp_path / "run")).isolated
    with pytest.raises(UsageError, match="--per-process .*Linux"):
        plan.make("smoke", str(tmp_path / "run"), per_process=2)


def test_each_worker_has_its_own_server_or_all_the_one():
    made = LocalPlan(degan.settings.load("smoke", ["seed=7", "mode.slack=4"]), Path("run"), REDIS)
    urls = [f"redis://127.0.0.1:{port}/0" for port in (1, 2, 3)]
    settings = made.settings_with_urls(urls)
    assert settings.peers == urls and (settings.seed, settings.mode.slack) == (7, 4)
    assert made.settings_with_urls(urls[1:2]).peers == [urls[1]] * 3
    rest = {key: value for key, value in degan.settings.agreed(settings).items()}
    assert rest == degan.settings.agreed(made.experiment)


def test_servers_of_this_machine_have_no_users():
    experiment = degan.settings.load(
        "smoke", ["peers=[rediss://a:1, rediss://b:2]", "security.folder=/secrets/w{worker}"]
    )
    assert experiment.security.folder
    assert (
        LocalPlan(experiment, Path("run"), REDIS).settings_with_urls(["redis://127.0.0.1:1/0"]).security
        == degan.settings.load("smoke").security
    )


# --- going on with a run ----------------------------------------------------------------------------


@pytest.fixture
def run(tmp_path):
    folder = tmp_path / "run"
    folder.mkdir()
    (folder / "experiment.yaml").write_text(degan.settings.dump(degan.settings.load("smoke", ["run.steps=40"])))
    return folder


def go_on(folder: Path, *words: str, resume: bool = True) -> LocalPlan:
    return plan.make("smoke", str(folder), overrides=["run.steps=40", *words], resume=resume)


@pytest.mark.slow
def test_a_run_goes_on_with_its_own_settings(run, no_search):
    assert go_on(run).resume and go_on(run, "run.steps=41").experiment.run.steps == 41
    assert go_on(run, "peers=4", "bus.max_workers=6").workers == 4
    for words, said in (
        (("run.steps=39",), "run.steps: 39, but the run in .* has 40; it may be raised, not lowered"),
        (("mode.slack=5",), "mode.slack: 5, but the run in .* has 2; resume with the run's own settings"),
        (("mode.name=local",), "mode.name: local, but the run in .* has partial_exchange"),
    ):
        with pytest.raises(UsageError, match=said):
            go_on(run, *words)


def test_a_folder_that_holds_a_run_is_for_resuming_only(run, tmp_path, no_search):
    with pytest.raises(UsageError, match=f"{run} already .*--resume latest"):
        go_on(run, resume=False)
    with pytest.raises(UsageError, match=r"other .*no experiment\.yaml"):
        go_on(tmp_path / "other")


@pytest.mark.parametrize("name", ["metrics.jsonl", "report.html", "w1/stats.jsonl"])
def test_files_that_a_new_run_would_replace_or_mix_with_its_own(tmp_path, name):
    file = tmp_path / name
    file.parent.mkdir(exist_ok=True)
    file.write_text("mine")
    with pytest.raises(UsageError, match=f"{file} exists.*--out"):
        plan.make("smoke", str(tmp_path))
    with pytest.raises(UsageError, match=f"{file} exists, but"):
        hosts.make("smoke", parse_hosts("a,b", "py", "ssh"), str(tmp_path))
    assert file.read_text() == "mine"


def test_a_worker_that_still_runs_is_named(run, no_search, monkeypatch):
    monkeypatch.setattr(plan, "EXIT_TIMEOUT_S", 0.0)
    for number in (1, 12):
        (run / f"w{number}").mkdir()
    (run / "w1" / "pid").write_text("999999999")
    go_on(run)
    with hold(run / "w12" / "pid"):
        for resume in (True, False):
            who = rf"worker 12 of .* is still running \(pid {os.getpid()}\); stop it first"
            with pytest.raises(UsageError, match=who):
                go_on(run, resume=resume)


# --- servers --------------------------------------------------------------------------------------


def test_the_command_line_of_a_server():
    folder = Path("/run/redis3")
    assert REDIS.command(7003, folder, Path("/tmp/s/3")) == [
        *("/usr/bin/redis-server", "--bind", "127.0.0.1", "--port", "7003", "--daemonize", "no"),
        *("--save", "", "--appendonly", "no", "--maxmemory-policy", "noeviction"),
        *("--client-output-buffer-limit", "normal", "64mb", "32mb", "5"),
        *("--dir", "/run/redis3", "--logfile", "/run/redis3/log.txt"),
        *("--unixsocket", "/tmp/s/3", "--unixsocketperm", "700"),
    ]
    assert "--unixsocket" not in REDIS.command(7003, folder)
    assert Program("fake", None).command(9, folder, Path("/s")) == [sys.executable, "-m", "launch.local.fake", "9"]


def test_the_choice_of_a_server(monkeypatch):
    there = {"redis-server": "/a/redis-server", "valkey-server": "/b/valkey-server"}
    packages = {"fakeredis": True}
    monkeypatch.setattr(servers.shutil, "which", there.get)
    monkeypatch.setattr(servers.importlib.util, "find_spec", packages.get)
    assert servers.find("auto") == Program("redis", "/a/redis-server")
    del there["redis-server"]
    assert servers.find("auto") == servers.find("redis") == Program("redis", "/b/valkey-server")
    del there["valkey-server"]
    assert servers.find("auto") == servers.find("fake") == Program("fake", None)
    with pytest.raises(UsageError, match="--bus redis: .*install.*--bus auto"):
        servers.find("redis")


def test_all_ports_must_be_free(monkeypatch):
    bound = []
    monkeypatch.setattr(servers, "_probe_port", bound.append)
    servers.check_ports(7000, 3)
    assert bound == [7000, 7001, 7002]
    servers.check_ports(65535, 1)
    servers.check_ports(65533, 3)
    for base, count in ((65534, 3), (0, 1), (65536, 1)):
        with pytest.raises(UsageError, match=f"--port {base}: expected {count} ports between 1 and 65535"):
            servers.check_ports(base, count)
    monkeypatch.undo()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(UsageError, match=f"--port {port}: port {port} .*in use"):
            servers.check_ports(port, 1)


class StandInServer:
    made: list = []

    def __init__(self, program, home, port, near):
        self.port, self.home, self.process = port or 4000 + len(self.made), home, SimpleNamespace(poll=lambda: None)
        self.near, self.version, self.waited = near, "7.0.15", None
        self.url, self.worker_url = f"redis://h:{self.port}", f"redis://h:{self.port}?socket"
        self.made.append(self)

    def wait(self, interrupts, timeout_s):
        self.waited = timeout_s


@pytest.mark.parametrize(("base", "ports"), [(7000, [7000, 7001, 7002]), (None, [4000, 4001, 4002])])
def test_a_folder_a_port_and_an_address_for_each_server(tmp_path, monkeypatch, base, ports):
    monkeypatch.setattr(servers, "Server", StandInServer)
    monkeypatch.setattr(StandInServer, "made", [])
    # The test has no folder for sockets, because that would be a process.
    group = servers.Servers(Program("fake", None))
    told = group.start(RunFolder(tmp_path), 3, base, Interrupts())
    made = StandInServer.made
    assert [server.port for server in made] == ports and told == [f"redis://h:{port}?socket" for port in ports]
    assert group.addresses == [f"redis://h:{port}" for port in ports] and group.version == "7.0.15"
    assert [server.home for server in made] == [(tmp_path / f"redis{n}").resolve() for n in range(3)]
    assert all(server.home.is_dir() and server.near is None for server in made)
    assert all(1.0 <= server.waited <= servers.START_TIMEOUT_S for server in made)
    made[1].process = SimpleNamespace(poll=lambda: 0)
    assert group.newly_dead() == [made[1]] and group.newly_dead() == []


# --- environments of children -----------------------------------------------------------------------


def test_the_environment_of_a_child(monkeypatch):
    for name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "PYTHONPATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("DEGAN_FAULTS", "as it is")
    alone, threads = processes.environment_for_degan(False), processes.environment_for_degan(True)
    assert "OMP_NUM_THREADS" not in alone and (threads["OMP_NUM_THREADS"], threads["MKL_NUM_THREADS"]) == ("1", "1")
    for given in (alone, threads):
        assert given["PYTHONPATH"] == str(processes.ROOT) and given["DEGAN_FAULTS"] == "as it is"
        assert given["PYTHONSAFEPATH"] == given["PYTHONUNBUFFERED"] == "1"
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    monkeypatch.setenv("PYTHONPATH", "mine")
    given = processes.environment_for_degan(True)
    assert (given["OMP_NUM_THREADS"], given["MKL_NUM_THREADS"]) == ("3", "1")
    assert given["PYTHONPATH"] == f"{processes.ROOT}{os.pathsep}mine"


def test_the_run_folder_is_named_after_the_experiment_unless_a_person_names_one(tmp_path, monkeypatch, no_search):
    monkeypatch.chdir(tmp_path)
    assert plan.make("smoke", None, overrides=["name=mine"]).out == Path("runs") / "mine"
    (tmp_path / "runs" / "mine").mkdir(parents=True)
    (tmp_path / "runs" / "mine" / "experiment.yaml").write_text("")
    with pytest.raises(UsageError, match="runs/mine already .*--out"):
        plan.make("smoke", None, overrides=["name=mine"])


# --- output of commands -------------------------------------------------------------------------------


class Heard:
    """A log that keeps its lines."""

    def __init__(self):
        self.said: list[str] = []

    def __getattr__(self, how: str):
        return lambda *words: self.said.append(": ".join([how, *words]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shell", "answer"),
    [
        ("echo out; echo bad >&2; exit 3", (3, "out\n", "bad\n")),
        ("cat; printf '\\377'", (0, "\N{REPLACEMENT CHARACTER}", "")),
        ("kill -9 $$", (-signal.SIGKILL, "", "")),
    ],
)
def test_the_answer_of_a_command(shell, answer):
    assert processes.run(["/bin/sh", "-c", shell]) == answer


@pytest.mark.slow
def test_a_command_that_takes_too_long_or_is_not_there_is_one_line():
    with pytest.raises(UsageError, match="^sleep .* 0 s"):
        processes.run(["sleep", "60"], 0.01)
    with pytest.raises(UsageError, match="no-such-program: No such file"):
        processes.run(["no-such-program"])


def test_the_launcher_starts_processes_in_one_file():
    starts = r"subprocess\.(run|Popen|call|check_)"
    files = (processes.ROOT / "launch").rglob("*.py")
    assert [file.name for file in files if re.search(starts, file.read_text())] == ["processes.py"]


# Tells the launcher that the data is prepared, and waits for the launcher's end of the connection to close.
READY = """
import sys
from multiprocessing.connection import Connection
launcher = Connection(int(sys.argv[1]))
launcher.send_bytes(b'{"id": 0, "code": 0}')
launcher.poll(None)
"""


@pytest.fixture(params=["forks", "isolated"])
def prepare(request, tmp_path):
    """Prepares the data by a shell command, which gets `--config FILE`; returns the launcher's lines."""
    fleets = []

    def call(shell: str) -> list[str]:
        # The fork server gets a descriptor before these words, and goes on after the preparation.
        serve = f'ready=$1 descriptor=$2; shift 2; {shell}; exec "$0" -c "$ready" "$descriptor"'
        commands = Commands(
            prepare=("/bin/sh", "-c", shell, "sh"), forks=("/bin/sh", "-c", serve, sys.executable, READY)
        )
        more = {"isolated": request.param == "isolated", "commands": commands, "limits": Limits(prepare_s=60.0)}
        made, folder, log = (
            LocalPlan(degan.settings.load("smoke"), tmp_path, REDIS, **more),
            RunFolder(tmp_path),
            Heard(),
        )
        fleets.append(Fleet(made, folder))
        local._prepare_data(made, fleets[-1], log, Interrupts())
        return log.said

    yield call
    for fleet in fleets:
        fleet.kill()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shell", "said"),
    [
        ("echo 'degan: no such data' >&2; exit 2", "^no such data$"),
        ("echo first >&2; echo last >&2; exit 2", "^last$"),
        ("exit 2", r"preparing the data failed \(exit code 2\); its last lines:$"),
        ("seq 1 20 >&2; exit 1", r"failed \(exit code 1\); its last lines:\n  9\n  10\n(  \d+\n){9}  20$"),
    ],
)
def test_the_output_of_a_failed_preparation(prepare, shell, said):
    with pytest.raises(UsageError, match=said):
        prepare(shell)


@pytest.mark.slow
def test_the_output_of_a_successful_preparation(prepare, tmp_path):
    said = prepare('echo "$*"; printf half; echo warned >&2')
    assert said == [f"write: stage: --config {tmp_path}/experiment.yaml", "note: warned"]


# --- files ------------------------------------------------------------------------------------------


def test_the_last_lines_of_a_log(tmp_path):
    log = tmp_path / "log.txt"
    assert processes.last_lines(log) == []
    log.write_text("".join(f"line {n}  \n\n" for n in range(20)))
    assert processes.last_lines(log) == [f"line {n}" for n in range(8, 20)]
    assert processes.last_lines(log, count=1) == ["line 19"]
    start = log.stat().st_size
    with open(log, "a") as file:
        file.write("new\n")
    assert processes.last_lines(log, start=start) == ["new"]
    log.write_text("x" * 20_000 + "\nend\n")
    assert [len(line) for line in processes.last_lines(log)] == [16 * 1024 - 5, 3]


def test_a_folder_that_is_discarded_is_as_it_was(tmp_path):
    (tmp_path / "mine.txt").write_text("before")
    folder = RunFolder(tmp_path / "deep" / "run")
    folder.open()
    folder.write("log.txt", "x")
    assert folder.worker(3) == folder.path / "w3" and (folder.path / "w3").is_dir()
    folder.discard()
    assert [path.name for path in tmp_path.iterdir()] == ["mine.txt"]
    here = RunFolder(tmp_path)
    here.open()
    here.write("mine.txt", "after")
    here.write("mine.txt", "later")
    here.write("new.txt", "x")
    (here.folder("redis0") / "log.txt").write_text("x")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["mine.txt", "new.txt", "redis0"]
    here.discard()
    assert [path.name for path in tmp_path.iterdir()] == ["mine.txt"] and (
        tmp_path / "mine.txt"
    ).read_text() == "before"


# --- own algorithms -------------------------------------------------------------------------------


def test_a_run_of_an_own_algorithm_needs_its_file_again(tmp_path, no_search):
    code, run = tmp_path / "my.py", tmp_path / "run"
    code.write_text("from degan.algorithms import OnGraph\nclass Mine(OnGraph): ...\nat_sync = print")
    made = plan.make("digits-gossip", str(run), code=str(code))
    assert made.experiment.mode.is_own and made.code_args == ["--code", str(code)]
    (run / "w0" / "code").mkdir(parents=True)
    (run / "experiment.yaml").write_text(degan.settings.dump(made.experiment), encoding="utf-8")
    with pytest.raises(UsageError, match=r"mode.name: mine .*--code FILE.*w0/code"):
        plan.make(str(run), str(run), resume=True)
    assert plan.make(str(run), str(run), resume=True, code=str(code)).experiment.mode.is_own
    # With another mode the workers get the rest of the file.
    made = plan.make("digits-gossip", str(tmp_path / "other"), overrides=["mode.name=gossip"], code=str(code))
    assert made.code_args == ["--code", f"{code}:at_sync=at_sync"]
