"""Compares the speeds of hosts with this machine's, through their agents, by `degan.planning.reference_step`."""

import sys
from collections import Counter
from collections.abc import Sequence
from typing import Any

from degan.errors import UsageError
from launch import package, processes
from launch.hosts.reach import on_all
from launch.hosts.ssh import ConnectionLostError, Host

# Most of it is for a first import of torch.
TIMEOUT_S = 90.0


def time_step(device: str, workers: int) -> dict[str, Any]:
    """On a host. An agent loads no torch, so another process computes. Raises UsageError."""
    command = [sys.executable, "-m", "degan.planning.reference_step", device, str(workers)]
    result = processes.run(command, TIMEOUT_S, processes.environment_for_degan())
    if result.code:
        raise processes.failure("timing a step", result.code, result.errors.splitlines())
    return {"step_s": float(result.output.split()[-1])}


def measure_speeds(workers: Sequence[Host], device: str) -> list[float]:
    """Each worker's speed, where this machine's is 1. Raises UsageError: a host was not timed."""
    hosts = list({host.target: host for host in workers}.values())
    counts = Counter(host.target for host in workers)

    def step_s(host: Host) -> float:
        if (installed := host.ask("describe")["degan"]) != package.version():
            raise UsageError(f"{host.target} has degan {installed}; install {package.version()} there")
        try:
            return float(host.ask("time_step", device=device, workers=counts[host.target])["step_s"])
        finally:
            if host.brings_code:
                # The end of a run removes the copy of degan, unless another run uses it.
                host.ask("end", is_done=True, **host.ask("prepare", name="speeds", folder=None))

    try:
        steps_s = dict(zip(counts, on_all(hosts, step_s), strict=True))
    except ConnectionLostError as error:
        raise UsageError(str(error)) from None
    finally:
        on_all(hosts, Host.close)
    # Afterwards, because this machine may be one of the hosts.
    own_s = time_step(device, max(counts.values()))["step_s"]
    return [own_s / steps_s[host.target] for host in workers]


def describe_speeds(workers: Sequence[Host], speeds: Sequence[float]) -> str:
    of_hosts = {host.target: speed for host, speed in zip(workers, speeds, strict=True)}
    return "speeds, where this machine has 1: " + ", ".join(f"{name} {speed:.2f}" for name, speed in of_hosts.items())
