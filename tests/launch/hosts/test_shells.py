"""Hosts whose login shells are no clean pipes: what they print, read, forget and replace, and what a person sees."""

import re
import shutil
import sys
import tarfile
import threading
from pathlib import Path

import pytest

from degan.errors import UsageError
from launch.hosts import ssh
from launch.hosts.ssh import ConnectionLostError, Host
from tests.support.workers import DEADLINE_S, wait_for

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
# Bash reads ~/.bashrc for a command of ssh, which it knows by these variables.
SSH = """#!/bin/bash
export HOME={home} SSH_CLIENT=here SHLVL=0 PYTHONPATH={python_path}
exec {shell} -c "${{!#}}"
"""
NOISY = """
echo "Welcome to host0"; printf "no end of line"; echo "a warning" >&2
(for k in $(seq 300); do echo "degan: $k"; sleep 0.01; done) &
trap 'echo bye' EXIT
"""


class Shells:
    """Makes hosts with a login shell and its own file."""

    def __init__(self, folder: Path):
        self.folder, self.home, self.made = folder, folder / "home", []
        self.home.mkdir()

    def host(self, shell: str = "bash", file: str = ".bashrc", text: str = "", python_path=ROOT, **words) -> Host:
        for program in (shell, *re.findall(r"exec (\w+)", text)):
            if shutil.which(program) is None:
                pytest.skip(f"no {program} here")
        (self.home / file).parent.mkdir(parents=True, exist_ok=True)
        (self.home / file).write_text(text)
        command = self.folder / "ssh"
        command.write_text(SSH.format(home=self.home, shell=shell, python_path=python_path))
        command.chmod(0o755)
        self.made.append(Host("host0", "host0", **{"python": sys.executable, "ssh": (str(command),), **words}))
        return self.made[-1]


@pytest.fixture
def shells(tmp_path):
    made = Shells(tmp_path)
    yield made
    for host in made.made:
        host.close()


@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize(
    ("shell", "file", "text"),
    [
        ("bash", ".bashrc", NOISY),
        ("bash", ".bashrc", "set -u; read line; cd /tmp"),
        ("bash", ".bashrc", "export PYTHONHOME=/nowhere; exec dash"),
        ("bash", ".bashrc", "exec tcsh"),
        ("tcsh", ".tcshrc", "echo hello; set noclobber"),
        ("fish", ".config/fish/config.fish", "echo hello"),
        ("dash", ".profile", ""),
    ],
)
def test_an_agent_behind_any_shell(shells, shell, file, text):
    host = shells.host(shell, file, text)
    assert host.ask("describe")["python"] == sys.version.split()[0]
    (shells.home / "many").write_bytes(bytes(range(256)) * 4000)
    host.fetch(str(shells.home), shells.folder / "copy", real_images=True)
    assert (shells.folder / "copy" / "many").read_bytes() == (shells.home / "many").read_bytes()


def test_other_packages_with_the_names_of_ours(shells):
    for name in ("launch/__init__.py", "config.py"):
        path = shells.folder / "others" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("raise SystemExit('another package')")
    host = shells.host(python_path=f"{shells.folder}/others:{ROOT}")
    assert host.ask("describe")["redis"] is not None


@pytest.mark.costly
def test_code_that_comes_along_through_a_noisy_shell(shells):
    host = shells.host(text=NOISY, python_path="/nowhere", brings_code=True)
    assert "degan" in host.ask("describe")
    (packages,) = (shells.home / ".degan").iterdir()
    assert host.packages == str(packages) and (packages / "degan" / "worker").is_dir()
    host.close()
    # The next connection finds them.
    assert "degan" in host.ask("describe") and [packages] == list((shells.home / ".degan").iterdir())


@pytest.mark.parametrize(
    ("text", "words", "why"),
    [
        ("echo This account is not available.; exit 1", {}, "host0: This account is not available."),
        (
            "trap 'echo bye >&2' EXIT",
            {"python": "~/none/bin/python"},
            f"~/none/bin/python has no degan there .*{'/home/none/bin/python'}",
        ),
        ("echo ssh: host0 timed out >&2; exit 255", {}, "host0: ssh: host0 timed out; check"),
        ("echo '{x}: Permission denied (publickey).' >&2; exit 255", {}, "{x}: Permission .*; .*: ssh-copy-id host0"),
        ("exec >/dev/null", {}, "host0: it exited without output"),
    ],
)
def test_the_words_of_a_host_that_does_not_answer(shells, text, words, why):
    with pytest.raises(ConnectionLostError, match=why):
        shells.host(text=text, **words).ask("describe")


def test_a_host_that_stays_silent_is_given_up(shells, monkeypatch):
    kill, has_failed = ssh.processes.kill, threading.Event()

    def kill_after_its_words(process):
        wait_for((shells.home / "said").exists, "its words")
        kill(process)
        # The error must not depend on whether this thread has ended.
        has_failed.wait(DEADLINE_S)

    monkeypatch.setattr(ssh, "START_TIMEOUT_S", 0.0)
    monkeypatch.setattr(ssh, "EXIT_TIMEOUT_S", DEADLINE_S)
    monkeypatch.setattr(ssh.processes, "kill", kill_after_its_words)
    with pytest.raises(ConnectionLostError) as caught:
        shells.host(text="echo Go away; touch ~/said; sleep 600").ask("describe")
    has_failed.set()
    assert re.match("host0: .* 0 s; .*bashrc.*: Go away", str(caught.value))


def test_a_folder_that_cannot_be_copied(shells, monkeypatch):
    host = shells.host()
    shells.home.joinpath("file").write_text("x")
    with monkeypatch.context() as patched, pytest.raises(UsageError, match="cannot copy .*/home from host0: no room"):
        patched.setattr(tarfile.TarFile, "extractall", lambda *_, **__: (_ for _ in ()).throw(OSError("no room")))
        host.fetch(str(shells.home), shells.folder / "copy", real_images=True)
    host.fetch(str(shells.home), shells.folder / "copy", real_images=True)
    assert (shells.folder / "copy" / "file").read_text() == "x"
