"""Hosts for tests: an sshd for each, on a loopback address of its own, and the client's configuration for them."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path

from tests.support import commands
from tests.support.servers import START_S, free_port
from tests.support.wheels import CHECKOUT_PATH

# The installed degan may be that of another checkout.
SSHD = shutil.which("sshd") or ("/usr/sbin/sshd" if Path("/usr/sbin/sshd").exists() else None)
CAN_SERVE = SSHD is not None and os.geteuid() == 0 and shutil.which("ssh-keygen") is not None


def left_in(home: Path, name: str = "") -> list[str]:
    """The folders of runs that are in the home folder of hosts, and the processes that work in them."""
    runs = home / ".degan"
    found = [path.name for path in runs.glob(f"{name}*")]
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            # Not by its command line: a Redis changes it.
            if os.readlink(process / "cwd").startswith(f"{runs}/{name}"):
                found.append((process / "cmdline").read_text().replace("\0", " "))
    return found


class Sshds:
    """Two hosts or more, called host0, host1 and so on; `config` is for `ssh -F`.

    They share the home folder `home`, which is not that of the user: a run that was broken off leaves nothing to find
    for the next one.

    Args:
        folder: for keys and logs.
        count: of the hosts.
    """

    def __init__(self, folder: Path, count: int = 2) -> None:
        self.folder, self.config, self.count, self.home = folder, folder / "config", count, folder / "home"
        self.processes: list[subprocess.Popen] = []
        Path("/run/sshd").mkdir(mode=0o755, exist_ok=True)
        folder.chmod(0o700)
        self.home.mkdir()
        for name in ("host", "user"):
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name], check=True)
        shutil.copy(folder / "user.pub", folder / "authorized")
        key = " ".join((folder / "host.pub").read_text().split()[:2])
        lines, known, self._ports = [], [], []
        for number in range(count):
            port = free_port()
            self._ports.append(port)
            known.append(f"[{self.address(number)}]:{port} {key}")
            lines += [f"Host host{number}", f"  HostName {self.address(number)}", f"  Port {port}"]
        lines += ["Host *", f"  IdentityFile {folder}/user", f"  UserKnownHostsFile {folder}/known"]
        self.config.write_text("\n".join([*lines, "  StrictHostKeyChecking yes", "  LogLevel ERROR"]) + "\n")
        (folder / "known").write_text("\n".join(known) + "\n")
        for number in range(count):
            self.processes.append(self._serve(number))

    @staticmethod
    def address(number: int) -> str:
        """The address of a host."""
        return f"127.0.0.{number + 1}"

    def _serve(self, number: int) -> subprocess.Popen:
        options = {
            "ListenAddress": f"{self.address(number)}:{self._ports[number]}",
            "HostKey": self.folder / "host",
            "AuthorizedKeysFile": self.folder / "authorized",
            "PermitRootLogin": "prohibit-password",
            "StrictModes": "no",
            "UsePAM": "no",
            "PidFile": "none",
            "SetEnv": f"HOME={self.home} PYTHONPATH={CHECKOUT_PATH} {commands.variables()}",
        }
        words = [part for key, value in options.items() for part in ("-o", f"{key}={value}")]
        with open(self.folder / f"sshd{number}.log", "ab") as log:
            process = subprocess.Popen(
                [SSHD, "-D", "-e", "-f", "/dev/null", *words], stderr=log, start_new_session=True
            )
        deadline = time.monotonic() + START_S
        while True:
            try:
                socket.create_connection((self.address(number), self._ports[number]), 1).close()
                return process
            except OSError:
                assert process.poll() is None and time.monotonic() < deadline, (
                    self.folder / f"sshd{number}.log"
                ).read_text()
                time.sleep(0.05)

    def cut(self, number: int) -> None:
        """End all connections of a host, which then takes new ones."""
        process = self.processes[number]
        for child in subprocess.run(["pgrep", "-P", str(process.pid)], capture_output=True, text=True).stdout.split():
            os.kill(int(child), 15)

    def shut_down(self, number: int) -> None:
        """Let a host refuse all connections from now on."""
        self.processes[number].send_signal(signal.SIGSTOP)
        self.cut(number)
        self.processes[number].kill()

    def close(self) -> None:
        """End all of them."""
        for number, process in enumerate(self.processes):
            self.cut(number)
            process.terminate()
            process.wait(20)
