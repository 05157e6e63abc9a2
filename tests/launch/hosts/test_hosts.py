"""Runs on hosts by ssh: two real sshd, a killed worker, a broken connection, Ctrl-C, and hosts that do not fit."""

import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from degan.errors import UsageError
from degan.storage.runs import facts
from degan.storage.runs.folder import read_run
from launch.__main__ import main
from launch.hosts import agent, places
from launch.hosts import run as hosts
from launch.hosts.control import RemoteRun
from launch.hosts.listing import parse_hosts
from launch.hosts.ssh import ConnectionLostError, Host
from launch.output import Output
from tests.degan.reports.reading import text_of as report_of
from tests.support.options import with_defaults
from tests.support.sshds import CAN_SERVE, Sshds, left_in
from tests.support.wheels import CHECKOUT_PATH
from tests.support.workers import DEADLINE_S, wait_for

ROOT = Path(__file__).parents[3]
needs_sshd = pytest.mark.skipif(not CAN_SERVE, reason="needs root and an sshd (openssh-server)")


def test_hosts_as_a_list_and_as_a_file(tmp_path):
    found = parse_hosts("ann@a,b,a:2,ann@a", "py", "ssh -F x")
    assert [(host.target, host.address, host.python) for host in found] == [
        *(("ann@a", "a", "py"), ("b", "b", "py"), ("a:2", "a", "py"), ("ann@a", "a", "py"))
    ]
    # Two workers of one host share its Redis.
    assert found[0] is found[3] and found[0].ssh == ("ssh", "-F", "x")
    (tmp_path / "hosts").write_text("# ours\n\nb address=10.0.0.2 python=/opt/py # fast\nssh://c@d:22\n")
    found = parse_hosts(str(tmp_path / "hosts"), "py", "ssh")
    assert [(host.target, host.address, host.python) for host in found] == [
        *(("b", "10.0.0.2", "/opt/py"), ("ssh://c@d:22", "d", "py"))
    ]


def test_the_options_of_a_repeated_host_count_on_any_of_its_lines(tmp_path):
    (tmp_path / "hosts").write_text("a\na address=10.0.0.2 python=/opt/py\na python=/opt/py\n")
    found = parse_hosts(str(tmp_path / "hosts"), "py", "ssh")
    assert [(host.address, host.python) for host in found] == [("10.0.0.2", "/opt/py")] * 3
    (tmp_path / "hosts").write_text("a python=/one\na python=/two\n")
    with pytest.raises(UsageError, match="line 2.*python=/one"):
        parse_hosts(str(tmp_path / "hosts"), "py", "ssh")


@pytest.mark.parametrize(
    "content",
    [
        b"\xef\xbb\xbf# my machines\r\na\r\n\r\nb address=10.0.0.2\r\n\r\n",
        "# Geräte\na\nb address=10.0.0.2\n".encode("utf-16"),
        "a\nb address=10.0.0.2\n".encode("utf-16-le"),
        "a\nb address=10.0.0.2\n".encode("utf-16-be"),
        b"a\rb\taddress=10.0.0.2\r",
        b'"a",\n"b",Address=10.0.0.2,\n',
        "a;\n b;\N{NO-BREAK SPACE}address=10.0.0.2;  \n;\n".encode(),
    ],
    ids=["windows", "utf-16", "little", "big", "mac", "quoted", "semicolons"],
)
def test_a_file_of_hosts_as_people_save_it(tmp_path, content):
    (tmp_path / "hosts").write_bytes(content)
    found = parse_hosts(str(tmp_path / "hosts"), "py", "ssh")
    assert [(host.target, host.address) for host in found] == [("a", "a"), ("b", "10.0.0.2")]


def test_a_list_in_one_line_of_a_file_and_one_that_is_longer_than_any_name_of_a_file(tmp_path):
    (tmp_path / "hosts").write_text("# ours\na, b;c\n")
    assert [host.target for host in parse_hosts(str(tmp_path / "hosts"), "py", "ssh")] == ["a", "b", "c"]
    assert len(parse_hosts(",".join(f"host{n}.example.org" for n in range(300)), "py", "ssh")) == 300


