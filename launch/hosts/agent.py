"""The agent of `degan hosts` on one host, which answers requests (`launch.hosts.boot`) until its connection ends.

The processes that it starts outlive it, and a later agent finds all state in the run's folder:

    ~/.degan/NAME-abc123/
    experiment.yaml         the settings; without TLS, with the passwords of all nodes
    secrets/w0/             worker 0's `security.folder`, until the run ends or stops
    secrets/newcomer/       on worker 0's host and on added ones: what a new machine needs, for as long
    redis/                  redis.conf, its log, and `pid`
    run/                    the run folder
    project/                the user's code, and the working directory of the workers
    w0.exit                 worker 0's exit code
    w0.session              the pid of the process that started it
"""

import base64
import contextlib
import importlib.metadata
import importlib.util
import os
import platform
import shutil
import signal
import socket
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Any, cast

import psutil

from degan.errors import UsageError
from degan.migrations import working_folders
from degan.project import remote_copy
from degan.settings import load
from degan.settings.loading import FILE as SETTINGS
from degan.settings.security import NEWCOMER, RUN_KEY, read_secrets
from degan.storage.runs.folder import DIRECTORY, ELSEWHERE, FILES, FORMER, METRICS, OUT, STATS
from degan.storage.runs.lines import read_object
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.heartbeat import last_beat_s
from degan.utils.logs import EVENTS, LOG
from degan.utils.paths import is_disk_full
from degan.utils.pid_files import hand_over, hold, holder
from launch import placement, processes
from launch.hosts import boot, export, links, nodes, speeds
from launch.hosts.reach import reach
from launch.local import servers

HOME = Path("~/.degan")
START_S = 20.0
# The maximum file content in one response; the rest follows in the next one.
MAX_RESPONSE_BYTES = 4_000_000
# Saves the exit code of the wrapped command, since no process may be waiting when a worker exits. It overwrites
# a blank line, which takes no new space on a full disk.
SAVE_EXIT_CODE_SCRIPT = 'trap : TERM; out=$1; shift; echo "   " > "$out"; "$@"; echo $? 1<> "$out"'


def describe() -> dict[str, Any]:
    """Return the host information that the launcher uses to accept or refuse this host."""
    redis = redis_with_tls = None
    with contextlib.suppress(UsageError):
        redis = servers.find("redis").path
    with contextlib.suppress(UsageError):
        redis_with_tls = servers.find_with_tls()
    # The addresses and ports of both ends, as sshd reports them.
    client, _, server, _ = os.environ.get("SSH_CONNECTION", "").split() or [""] * 4
    return {
        "degan": importlib.metadata.version("degan"),
        "python": platform.python_version(),
        "redis": redis,
        "redis_with_tls": redis_with_tls,
        "has_cryptography": importlib.util.find_spec("cryptography") is not None,
        "free_bytes": psutil.virtual_memory().available,
        "reached_at": server,
        "reached_from": client,
        # See `degan.migrations.hosts`.
        "resumes_anywhere": True,
        "withholds_names": True,
    }


def prepare(name: str, folder: str | None) -> dict[str, Any]:
    """Create a run's folder or, when resuming, find it and kill whatever still runs in it."""
    if folder is None or not Path(folder, "run").is_dir():
        home = HOME.expanduser()
        home.mkdir(mode=0o700, exist_ok=True)
        folder = tempfile.mkdtemp(prefix=f"{name}-", dir=home)
        (Path(folder) / "run").mkdir()
    else:
        # The run may have continued without this host.
        end(folder, is_done=False)
    return {"folder": folder}


def arrange(folder: str, numbers: dict[str, int], is_regrouped: bool) -> dict[str, Any]:
    """See `placement.arrange`. A worker that has never started has no folder."""
    numbers = {name: number for name, number in numbers.items() if Path(folder, "run", name).is_dir()}
    placement.arrange(Path(folder, "run"), numbers, is_regrouped)
    Path(folder, "run", SETTINGS).unlink(missing_ok=True)
    return {}


