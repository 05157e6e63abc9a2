"""One degan worker of `round_time.py`: it takes part in federated rounds in which nobody trains."""

import argparse
import json
import time
from pathlib import Path

import numpy as np

import degan.settings
from degan.assemble import build
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.context import Context

WARM = 20
DEADLINE_S = 180.0


class Still:
    """A learner whose local steps change nothing and cost nothing; see `degan.training.learner.protocol.Learner`."""

    facts: dict[str, str] = {}
    losses = local_networks = dtypes = ()
    sample_shape = (1, 28, 28)
    classes, samples, rate, latent = 10, 1, 0.0, 0
    trained_modules: dict = {}
    modules: dict = {}
    starts_alike = True
    own_pass = summed = carried = None

    def __init__(self, values: int):
        self.size, self.sizes = values, {"network": values}
        self.layers = {"network.weight": (values,)}
        self._values = np.ones(values, np.float32)

    def sections(self, updates: str) -> list[tuple[int, int]]:
        return []

    def state(self, names=None):
        return {name: self._values for name in (self.sizes if names is None else names)}, {}

    def parameters(self, section: tuple[int, int]) -> np.ndarray:
        return self._values[slice(*section)]

    def view(self, name: str) -> np.ndarray:
        return self._values

    def read(self, name: str, out: np.ndarray) -> None:
        out[:] = self._values

    def weight_norm(self) -> None:
        return None

    def all_counters(self) -> dict:
        return {}

    def load(self, vectors, counters) -> None:
        pass

    def statistics(self) -> np.ndarray:
        return np.zeros(0, np.float32)

    def average(self, section, steps: int = 1) -> None:
        pass


def worker(options: argparse.Namespace) -> None:
    """Take part in the rounds, and write down the times of the counted ones."""
    settings = degan.settings.build(
        {
            "name": "rounds",
            "peers": options.urls,
            "connect_timeout_s": DEADLINE_S,
            "data": {"name": "mnist"},
            "model": {"name": "mlp"},
            "mode": {"name": "federated", "fraction": 1.0, "local_steps": 1},
            "run": {"steps": WARM + options.rounds},
        }
    )
    mode = build(
        Context(settings, options.worker, Still(options.values), {}, {"samples": 1}, print, outgoing_of(settings))
    )
    try:
        mode.begin([], {}, None)
        times = []
        for step in range(1, settings.run.steps + 1):
            mode.step(step, lambda: None, False)
            times.append(time.monotonic())
        stats = mode.stats()
        found = {"times": times[WARM:], "leader": stats["leader"], "answered": stats["answered"]}
        found |= {"void": stats["void_rounds"], "dropped": stats["dropped"]}
        mode.finish()
        options.out.write_text(json.dumps(found))
    finally:
        mode.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("worker", "values", "rounds"):
        parser.add_argument(name, type=int)
    parser.add_argument("out", type=Path)
    parser.add_argument("urls", nargs="+")
    worker(parser.parse_args())


if __name__ == "__main__":
    main()