@pytest.mark.parametrize("given", ["a,b redis=c", "a,b redis=b", "a redis=b,b redis=a", "a,b redis=a,c redis=b"])
def test_redis_names_a_host_that_has_one(given):
    with pytest.raises(UsageError, match="redis=.: expected another host"):
        parse_hosts(given, "py", "ssh")


def test_a_host_without_a_redis_has_no_address():
    with pytest.raises(UsageError, match="line 3.*remove address="):
        parse_hosts("a,b redis=a,b address=b:7000", "py", "ssh")


@pytest.mark.parametrize(
    ("given", "settings", "advice"),
    [
        ("b redis=a,a,a", ["mode.route=all_reduce"], ["[0, 1, 1]"]),
        ("b redis=a,a,a", ["mode.route=all_reduce", "bus.share=[1, 2, 0.5]"], ["[0, 2, 0.5]"]),
        ("b redis=a,a,a", ["mode.route=all_reduce", "bus.share=[0, 1, 1]"], []),
        ("b redis=a,a,a", [], []),
        ("b,a,a", ["mode.route=all_reduce"], []),
    ],
)
def test_the_plan_of_a_host_without_a_redis(tmp_path, capsys, given, settings, advice):
    words = ["--hosts", given, "--out", str(tmp_path / "run"), "--dry-run", *(f"--set={one}" for one in settings)]
    assert main(["hosts", "smoke", *words]) == 0
    plan = capsys.readouterr().out
    assert ("that of a" in plan) == ("redis=" in given)
    assert re.findall("bus.share: (.*)", plan) == advice


def test_a_title_and_a_legacy_code_page_are_named(tmp_path):
    (tmp_path / "hosts").write_text("\nHostname\na\n")
    with pytest.raises(UsageError, match="hosts, line 2: 'Hostname'"):
        parse_hosts(str(tmp_path / "hosts"), "py", "ssh")
    (tmp_path / "hosts").write_bytes("a\n# Geräte\n".encode("cp1252"))
    with pytest.raises(UsageError, match="hosts: .*line 2.*0xe4"):
        parse_hosts(str(tmp_path / "hosts"), "py", "ssh")


@pytest.mark.parametrize("line", ["a adress=b", "a b", "a,b", "-oProxyCommand=x", "a python=", "./hosts.txt", "```"])
def test_a_line_that_names_no_host(tmp_path, line):
    (tmp_path / "hosts").write_text(f"good\n{line}\n")
    with pytest.raises(UsageError, match="hosts, line 2: expected HOST"):
        parse_hosts(str(tmp_path / "hosts"), "py", "ssh")
    with pytest.raises(UsageError, match="names no host"):
        parse_hosts(",", "py", "ssh")


def test_a_run_that_cannot_begin_or_go_on(tmp_path):
    two = parse_hosts("a,b", "py", "ssh")
    with pytest.raises(UsageError, match=r"no run to resume.*--resume"):
        hosts.make("smoke", two, str(tmp_path), resume=True)
    (tmp_path / "hosts.json").write_text('{"a": "/home/x/.degan/smoke-1"}')
    with pytest.raises(UsageError, match="hosts.json is damaged"):
        places.read(tmp_path)
    (tmp_path / "experiment.yaml").write_text("name: x")
    with pytest.raises(UsageError, match="already holds a run"):
        hosts.make("smoke", two, str(tmp_path))
    # The number of workers is that of the hosts.
    assert hosts.make("smoke", two, str(tmp_path / "new")).experiment.workers == 2


@pytest.mark.parametrize(
    ("seen", "line"),
    [
        ({"degan": "0.0.1"}, "a has degan 0.0.1, but this machine"),
        ({"redis": None}, "a has no redis-server"),
        ({"has_cryptography": False}, "cryptography is missing on a; .*--encryption off"),
        ({"redis_with_tls": None}, "--encryption tls: .* on a; "),
        ({"free_bytes": 9e6}, "a has only 9 MB of free memory"),
    ],
)
def test_a_host_that_does_not_fit_is_named(tmp_path, monkeypatch, seen, line):
    monkeypatch.setattr(agent.servers, "find_with_tls", lambda: "redis-server")

    class Stranger(Host):
        def ask(self, do, **words):
            return agent.describe() | {"redis": "redis-server", "free_bytes": 9e9} | seen if do == "describe" else {}

    plan = hosts.make("smoke", [Stranger("a", "a")], str(tmp_path / "run"), encryption="tls")
    with pytest.raises(UsageError, match=line):
        hosts.run(plan, Output())
    assert not (tmp_path / "run").exists()