def write_file(folder: str, name: str, start: int, data: str, time_s: float) -> dict[str, Any]:
    """Write the next block of a file of the run folder, in Base64."""
    path = Path(folder, "run", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(path, "ab" if start else "wb") as file:
        file.write(base64.b64decode(data))
    os.utime(path, (time_s, time_s))
    return {}


def write_secrets(folder: str, files: dict[str, dict[str, str]], key_folder: str | None) -> dict[str, Any]:
    """Write each worker's secrets. The run key in `key_folder`, the user's `security.folder`, replaces the new one."""
    (Path(folder) / nodes.SECRETS).mkdir(mode=0o700)
    for worker, contents in files.items():
        if key_folder is not None:
            run_key = read_secrets(key_folder, int(worker)).run_key
            if run_key is None:
                raise UsageError(f"security.folder: {key_folder} has no {RUN_KEY}; add one, or remove the setting")
            contents[RUN_KEY] = run_key.hex()
        nodes.write_secrets(Path(folder, nodes.SECRETS, f"w{worker}"), contents)
    return {}


def write_newcomer(folder: str, files: dict[str, str], code: dict[str, str]) -> dict[str, Any]:
    """Write the newcomers' folder, with worker 0's run key if it has one, and return its path."""
    secrets = Path(folder, nodes.SECRETS)
    if (key := secrets / "w0" / RUN_KEY).exists():
        files[RUN_KEY] = key.read_text()
    nodes.write_secrets(secrets / NEWCOMER, {Path(name).name: text for name, text in files.items()})
    if code:
        _write_code(secrets / NEWCOMER, code)
    return {"folder": str(secrets / NEWCOMER)}


def read_newcomer(folder: str) -> dict[str, Any]:
    """Return the newcomers' files, if this host has them, and how many worker numbers are free."""
    secrets = Path(folder, nodes.SECRETS, NEWCOMER)
    files = {one.name: one.read_text(encoding="utf-8") for one in secrets.glob("*") if one.is_file()}
    settings = load(Path(folder, SETTINGS), is_start=False)
    joined = (len(read_object(one).get("newcomers", ())) for one in Path(folder).glob(f"run/w*/{DIRECTORY}"))
    return {"files": files, "room": settings.max_workers - settings.workers - max(joined, default=0)}


def enrol(folder: str, override: str, member: str, own: str | None) -> dict[str, Any]:
    """Get a worker number from a running run. The worker then starts as a newcomer that returns."""
    from degan.settings.credentials import contact_of
    from peers.errors import PeersError
    from peers.membership import enrolment

    contact = contact_of(load(Path(folder, SETTINGS), [override]), member, own)
    try:
        return {"number": enrolment.enrol(contact, lambda line: None)[0]}
    except PeersError as error:
        raise UsageError(str(error)) from None


def newcomers(folder: str) -> dict[str, Any]:
    """Only the hosts have the secrets with which to ask the nodes."""
    from launch.status.newcomers import records

    return {"newcomers": records(load(Path(folder, SETTINGS), is_start=False))}


def write_run(folder: str, settings: str, code: dict[str, str]) -> dict[str, Any]:
    """Write the settings, and the project's files, which are in Base64 and replace those of an earlier start."""
    write_atomically(Path(folder, SETTINGS), settings, mode=PRIVATE)
    _write_code(Path(folder), code)
    return {}


def _write_code(parent: Path, code: dict[str, str]) -> None:
    remote_copy.write(parent / remote_copy.FOLDER, {name: base64.b64decode(text) for name, text in code.items()})


def start_redis(
    folder: str, program: str, password: str = "", port: int = 0, worker: int | str | None = None
) -> dict[str, Any]:
    """Start a Redis that all hosts can reach, on a free port if `port` is 0, and return the port.

    It has either a `password`, or TLS and the users in the secrets of `worker`, which may be `NEWCOMER`.
    """
    home = Path(folder) / "redis"
    home.mkdir(exist_ok=True)
    try:
        with socket.create_server(("", port)) as probe:
            port = probe.getsockname()[1]
    except OSError as error:
        raise UsageError(f"port {port} cannot be used: {error.strerror}; choose another port, or omit it") from None
    if worker is None:
        conf = nodes.password_conf(port, password) + f'dir "{home}"\n'
    else:
        secrets = Path(folder, nodes.SECRETS, NEWCOMER if worker == NEWCOMER else f"w{worker}")
        conf = nodes.conf(nodes.NodeAddress("", port), is_local=False) + f'dir "{secrets}"\n'
    write_atomically(home / "redis.conf", f"{conf}daemonize no\n", mode=PRIVATE)
    command = [program, str(home / "redis.conf")]
    with open(home / "log.txt", "ab") as log:
        process = _start_detached(command, log, home / "pid")
    await_redis(process, port, home / "log.txt")
    return {"port": port}


def await_redis(process: processes.Child, port: int, log: Path) -> None:
    """Wait until a new server listens. Raises UsageError."""
    deadline = time.monotonic() + START_S
    while True:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port), 1.0):
            return
        if process.poll() is not None or time.monotonic() > deadline:
            raise UsageError(f"Redis did not start: {'; '.join(processes.last_lines(log, 3))}")
        time.sleep(processes.POLL_S)


