"""`degan hosts` from start to end in seconds: real agents and Redis servers, stand-ins for ssh and for the workers.

tests/launch/hosts/test_hosts.py has the same with real workers over a real sshd.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import degan.settings
from degan.storage.runs.folder import read_run
from tests.support.secured import tls_server
from tests.support.sshds import left_in
from tests.support.wheels import CHECKOUT_PATH

pytestmark = pytest.mark.slow

needs_tls = pytest.mark.skipif(tls_server() is None, reason="no redis-server >= 7 with TLS on PATH")
# The launcher is the parent of each ssh. The worker is found first on the path of Python.
SSH = """#!/bin/bash
export HOME={home} LAUNCHER=$PPID PYTHONPATH={home}/stand-in:{root}
if [ -d "$HOME/bin-${{@: -2:1}}" ]; then PATH=$HOME/bin-${{@: -2:1}}; fi
exec bash -c "${{!#}}"
"""
# Python runs this before anything else; only in a worker's place it does something.
WORKER = """
import json, os, pathlib, shutil, signal, sys, time

def work(number, config, out):
    from degan.utils.pid_files import hold
    home = out / f"w{number}"
    home.mkdir(exist_ok=True)
    held = hold(home / "pid")
    todo = (pathlib.Path.home() / "todo").read_text()
    with open(home / "log.txt", "a") as log:
        print("2026-12-22 10:00:00 starting", file=log)
    if todo == "fail":
        while number == "0":
            time.sleep(0.05)
        print("degan.worker: no pictures in /größe", file=sys.stderr)
        return 2
    print("the loss is 0.25", flush=True)
    print("a library warns", file=sys.stderr)
    shutil.copy(config, out / "experiment.yaml")
    import degan.settings
    from degan.settings.security import read_secrets
    settings = degan.settings.load(config)
    secrets = read_secrets(settings.security.folder, int(number))
    seen = {"peers": settings.peers, "key": secrets.run_key and secrets.run_key.hex(), "password": secrets.password}
    seen["secret"] = settings.security.secret
    seen["modules"] = sorted(map(str, pathlib.Path().rglob("*.py")))
    (pathlib.Path.home() / f"seen{number}").write_text(json.dumps(seen))
    asked = []
    signal.signal(signal.SIGUSR2, lambda *_: asked.append(True))
    steps = range(10, 11 if todo == "stop" else 21, 10)
    with open(home / "stats.jsonl", "w") as stats:
        for step in steps:
            print(json.dumps({"step": step, "time_s": step / 10, "sent_bytes": step}), file=stats, flush=True)
    if todo == "stop":
        # The second worker to come this far stops the run; a second signal would kill it.
        try:
            os.mkdir(pathlib.Path.home() / "first")
        except FileExistsError:
            os.kill(int(os.environ["LAUNCHER"]), signal.SIGINT)
        while not asked:
            time.sleep(0.05)
    return 0

if "degan.worker" in sys.orig_argv:
    # -m degan.worker NUMBER --config FILE --out FOLDER ...
    number, _, config, _, out = sys.orig_argv[sys.orig_argv.index("degan.worker") + 1 :][:5]
    os._exit(work(number, pathlib.Path(config), pathlib.Path(out)))