def test_own_secrets_and_no_encryption_contradict_each_other(tmp_path):
    with pytest.raises(UsageError, match="--encryption off.*security.folder"):
        hosts.make("smoke", parse_hosts("a", "py", "ssh"), str(tmp_path), ["security.folder=keys"], encryption="off")


def test_a_silent_host_does_not_hold_up_a_stop(tmp_path, monkeypatch):
    signalled, cut = [], threading.Event()

    class Recorded(Host):
        def ask(self, do, **words):
            if self.target == "silent":
                assert cut.wait(20)
                raise ConnectionLostError("silent: timed out")
            signalled.extend([self.target] if do == "send" else [])
            return {"was_there": True}

        def cut(self):
            cut.set()

    monkeypatch.setattr(places, "Host", Recorded)
    three = [places.Place(host, "there", [k]) for k, host in enumerate(parse_hosts("silent,a,b", "py", "ssh"))]
    places.write(tmp_path, three)
    remote = RemoteRun(tmp_path, Output())
    assert remote.ask_to_stop() and len(signalled) == 1
    assert not any(place.problem for place in remote.places), "the command to resume would omit a slow host"
    places.write(tmp_path, three[:1])
    with pytest.raises(UsageError, match="silent: timed out"):
        RemoteRun(tmp_path, Output()).ask_to_stop()


def test_the_hosts_are_copied_at_once(tmp_path):
    together = threading.Barrier(2, timeout=20)
    remote = RemoteRun(tmp_path, Output())
    remote.places = [places.Place(Host(name, name), "there", [k]) for k, name in enumerate("ab")]
    remote.copy.fetch = lambda place: together.wait()
    remote.fetch()
    assert not together.broken


# --- over ssh -------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def sshds(tmp_path_factory):
    made = Sshds(tmp_path_factory.mktemp("ssh"))
    yield made
    made.close()


