"""Flower's part of `round_time.py`: rounds of FedAvg over gRPC, in which nobody trains.

round_flower.py PORT server CLIENTS ROUNDS VALUES OUT
round_flower.py PORT client
"""

import contextlib
import json
import socket
import sys
import time
from pathlib import Path

import flwr
import numpy as np


class Timed(flwr.server.strategy.FedAvg):
    """FedAvg that notes when each round begins."""

    def __init__(self, **words):
        super().__init__(**words)
        self.began: list[float] = []

    def configure_fit(self, *words, **named):
        self.began.append(time.monotonic())
        return super().configure_fit(*words, **named)


class Still(flwr.client.NumPyClient):
    """A client whose training changes nothing and costs nothing."""

    def fit(self, parameters, config):
        return parameters, 1, {}


def serve(address: str, clients: int, rounds: int, values: int, out: Path) -> None:
    """Lead the rounds, and write the seconds of each."""
    first = flwr.common.ndarrays_to_parameters([np.ones(values, np.float32)])
    everyone = {"min_fit_clients": clients, "min_available_clients": clients}
    strategy = Timed(fraction_fit=1.0, fraction_evaluate=0.0, initial_parameters=first, **everyone)
    # The last round only ends the one before it.
    flwr.server.start_server(
        server_address=address, config=flwr.server.ServerConfig(num_rounds=rounds + 1), strategy=strategy
    )
    out.write_text(json.dumps(np.diff(strategy.began).tolist()))


def await_server(port: int) -> None:
    """Wait until the server listens: a client that comes before it may wait for ever."""
    while True:
        with contextlib.suppress(OSError):
            socket.create_connection(("127.0.0.1", port)).close()
            return
        time.sleep(0.1)


if __name__ == "__main__":
    port, role, *rest = sys.argv[1:]
    if role == "server":
        serve(f"127.0.0.1:{port}", *map(int, rest[:3]), Path(rest[3]))
    else:
        await_server(int(port))
        flwr.client.start_client(server_address=f"127.0.0.1:{port}", client=Still().to_client())
