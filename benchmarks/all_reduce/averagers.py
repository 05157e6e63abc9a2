"""One worker of a `benchmarks.all_reduce.team.Team`: it takes the mean of a vector with the others, on command.

It runs in the Python of its system, so it imports only that system. It replies to each line of its input with a line of
JSON: `average` runs a round, and `check` compares the result with the true mean and restores this worker's own values.
`series WARM ROUNDS` is the last command: it runs rounds back to back, and reports their time and error.
"""

import json
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np

TIMEOUT_S = 300.0
POLL_S = 0.05
# In a series, worker k adds (k + 1) x this before each round, so that a wrong round shows in the last result.
STEP = 1 / 16


@dataclass(frozen=True)
class Seat:
    """What a worker is told.

    Attributes:
        addresses: of all workers.
        port: at the first worker's address, where a rival's workers meet.
        urls: each worker's Redis.
        folder: one that all workers share.
        arguments: further ones for `Averaging`; `access` is a dict of the fields of `Access`.
        checkout: the folder from which `peers` is imported; None for this checkout.
    """

    system: str
    worker: int
    values: int
    addresses: list[str]
    port: int
    urls: list[str]
    folder: str
    arguments: dict[str, Any] = field(default_factory=dict)
    checkout: str | None = None

    @property
    def workers(self) -> int:
        return len(self.addresses)


class Averager:
    """A system's side of one worker.

    Attributes:
        package: the distribution that holds the system.
        values: float32 (seat.values,); `average` replaces them by the mean.
    """

    package: str
    values: np.ndarray

    def prepare(self, own: np.ndarray) -> None:
        """Get ready for a round with these values. It is not timed."""
        self.values = own.copy()

    def average(self) -> None:
        raise NotImplementedError

    def finish(self) -> None:
        """Apply the rounds that are still in flight. No round can follow."""

    def counts(self) -> dict[str, int]:
        """The bytes that the system reports."""
        return {}


class Degan(Averager):
    package = "degan"

    def __init__(self, seat: Seat):
        if seat.checkout is not None:
            sys.path.insert(0, seat.checkout)
        from peers.averaging import Access, Averaging

        self._arguments = dict(seat.arguments)
        if "access" in seat.arguments:
            self._arguments["access"] = Access(**seat.arguments["access"])
        values, route = np.zeros(seat.values, np.float32), seat.system
        self._mean = Averaging(
            route, seat.worker, seat.urls, values, route=route, timeout_s=TIMEOUT_S, **self._arguments
        )

    def average(self) -> None:
        self._mean.values = self.values
        self.values = self._mean.average()

    def finish(self) -> None:
        if self._arguments.get("slack"):
            self._mean.__exit__(None, None, None)
            self.values = self._mean.values

    def counts(self) -> dict[str, int]:
        return {"received": self._mean.received_bytes, "sent": self._mean.sent_bytes}


class Gloo(Averager):
    package = "torch"

    def __init__(self, seat: Seat):
        import torch.distributed

        self._workers = seat.workers
        url, timeout = f"tcp://{seat.addresses[0]}:{seat.port}", timedelta(seconds=TIMEOUT_S)
        torch.distributed.init_process_group("gloo", url, timeout, seat.workers, seat.worker)

    def average(self) -> None:
        import torch

        torch.distributed.all_reduce(torch.from_numpy(self.values))
        self.values /= self._workers


class Torchft(Averager):
    """A step of its manager over Gloo: quorum, all-reduce and commit. The first worker runs the lighthouse."""

    package = "torchft"

    def __init__(self, seat: Seat):
        import torch.distributed
        import torchft
        from torchft.coordination import LighthouseServer

        own, lighthouse = seat.addresses[seat.worker], f"{seat.addresses[0]}:{seat.port}"
        timeout = timedelta(seconds=TIMEOUT_S)
        if seat.worker == 0:
            self._lighthouse = LighthouseServer(bind=lighthouse, min_replicas=seat.workers)
        self._store = torch.distributed.TCPStore(own, 0, is_master=True, wait_for_workers=False)
        self._manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(timeout),
            load_state_dict=lambda state: None,
            state_dict=dict,
            min_replica_size=seat.workers,
            timeout=timeout,
            quorum_timeout=timeout,
            connect_timeout=timeout,
            rank=0,
            world_size=1,
            store_addr=own,
            store_port=self._store.port,
            lighthouse_addr=f"http://{lighthouse}",
            replica_id=f"worker{seat.worker}",
            hostname=own,
            init_sync=False,
        )

    def average(self) -> None:
        import torch

        self._manager.start_quorum()
        self._manager.allreduce(torch.from_numpy(self.values)).wait()
        if not self._manager.should_commit():
            raise RuntimeError("torchft has not committed the step")