def start_worker(folder: str, number: int, words: list[str], is_script: bool = False) -> dict[str, Any]:
    """Start a worker in the project's folder. All its output goes to its log, as under `degan local`."""
    home = Path(folder)
    (home / f"w{number}.exit").unlink(missing_ok=True)
    command = ["sh", "-c", SAVE_EXIT_CODE_SCRIPT, "sh", str(home / f"w{number}.exit")]
    command += [*(["env", "DEGAN_LAUNCHED=1"] if is_script else []), sys.executable, "-m", "degan.worker"]
    work_dir = working_folders.on_host(home).get(f"w{number}", home / remote_copy.FOLDER)
    log = home / "run" / f"w{number}" / LOG
    log.parent.mkdir(exist_ok=True)
    with open(log, "ab") as output:
        command += [str(number), "--config", str(home / SETTINGS), *words]
        _start_detached(command, output, home / f"w{number}.session", work_dir)
    return {}


def look(folder: str, workers: list[int], known: dict[str, Sequence[int]], real_images: bool = False) -> dict[str, Any]:
    """Return each worker's state, the last log lines of a Redis that has exited, and the new lines of the small files.

    Args:
        known: the inode and size of each file that the launcher has, by its path in the run folder. A resumed worker
            creates a new file, which begins with its earlier lines.
        real_images: see `export.site_of`.
    """
    home = Path(folder)
    site = export.site_of(home / "run", real_images)
    remaining_bytes = MAX_RESPONSE_BYTES
    # Read the states first: a worker that has exited by now has written all its lines.
    states = {str(number): _worker_state(home, number) for number in workers}
    new_lines: dict[str, dict[str, Any]] = {}
    for name in (METRICS, *(f"w{number}/{file}" for number in workers for file in (STATS, LOG, EVENTS))):
        with contextlib.suppress(OSError), open(home / "run" / name, "rb") as file:
            inode, (known_inode, size) = os.fstat(file.fileno()).st_ino, known.get(name, (0, 0))
            start = file.seek(size if known_inode == inode else 0)
            # Send only complete lines, because several hosts' lines are merged into one file.
            data = file.read(remaining_bytes)
            if data := data[: data.rfind(b"\n") + 1]:
                remaining_bytes -= len(data)
                sent = base64.b64encode(data if site is None else site.lines(Path(name), data)).decode()
                new_lines[name] = {"file": inode, "start": start, "end": start + len(data), "data": sent}
    has_redis = holder(home / "redis" / "pid") is not None
    redis_log = None if has_redis else processes.last_lines(home / "redis" / "log.txt", 3)
    return {
        "states": states,
        "redis": redis_log,
        "news": new_lines,
        "has_more": remaining_bytes < MAX_RESPONSE_BYTES / 2,
    }


