"""How long the others pause when a worker or its Redis is killed: `python -m benchmarks.resources.failover`.

Four real workers train a small network with the default lease. Worker 0 gets SIGKILL, and later the Redis of worker 1;
in the modes with a leader, each leads at that time. The pause is the longest time between two steps of any other
worker. `local` is `degan local`; with `hand`, each worker starts its own Redis with TLS, as on several hosts.
"""

import argparse
import contextlib
import itertools
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from benchmarks.support.processes import START_S, end_tidily, running
from benchmarks.support.table import finish, show
from degan.storage.runs.lines import Tail
from launch import processes
from tests.support.servers import free_port

WORKERS, LIMIT_S = 4, 2.0
# Far more than any slack, so that the last of these steps cannot be taken while a peer is still awaited.
STEPS_AFTER = 30
POLL_S = 0.02
MODES = {
    "partial_exchange": {"name": "partial_exchange", "exchange": "parameters", "parts": 4, "slack": 2, "codec": "sign"},
    "slack_0": {"name": "partial_exchange", "slack": 0},
    "all_reduce": {"name": "partial_exchange", "route": "all_reduce"},
    "streaming_diloco": {"name": "streaming_diloco", "local_steps": 4},
    "federated": {"name": "federated", "local_steps": 2},
    "multi_discriminator": {"name": "multi_discriminator"},
    "gossip": {"name": "gossip", "graph": {"kind": "ring"}},
    "cellular": {"name": "cellular", "neighbourhood": "ring", "batches": 2, "fitness_samples": 16, "slack": 0},
}
EXPERIMENT = {
    "name": "failover",
    "device": "cpu",
    "connect_timeout_s": START_S,
    "data": {"name": "digits", "batch_size": 16},
    "model": {"name": "mlp", "latent": 16, "hidden": 64, "image_size": 16},
    "run": {"steps": 10**6, "log_every": 1, "evaluate_every": 0, "snapshot_every": 0, "checkpoint_every": 10**5},
}


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.resources.failover", description=__doc__)
    parser.add_argument("--modes", nargs="+", choices=MODES, default=list(MODES))
    parser.add_argument("--starts", nargs="+", choices=("local", "hand"), default=["local", "hand"])
    return parser.parse_args()


def kill_server(port: int) -> None:
    """Kill the Redis of this benchmark that listens on a port, if there is one."""
    for one in psutil.net_connections("tcp"):
        if one.status == psutil.CONN_LISTEN and one.laddr and one.laddr.port == port and one.pid:
            processes.signal_pid(one.pid, signal.SIGKILL)


@contextlib.contextmanager
def started(folder: Path, mode: str, start: str) -> Iterator[list[int]]:
    """A run in `folder`/run. Yields the port of each worker's Redis."""
    ports = [free_port() for _ in range(WORKERS)]
    file, out = folder / "experiment.yaml", str(folder / "run")
    settings: dict[str, object] = EXPERIMENT | {"mode": MODES[mode], "peers": WORKERS}
    commands = [["launch", "local", str(file), "--out", out, "--port", str(ports[0])]]
    if start == "hand":
        secret = folder / "experiment.secret"
        secret.touch(0o600)
        secret.write_text(os.urandom(32).hex(), encoding="ascii")
        settings |= {"peers": [f"rediss://127.0.0.1:{port}" for port in ports], "security": {"secret": str(secret)}}
        commands = [["degan.worker", str(number), "--config", str(file), "--out", out] for number in range(WORKERS)]
    file.write_text(json.dumps(settings), encoding="utf-8")

    with contextlib.ExitStack() as stack:
        # A worker's own Redis would outlive it for a while.
        for port in ports if start == "hand" else ():
            stack.callback(kill_server, port)
        for command in commands:
            stack.enter_context(running([sys.executable, "-m", *command], folder / "output.txt"))
        yield ports


def advance(folder: Path, workers: range) -> float:
    """Wait for more steps of these workers, and return the longest time that one has needed for a step."""
    tails = [Tail(folder / "run" / f"w{number}" / "stats.jsonl") for number in workers]
    for tail in tails:
        list(tail.batches())
    times_s = [[time.monotonic()] for _ in workers]
    while min(map(len, times_s)) <= STEPS_AFTER:
        if time.monotonic() > times_s[0][0] + START_S:
            output = (folder / "output.txt").read_text(encoding="utf-8")
            sys.exit(f"waited {START_S:g} s for {STEPS_AFTER} steps:\n{output[-3000:]}")
        time.sleep(POLL_S)
        for tail, seen_s in zip(tails, times_s, strict=True):
            seen_s.extend(time.monotonic() for lines in tail.batches() for _ in lines)
    return max(later - earlier for seen_s in times_s for earlier, later in itertools.pairwise(seen_s))


def pauses_s(mode: str, start: str) -> dict[str, float]:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name, started(Path(name), mode, start) as ports:
        folder = Path(name)
        advance(folder, range(WORKERS))
        os.kill(int((folder / "run" / "w0" / "pid").read_text(encoding="ascii")), signal.SIGKILL)
        worker_s = advance(folder, range(1, WORKERS))
        kill_server(ports[1])
        return {f"{start}, worker": worker_s, f"{start}, Redis": advance(folder, range(2, WORKERS))}


def main() -> int:
    options = parse()
    end_tidily()
    rows, bars = [], []
    for mode in options.modes:
        pauses = {case: seconds for start in options.starts for case, seconds in pauses_s(mode, start).items()}
        rows.append({"mode": mode, **pauses})
        print(rows[-1], flush=True)
        for case, seconds in pauses.items():
            # With slack 0 the others wait for the worker's restart on purpose.
            if mode != "slack_0" or case.endswith("Redis"):
                bars.append((f"{mode}, {case}", seconds, LIMIT_S, seconds <= LIMIT_S))
    show("the longest pause of another worker, s", rows)
    return finish("failover", bars, {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