"""


class Launch:
    """`degan hosts` for two hosts, whose home folder is `home`."""

    def __init__(self, folder: Path):
        self.folder, self.home = folder, folder / "home"
        (self.home / "stand-in").mkdir(parents=True)
        (self.home / "stand-in" / "sitecustomize.py").write_text(WORKER)
        self.ssh(SSH.format(home=self.home, root=CHECKOUT_PATH))
        (folder / "hosts").write_text("host0 address=127.0.0.1\nhost1 address=127.0.0.1\n")

    def ssh(self, text: str) -> None:
        """Put a program in the place of ssh."""
        (self.folder / "ssh").write_text(text)
        (self.folder / "ssh").chmod(0o755)

    def run(self, todo: str, file: str = "smoke", *words: str) -> tuple[int, str]:
        (self.home / "todo").write_text(todo)
        options = {"--hosts": "hosts", "--out": "run", "--python": sys.executable, "--ssh": self.folder / "ssh"}
        command = [sys.executable, "-m", "launch", "hosts", file, *words, "--set", "run.steps=20"]
        command += [str(word) for option in options.items() for word in option]
        said = subprocess.run(command, cwd=self.folder, capture_output=True, text=True)
        return said.returncode, said.stdout + said.stderr

    def seen(self, worker: int) -> dict:
        """The URLs, run key and password with which a worker has started last."""
        return json.loads((self.home / f"seen{worker}").read_text())

    def give_old_redis(self, host: str) -> None:
        """Leave only a Redis 6 on a host's PATH."""
        folder = self.home / f"bin-{host}"
        folder.mkdir()
        for name in ("bash", "sh", "env"):
            (folder / name).symlink_to(shutil.which(name))
        old = f'#!/bin/sh\n[ "$1" = --version ] && echo v=6.2.14 || exec {tls_server()} "$@"\n'
        (folder / "redis-server").write_text(old)
        (folder / "redis-server").chmod(0o755)

    @property
    def left(self) -> list[str]:
        """The folders and the processes of the run that are still on the hosts."""
        return left_in(self.home)


@pytest.fixture
def launch(tmp_path):
    return Launch(tmp_path)


def test_a_run_comes_whole_and_leaves_nothing(launch):
    code, text = launch.run("end")
    assert code == 0 and "report: run/report.html" in text, text
    run = read_run(launch.folder / "run")
    assert {number: worker.step for number, worker in run.workers.items()} == {0: 20, 1: 20}
    assert "2 workers start in run" in (launch.folder / "run" / "log.txt").read_text()
    assert "the loss is 0.25\na library warns\n" in (launch.folder / "run" / "w1" / "log.txt").read_text()
    assert launch.left == [] and ".run.0" not in text

    code, text = launch.run("end")
    assert code == 2 and "another --out, or resume it" in text, text


@pytest.mark.costly
def test_the_reason_of_a_worker_comes_before_its_folder_goes(launch):
    code, text = launch.run("fail")
    assert code == 2 and text.rstrip().endswith("degan.worker: no pictures in /größe"), text
    assert launch.left == []


@pytest.mark.release
def test_a_run_that_is_stopped_goes_on_with_the_project_as_it_is_then(launch):
    (launch.folder / "mine.py").write_text("import nets\ndef at_sync(point): pass\n")
    (launch.folder / "nets").mkdir()
    (launch.folder / "nets/old.py").touch()
    code, text = launch.run("stop", "smoke", "--code", "mine.py")
    assert code == 130 and "to start over in the same folder: python -m degan hosts run" in text, text
    assert len(launch.left) == 2, "only the folders"
    assert launch.seen(0)["modules"] == ["mine.py", "nets/old.py"]
    (launch.folder / "nets/old.py").rename(launch.folder / "nets/new.py")
    code, text = launch.run("end", "run", "--resume", "--code", "mine.py")
    assert code == 0 and {one.step for one in read_run(launch.folder / "run").workers.values()} == {20}, text
    assert launch.seen(1)["modules"] == ["mine.py", "nets/new.py"]
    assert launch.left == []


@pytest.mark.release
def test_minutes_extend_a_run_on_its_hosts(launch):
    assert launch.run("stop")[0] == 130
    code, text = launch.run("end", "smoke", "--resume", "--minutes", "7")
    assert code == 0 and degan.settings.load(launch.folder / "run" / "experiment.yaml").run.minutes == 7, text