def _worker_state(home: Path, number: int) -> dict[str, Any]:
    # A worker leaves no exit code if its machine goes down, or is replaced.
    code = None if holder(home / f"w{number}.session") else 128 + signal.SIGKILL
    with contextlib.suppress(OSError, ValueError):
        code = int((home / f"w{number}.exit").read_text())
    pid = holder(home / "run" / f"w{number}" / "pid")
    # Convert to Python's convention: a shell's 137 is signal 9, or -9.
    state: dict[str, Any] = {"code": 128 - code if code and 128 < code < 128 + signal.NSIG else code, "pid": pid}
    if code is None or pid is not None:
        state["beat_s"] = last_beat_s(home / "run" / f"w{number}" / EVENTS)
    if steps := placement.checkpoints_of(home / "run" / f"w{number}"):
        state["saved_step"] = max(steps)
    return state | ({"is_disk_full": True} if is_disk_full(home) else {})


def newest(folder: str) -> dict[str, Any]:
    """Return the newest checkpoint of each worker."""
    return {"checkpoints": export.checkpoints_in(Path(folder, "run"), newest=1)}


def send(folder: str, number: int, signal_number: int) -> dict[str, Any]:
    """Send a signal to a worker, and return whether it was running."""
    pid = holder(Path(folder) / "run" / f"w{number}" / "pid")
    processes.signal_pid(pid, signal.Signals(signal_number))
    # A worker that is still starting has no pid file yet, so only its process group can end it.
    group = holder(Path(folder) / f"w{number}.session")
    if pid is None and group and signal_number in (signal.SIGTERM, signal.SIGKILL):
        processes.signal_pid(-group, signal.Signals(signal_number))
    return {"was_there": pid is not None}


def end(folder: str, is_done: bool, kept: Sequence[str] = ()) -> dict[str, Any]:
    """Kill a run's remaining processes, delete its secrets and, if the run is done, remove its folder.

    The `kept` files of `run` stay, as do the results that are never copied. The response lists the latter as `left`.
    """
    home = Path(folder)
    pid_files = [home / "redis" / "pid", *home.glob("w*.session")]
    deadline = time.monotonic() + processes.KILL_TIMEOUT_S
    killed: set[int] = set()
    while (pids := {pid for path in pid_files if (pid := holder(path))}) and time.monotonic() < deadline:
        for pid in pids:
            with contextlib.suppress(OSError):
                os.killpg(pid, signal.SIGKILL)
        killed |= pids
        time.sleep(processes.POLL_S)
    for pid in killed:
        with contextlib.suppress(ChildProcessError):
            # Reap this agent's children, or they remain as zombies.
            os.waitpid(pid, os.WNOHANG)
    shutil.rmtree(home / nodes.SECRETS, ignore_errors=True)
    if is_done and home.parent == HOME.expanduser():
        remote_copy.remove(home / remote_copy.FOLDER)
        left = _host_only_results(home, has_sent_out=not kept)
        _remove(home, {*(home / "run" / name for name in kept), *left.values()})
        packages = Path(__file__).resolve().parents[2]
        if packages.parent == home.parent and not any(home.parent.glob(f"*/{SETTINGS}")):
            # They were copied by --sync, and no other run needs them.
            shutil.rmtree(packages, ignore_errors=True)
        if left:
            return {"left": {what: str(place) for what, place in left.items()}}
    return {}


def _host_only_results(home: Path, has_sent_out: bool) -> dict[str, Path]:
    """Return the folders with results that are never copied from this host, keyed by a description of their content."""
    results = {}
    for folder in (home / remote_copy.FOLDER, *working_folders.on_host(home).values()):
        whose = "your code" if folder.name == remote_copy.FOLDER else folder.name
        results[f"the files that {whose} has written"] = folder
    for name in (OUT, FILES, ELSEWHERE):
        found = [] if name == OUT and has_sent_out else list(home.glob(f"run/w*/{name}"))
        found += home.glob(f"run/{FORMER}/*/w*/{name}")
        results |= {f"the script's files of {one.relative_to(home / 'run')}": one for one in found}
    results = {what: folder for what, folder in results.items() if any(folder.glob("*"))}
    # A personal model is loaded through its run folder.
    return results | ({"the personal models": home / "run"} if any(home.glob("run/**/w*/personal")) else {})


