"""A Slurm of its own for a test: munged, slurmctld, and three slurmd on this machine."""

import os
import shutil
import socket
import subprocess
import time
from pathlib import Path

PROGRAMS = ("munged", "slurmctld", "slurmd", "salloc", "sbatch", "scontrol", "sinfo", "scancel", "srun")
CAN_RUN = os.geteuid() == 0 and all(shutil.which(name) for name in PROGRAMS)
CONF = """ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmUser=root
SlurmdUser=root
AuthType=auth/munge
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
SlurmctldPort={ports[0]}
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
ReturnToService=2
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=1,sched_interval=2
LaunchParameters=use_interactive_step
MailProg=/bin/true
NodeName=n0 NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[1]} CPUs={cpus} State=UNKNOWN
NodeName=n1 NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[2]} CPUs={cpus} State=UNKNOWN
NodeName=n2 NodeHostname={host} NodeAddr=127.0.0.1 Port={ports[3]} CPUs={cpus} State=UNKNOWN
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
"""


class Slurm:
    """The daemons, and the environment in which its commands find them."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.processes = folder, list[subprocess.Popen]()
        for name in ("state", "n0", "n1", "n2"):
            (folder / name).mkdir()
        sockets = [socket.create_server(("", 0)) for _ in range(4)]
        ports = [one.getsockname()[1] for one in sockets]
        for one in sockets:
            one.close()
        values = {"host": socket.gethostname().partition(".")[0], "folder": folder, "ports": ports}
        (folder / "slurm.conf").write_text(CONF.format(**values, cpus=4))
        (folder / "munge.key").write_bytes(os.urandom(128))
        (folder / "munge.key").chmod(0o400)
        self.environment = os.environ | {"SLURM_CONF": str(folder / "slurm.conf")}
        here = [f"--{name}={folder}/munge.{name.partition('-')[0]}" for name in ("key-file", "pid-file", "log-file")]
        here += [f"--seed-file={folder}/munge.seed", f"--socket={folder}/munge.socket"]
        self._start("munged", "--foreground", "--force", *here)
        self._start("slurmctld", "-D")
        for node in ("n0", "n1", "n2"):
            self._start("slurmd", "-D", "-N", node)
        deadline = time.monotonic() + 60
        while not self.is_idle():
            assert time.monotonic() < deadline, self.ask("sinfo") + self.logs()
            time.sleep(0.2)

    def is_idle(self) -> bool:
        """Whether nothing of any job is left on the nodes."""
        return self.ask("sinfo", "-h", "-o", "%T %D").strip() == "idle 3"

    def _start(self, *command: str) -> None:
        with open(self.folder / f"{command[0]}.txt", "ab") as log:
            streams = {"stdout": log, "stderr": log, "start_new_session": True}
            self.processes.append(subprocess.Popen(command, env=self.environment, **streams))
        time.sleep(0.5)

    def ask(self, *command: str) -> str:
        """The output of one of Slurm's commands."""
        ended = subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=60)
        return ended.stdout + ended.stderr

    def logs(self) -> str:
        """What the daemons said."""
        return "\n".join(path.read_text()[-2000:] for path in sorted(self.folder.glob("*.txt")))

    def close(self) -> None:
        """End all daemons."""
        self.ask("scancel", "--full", "--user=root")
        for process in reversed(self.processes):
            process.terminate()
            try:
                process.wait(30)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