class Hivemind(Averager):
    """A step of its DecentralizedAverager, without compression: matchmaking and all-reduce."""

    package = "hivemind"

    def __init__(self, seat: Seat):
        import hivemind
        import torch

        file, deadline = Path(seat.folder) / "hivemind", time.monotonic() + TIMEOUT_S
        while seat.worker and not file.exists() and time.monotonic() < deadline:
            time.sleep(POLL_S)
        known = file.read_text().split() if seat.worker else None
        dht = hivemind.DHT(known, host_maddrs=[f"/ip4/{seat.addresses[seat.worker]}/tcp/0"], start=True)
        if seat.worker == 0:
            written = file.with_suffix(".tmp")
            written.write_text("\n".join(map(str, dht.get_visible_maddrs())))
            written.rename(file)

        # A smaller group would not give the mean of all.
        sizes = {"target_group_size": seat.workers, "min_group_size": seat.workers}
        tensors = [torch.zeros(seat.values)]
        self._averager = hivemind.DecentralizedAverager(tensors, dht, prefix="bench", start=True, **sizes)
        with self._averager.get_tensors() as (shared,):
            self.values = shared.numpy()

    def prepare(self, own: np.ndarray) -> None:
        self.values[:] = own

    def average(self) -> None:
        self._averager.step(timeout=TIMEOUT_S)


SYSTEMS: dict[str, Callable[[Seat], Averager]] = {
    "all_reduce": Degan,
    "direct": Degan,
    "gloo": Gloo,
    "torchft": Torchft,
    "hivemind": Hivemind,
}


def series(averager: Averager, seat: Seat, common: np.ndarray, warm: int, rounds: int) -> dict[str, float]:
    """Run rounds back to back. Returns the mean seconds of those after the first `warm`, and the error at the end."""
    ends_s = [time.monotonic()]
    for _ in range(warm + rounds):
        averager.values += STEP * (seat.worker + 1)
        averager.average()
        ends_s.append(time.monotonic())
    averager.finish()

    offset = (seat.workers - 1) / 2 + (warm + rounds) * STEP * (seat.workers + 1) / 2
    return {"s": (ends_s[-1] - ends_s[warm]) / rounds, "error": float(np.abs(averager.values - common - offset).max())}


def serve(seat: Seat) -> None:
    """Follow the commands until the input ends."""
    from importlib.metadata import version

    # What a system prints must not get between the replies.
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)

    common = np.random.default_rng(0).standard_normal(seat.values, np.float32)
    averager = SYSTEMS[seat.system](seat)
    averager.prepare(common + seat.worker)
    print(json.dumps({"version": version(averager.package)}), file=replies, flush=True)
    for line in sys.stdin:
        command, *numbers = line.split()
        reply: dict[str, float] = {}
        if command == "average":
            averager.average()
        elif command == "series":
            reply = series(averager, seat, common, *map(int, numbers))
        elif command == "check":
            reply["error"] = float(np.abs(averager.values - common - (seat.workers - 1) / 2).max())
            averager.prepare(common + seat.worker)
        print(json.dumps(reply | averager.counts()), file=replies, flush=True)


if __name__ == "__main__":
    try:
        serve(Seat(**json.loads(sys.argv[1])))
    except Exception:
        traceback.print_exc()
    finally:
        # hivemind starts further processes, and its own end may hang. A worker leads its process group.
        os.killpg(os.getpid(), signal.SIGKILL)