def _remove(path: Path, kept: set[Path]) -> None:
    """Remove a file or a folder, except for the paths in `kept`."""
    with contextlib.suppress(OSError):
        if path in kept:
            return
        if any(path in file.parents for file in kept):
            for inner in list(path.iterdir()):
                _remove(inner, kept)
        elif path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


ACTIONS: dict[str, Callable[..., dict[str, Any]]] = {
    one.__name__: one
    for one in (
        *(describe, prepare, write_secrets, write_newcomer, start_redis, reach, start_worker, look, send, end),
        *(arrange, write_file, write_run, read_newcomer, enrol, newcomers, newest),
        *(links.listen, links.probe, speeds.time_step),
    )
}


def _start_detached(
    command: list[str], output: IO[bytes], pid_file: Path, folder: Path | None = None
) -> processes.Child:
    """Start a detached process that holds the pid file `pid_file`, by default in that file's folder."""
    folder = folder or pid_file.parent
    file = hold(pid_file)
    if file is None:
        raise UsageError(f"process {holder(pid_file)} still runs in {pid_file.parent}")
    with file:
        process = processes.start(command, output, bond=processes.Lifetime.FREE, passed=[file.fileno()], folder=folder)
        hand_over(file, process.pid)
    return process


def _pack(
    folder: str, output: int, real_images: bool = False, known: dict[str, str] | None = None, is_backup: bool = False
) -> dict[str, Any]:
    """Send a run folder, or `export.changed` of it, as a tar archive. Return what must stay, and all checkpoints."""
    message, run = boot.Message(output), Path(folder)
    with contextlib.ExitStack() as stack:
        stack.callback(message.end)
        site = export.site_of(run, real_images)
        names = export.choose(run, site)
        names = names if known is None else export.changed(run, names, known, is_backup, site)
        checkpoints = export.checkpoints_in(run)
        snapshots = export.snapshots_in(run)
        contents = export.contents(names, site)
        export.record(run, contents)

        # On a slow link a worker deletes its checkpoint before that is sent, but an open file stays readable.
        archive = stack.enter_context(tarfile.open(fileobj=cast("Any", message), mode="w|"))
        opened, recent = {}, export.checkpoints_in(run, newest=2)
        for name, blocks in contents.items():
            with contextlib.suppress(OSError):
                if blocks is not None or str(name.parent) in recent:
                    status, entry = (run / name).stat(), tarfile.TarInfo(str(name))
                    entry.mtime, entry.mode = status.st_mtime, status.st_mode
                    entry.size = status.st_size if blocks is None else sum(map(len, blocks))
                    opened[name] = entry, stack.enter_context(export.open_content(run / name, blocks))
        for name, blocks in contents.items():
            with contextlib.suppress(FileNotFoundError):
                if name in opened:
                    archive.addfile(*opened[name])
                elif blocks is None:
                    archive.add(run / name, str(name), recursive=False)
    # A site keeps its whole folder, with which it can resume.
    kept = ["."] if site is not None and run.is_dir() else []
    return {"kept": kept, "checkpoints": checkpoints, "snapshots": snapshots}


def main() -> int:
    """Answer requests until the connection ends."""
    output = os.dup(1)
    # Redirect stdout, so that a library's prints cannot corrupt the protocol.
    os.dup2(2, 1)
    boot.write_message(output, root=str(Path(__file__).resolve().parents[2]))
    for request in boot.requests():
        action = request.pop("do")
        try:
            response = _pack(output=output, **request) if action == "pack" else ACTIONS[action](**request)
        except (UsageError, OSError, ValueError) as error:
            response = {"error": str(error)}
        boot.write_message(output, **response)
    return 0


if __name__ == "__main__":
    sys.exit(main())