@pytest.mark.costly
def test_a_refused_resume_leaves_the_run_with_its_settings(launch):
    assert launch.run("stop")[0] == 130
    code, text = launch.run("fail", "run", "--resume", "--set", "data.root=other")
    assert code == 2 and len(launch.left) == 2, text
    assert (
        degan.settings.load(launch.folder / "run" / "experiment.yaml").data.root
        == degan.settings.load("smoke").data.root
    )


@pytest.mark.costly
@needs_tls
def test_a_run_without_encryption_resumes_with_it_and_then_with_new_secrets(launch):
    code, text = launch.run("stop", "smoke", "--encryption", "off")
    assert code == 130 and "encryption: none" in text and "--encryption off --resume" in text, text
    assert launch.seen(0)["key"] is None

    (launch.home / "first").rmdir()
    code, text = launch.run("stop", "run", "--resume")
    assert code == 130 and "encryption: a run key and TLS\n" in text, text
    first, second = launch.seen(0), launch.seen(1)
    assert first["key"] == second["key"] is not None and first["password"] != second["password"]
    assert all(url.startswith("rediss://127.0.0.1:") for url in first["peers"])
    assert not list(launch.home.rglob("*.key")), "a stopped run keeps no secrets"

    code, text = launch.run("end", "run", "--resume", "--encryption", "key")
    assert code == 0 and "encryption: a run key, without TLS (--encryption key)" in text, text
    assert launch.seen(0)["key"] not in (None, first["key"])


@needs_tls
def test_one_redis_without_tls_leaves_the_run_key_unless_its_host_needs_none(launch):
    launch.give_old_redis("host1")
    code, text = launch.run("stop")
    assert code == 2 and "with TLS on host1; " in text and "--encryption key" in text and launch.left == [], text
    code, text = launch.run("stop", "smoke", "--encryption", "key")
    assert code == 130, text
    seen = launch.seen(0)
    assert seen["key"] == launch.seen(1)["key"] is not None
    copied = text.encode() + b"".join(
        path.read_bytes() for path in (launch.folder / "run").rglob("*") if path.is_file()
    )
    secrets = [seen["key"], *(url.removeprefix("redis://:").partition("@")[0] for url in seen["peers"])]
    assert not [secret for secret in secrets if secret.encode() in copied]

    (launch.folder / "hosts").write_text("host0 address=127.0.0.1\nhost1 redis=host0\n")
    code, text = launch.run("end", "run", "--resume")
    assert code == 0 and "encryption: a run key and TLS\n" in text and "Redis has ended" not in text, text
    assert len(set(launch.seen(1)["peers"])) == 1


@pytest.mark.costly
def test_the_run_key_of_the_user_is_used_and_stays(launch):
    folder = launch.home / "keys"
    folder.mkdir()
    (folder / "ca.crt").touch()
    code, text = launch.run("end", "smoke", "--set", "security.folder=~/keys")
    assert code == 2 and "~/keys has no run.key" in text and launch.left == [], text

    (folder / "run.key").write_text("ab" * 32)
    (folder / "run.key").chmod(0o600)
    code, text = launch.run("end", "smoke", "--set", "security.folder=~/keys")
    assert code == 0 and "encryption: the run key of security.folder" in text, text
    assert launch.seen(0)["key"] == launch.seen(1)["key"] == (folder / "run.key").read_text()
    assert degan.settings.load(launch.folder / "run").security.folder == "~/keys"


@pytest.mark.costly
def test_nobody_waits_for_a_silent_host_after_ctrl_c(launch):
    launch.ssh("#!/bin/sh\nkill -INT $PPID; exec sleep 60")
    assert launch.run("end") == (130, "Ctrl-C; no worker was started\n")
    assert not (launch.folder / "run").exists()


@pytest.mark.costly
def test_workers_do_not_look_for_the_secret_of_a_run_by_hand(launch):
    code, text = launch.run("finish", "smoke", "--encryption", "off", "--set", "security.secret=experiment.secret")
    assert code == 0 and launch.seen(0)["secret"] is None, text