class Launch:
    """`degan hosts` with three workers on two hosts, in a process of its own."""

    def __init__(self, sshds: Sshds, folder: Path, *words: str, file: str = "smoke", hosts: str = ""):
        self.folder, self.lines = folder, []
        # Two workers on the first host, so that those who are left still have a peer.
        first = "host0 address=127.0.0.1\n"
        (folder / "hosts").write_text(hosts or f"{first}host1 address=127.0.0.2\n{first}")
        command = [sys.executable, "-m", "launch", "hosts", file, "--hosts", str(folder / "hosts"), "--out", "run"]
        command += with_defaults(["--python", sys.executable, "--ssh", f"ssh -F {sshds.config}"], words)
        environment = os.environ | {"PYTHONPATH": CHECKOUT_PATH, "OMP_NUM_THREADS": "1"}
        self.process = subprocess.Popen(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        self._reader = threading.Thread(target=lambda: self.lines.extend(self.process.stdout))
        self._reader.start()

    @property
    def text(self) -> str:
        return "".join(self.lines)

    def wait_for(self, pattern: str, timeout_s: float = DEADLINE_S) -> None:
        deadline = time.monotonic() + timeout_s
        while not re.search(pattern, self.text):
            assert time.monotonic() < deadline and self.process.poll() is None, self.text
            time.sleep(0.05)

    def end(self) -> int:
        code = self.process.wait(300)
        self._reader.join(10)
        self.process.stdout.close()
        return code


# Keeps a run from its end until a file exists, for five minutes at most.
HOLD = """
import os, time
def at_sync(point):
    deadline = time.monotonic() + 300
    while point.step == 60 and not os.path.exists({gate!r}) and time.monotonic() < deadline:
        time.sleep(0.02)
"""


def left(sshds: Sshds, name: str) -> list[str]:
    """The folders and processes of a run that are still on the hosts."""
    return left_in(sshds.home, f"{name}-")


@pytest.mark.slow
@needs_sshd
def test_a_worker_dies_and_a_connection_breaks_and_the_run_is_whole(sshds, tmp_path):
    """The workers need no connection. All of both hosts comes together, and nothing stays there."""
    gate = tmp_path / "go"
    (tmp_path / "hold.py").write_text(HOLD.format(gate=str(gate)))
    settings = ("name=hosts-a", "run.steps=120", "run.checkpoint_every=30", "bus.lease_s=3", "run.evaluate_every=0")
    one = Launch(sshds, tmp_path, "--code", "hold.py", *(part for one in settings for part in ("--set", one)))
    one.wait_for(r"w1 training  step \d")
    sshds.cut(0)
    one.wait_for("host0: .*its workers continue")
    one.wait_for("host0: the connection is back")
    (folder,) = (path for path in (sshds.home / ".degan").glob("hosts-a-*") if (path / "run" / "w1" / "pid").exists())
    wait_for((folder / "run" / "w1" / "checkpoints" / "000030").exists, "a checkpoint")
    os.kill(int((folder / "run" / "w1" / "pid").read_text()), signal.SIGKILL)
    one.wait_for("worker 1 died: killed by SIGKILL; the others continue")
    assert re.search("Running without worker 1 .* worker 1 died: killed by SIGKILL", report_of(tmp_path / "run"))
    gate.touch()
    assert one.end() == 1, one.text
    page = report_of(tmp_path / "run")
    assert "Finished without worker 1" in page and re.search("minutes more: (.*)", one.text)[1] in page
    run = read_run(tmp_path / "run")
    assert (
        run.workers[0].step == run.workers[2].step == 120 > run.workers[1].step
        and "report: run/report.html" in one.text
    )
    assert facts.total(run, "sent_bytes") > 0 and (tmp_path / "run" / "w1" / "checkpoints").is_dir()
    # The folders stay for a run that is not whole.
    assert len(left(sshds, "hosts-a")) == 2
    shutil.rmtree(sshds.home / ".degan")


SCRIPT = """
import os, pathlib, sys, torch, degan
worker, model = os.environ["DEGAN_WORKER"], torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
for epoch in degan.rounds(model, samples=1, rounds=2):
    model.weight.data += int(worker) + 1
    print("epoch", epoch, "of", worker, file=sys.stderr)
print(f"the weight is {model.weight.item():.3f}")
pathlib.Path("result.txt").write_text(worker)
"""


@pytest.mark.slow
@needs_sshd
def test_a_script_on_hosts_keeps_its_output_and_its_files(sshds, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "experiment.yaml").write_text("name: hosts-e\nrun: {steps: 2}\n")
    one = Launch(sshds, tmp_path, "--script", "train.py", "--real-images", file="experiment.yaml")
    assert one.end() == 0, one.text
    for worker in range(3):
        log = (tmp_path / "run" / f"w{worker}" / "log.txt").read_text()
        assert log.count(f"epoch 1 of {worker}\n") == log.count("the weight is 4.000\n") == 1, log
    # Only the two workers of host0 share a folder.
    logs = [(tmp_path / "run" / f"w{worker}" / "log.txt").read_text() for worker in range(3)]
    assert sum("versions are in" in log for log in logs) == 1 and "warning of" not in one.text, one.text
    place = re.search("has written stay on host1, in (.*)", one.text)[1]
    assert Path(place, "result.txt").read_text() == "1"
    shutil.rmtree(sshds.home / ".degan")


@pytest.mark.release
@needs_sshd
def test_ctrl_c_saves_and_the_run_goes_on_where_it_was(sshds, tmp_path):
    words = ("--set", "name=hosts-b", "--set", "run.steps=800", "--set", "run.evaluate_every=0")
    one = Launch(sshds, tmp_path, *words)
    # Each host is polled by itself. Until the launcher knows that all workers listen, they stop at different steps.
    for worker in range(3):
        one.wait_for(rf"w{worker} training  step \d")
    one.process.send_signal(signal.SIGINT)
    assert one.end() == 130, one.text
    assert "to resume: python -m degan hosts run --hosts" in one.text
    assert "secret" not in one.text.replace("/secrets/newcomer", "")
    stopped = {worker.step for worker in read_run(tmp_path / "run").workers.values()}
    assert len(left(sshds, "hosts-b")) == 2, "only the folders"
    # A launcher that is killed leaves its run, and the next one takes over.
    killed = Launch(sshds, tmp_path, "--resume", file="run")
    killed.wait_for(r"w1 training  step \d")
    killed.process.kill()
    killed.end()
    assert len(left(sshds, "hosts-b")) > 2
    again = Launch(sshds, tmp_path, "--resume", "--set", "run.steps=900", file="run")
    assert again.end() == 0, again.text
    run = read_run(tmp_path / "run")
    assert {worker.step for worker in run.workers.values()} == {900} and max(stopped) < 900
    assert left(sshds, "hosts-b") == []


@pytest.mark.costly
@needs_sshd
def test_a_host_that_refuses_is_one_line(sshds, tmp_path):
    def refused(*words: str) -> str:
        one = Launch(sshds, tmp_path, *words)
        assert one.end() == 2
        assert len(one.text.splitlines()) <= 2 and not (tmp_path / "run").exists()
        return one.text

    assert "host0: /nowhere/python has no degan there" in refused("--python", "/nowhere/python")
    closed = f"ssh -F {sshds.config} -o PubkeyAuthentication=no"
    assert "host0: root@127.0.0.1: Permission denied" in refused("--ssh", closed)
    assert "host0: " in refused("--ssh", f"ssh -F {sshds.config} -o Port=1")


@pytest.mark.release
@needs_sshd
def test_own_networks_on_two_hosts_and_those_that_do_not_fit(sshds, tmp_path):
    settings = ("name=hosts-c", "run.steps=20", "run.evaluate_every=0", "run.snapshot_every=0")
    words = ["--code", str(ROOT / "examples" / "my_gan.py"), *(part for one in settings for part in ("--set", one))]
    wrong = Launch(sshds, tmp_path, *words, "--set", "model.latent=5")
    assert wrong.end() == 2 and "model.latent is 5" in wrong.text, wrong.text
    assert "no run folder" not in wrong.text and left(sshds, "hosts-c") == []
    (tmp_path / "run").rename(tmp_path / "wrong")
    # With the degan of this machine, which a host without it gets for the time of the run.
    right = Launch(sshds, tmp_path, *words, "--sync", file="demo")
    right.wait_for("3 workers start")
    assert len(list((sshds.home / ".degan").glob("packages-*/degan/worker"))) == 1
    assert right.end() == 0, right.text
    assert {worker.step for worker in read_run(tmp_path / "run").workers.values()} == {20}
    assert left(sshds, "hosts-c") == []
    assert not list((sshds.home / ".degan").glob("packages-*"))


@pytest.mark.release
@needs_sshd
def test_a_run_on_hosts_is_stopped_and_collected_by_its_folder_here(sshds, tmp_path):
    words = ("--set", "name=hosts-d", "--set", "run.steps=100000", "--set", "run.evaluate_every=0")
    one = Launch(sshds, tmp_path, *words)
    one.wait_for(r"w1 training  step \d")
    launch = [sys.executable, "-m", "launch"]
    said = subprocess.run([*launch, "stop", tmp_path / "run"], cwd=ROOT, capture_output=True, text=True)
    assert said.stdout.startswith("all workers are asked to agree"), said
    assert one.end() == 0, one.text
    steps = {worker.step for worker in read_run(tmp_path / "run").workers.values()}
    assert len(steps) == 1 and len(left(sshds, "hosts-d")) == 2
    # The hosts have more than this machine, if its launcher was killed.
    said = subprocess.run([*launch, "collect", tmp_path / "run", "--out", tmp_path / "whole"], cwd=ROOT)
    assert said.returncode == 0 and {one.step for one in read_run(tmp_path / "whole").workers.values()} == steps
    shutil.rmtree(sshds.home / ".degan")
