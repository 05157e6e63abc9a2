"""The U-Net example on degan and on Flower's deployment runtime: time and bytes to the same Dice, and lines of code.

Both have one server and four sites as processes on loopback, the same data, FedAvg, Adam with a new state in each
round, and an evaluation after each round. Time counts from the start of the server, and bytes are all that pass
between the sites and the server. Flower starts a process for each message, which imports torch again.

Flower needs an environment that also sees torch, and the benchmark needs psutil:

    python3 -m venv --system-site-packages build/flower && build/flower/bin/pip install flwr==1.42.0
    python benchmarks/unet_flower.py --flower build/flower
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from benchmarks.study_rivals import FLOWER_CONNECTION, FLOWER_PROJECT, Flower  # noqa: E402
from benchmarks.table import finish, show  # noqa: E402
from degan.storage.runs.lines import read_lines  # noqa: E402
from tests.support.proxy import Link, Network  # noqa: E402
from tests.support.servers import free_port, redis_server  # noqa: E402

EXAMPLE, APP = ROOT / "examples" / "unet.py", ROOT / "benchmarks" / "unet_flower_app.py"
SITES, ROUNDS, LOCAL_STEPS = 4, 8, 20
TIMEOUT_S = 1200
# The example without the lines that are for degan.
COMMON = EXAMPLE.read_text().replace("import degan\n", "").partition("\nmode = ")[0] + "\n"
PROJECT = FLOWER_PROJECT.replace("study_flower", APP.stem) + "\n[tool.flwr.app.config]\n"
PROJECT += f"rounds = {ROUNDS}\nlocal-steps = {LOCAL_STEPS}\n"


class SeparateFlower(Flower):
    """Each node in a session of its own, as degan's workers are: Linux then shares a busy CPU by node."""

    def _spawn(self, name: str, words: list) -> None:
        super()._spawn(name, ["setsid", *words])


def lines(text: str) -> int:
    return sum(bool(line.strip()) and not line.strip().startswith(("#", '"""')) for line in text.splitlines())


@contextlib.contextmanager
def on_degan(folder: Path, network: Network) -> Iterator[tuple[Path, list[Link]]]:
    """Start the run; gives its file of metrics and the sites' links."""
    port = free_port()
    links = [network.link(port) for _ in range(SITES)]
    settings = {
        "name": "unet",
        "peers": [f"redis://127.0.0.1:{link.port}" for link in links],
        "connect_timeout_s": 300,
        "classifier": {"name": "task"},
        "data": {"name": "own", "batch_size": 8},
        "mode": {"name": "federated", "fraction": 1, "local_steps": LOCAL_STEPS, "optimiser_state": "reset"},
        "run": {"steps": ROUNDS, "evaluate_every": 1},
    }
    folder.mkdir()
    (folder / "unet.yaml").write_text(json.dumps(settings))
    words = ["--config", folder / "unet.yaml", "--code", EXAMPLE, "--out", folder / "run", "--quiet"]
    with redis_server(port), contextlib.ExitStack() as stack:
        for site in range(SITES):
            worker = subprocess.Popen(
                [sys.executable, "-m", "degan.worker", str(site), *words],
                cwd=ROOT,
                start_new_session=True,
                env={**os.environ, "OMP_NUM_THREADS": "1"},
            )
            stack.callback(worker.wait)
            stack.callback(worker.kill)
        yield folder / "run" / "metrics.jsonl", links


@contextlib.contextmanager
def on_flower(folder: Path, network: Network) -> Iterator[tuple[Path, list[Link]]]:
    """As `on_degan`."""
    flower, metrics = SeparateFlower(folder, folder, network, round_s=60), folder / "metrics.jsonl"
    files = {
        "app/unet.py": COMMON,
        f"app/{APP.name}": APP.read_text(),
        "app/pyproject.toml": f'{PROJECT}metrics = "{metrics}"\n',
        "admin/config.toml": FLOWER_CONNECTION.format(port=flower.port),
    }
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    try:
        flower.begin(range(SITES))
        yield metrics, flower.links
    finally:
        flower.close()


def cpu_s() -> float:
    """The CPU time of all descendants, of those that have ended too."""
    total = sum(psutil.Process().cpu_times()[2:4])
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            total += sum(child.cpu_times()[:4])
    return total


def until_dice(start: Callable, folder: Path, dice: float) -> dict[str, float]:
    """Run a system until a round reaches the Dice."""
    began_s, began_cpu_s = time.monotonic(), cpu_s()
    with Network(seed=0) as network, start(folder, network) as (metrics, links):
        while True:
            found = [line for line in read_lines(metrics) if line["metric"] == "dice"] if metrics.exists() else []
            if reached := [line for line in found if line["step"] and line["value"] >= dice]:
                return {
                    "rounds": reached[0]["step"],
                    "Dice": reached[0]["value"],
                    "seconds": time.monotonic() - began_s,
                    "CPU seconds": cpu_s() - began_cpu_s,
                    "MB": sum(link.passed_bytes for link in links) / 1e6,
                }
            is_over = any(line["step"] == ROUNDS for line in found) or time.monotonic() - began_s > TIMEOUT_S
            assert not is_over, f"no Dice of {dice}: {found}"
            time.sleep(0.05)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--flower", type=Path, default=ROOT / "build" / "flower", help="Flower's environment")
    parser.add_argument("--dice", type=float, default=0.75)
    words = parser.parse_args()
    Flower.environment = words.flower.resolve()
    systems = {}
    if Flower.version() is None:
        print(f"Flower is left out: {words.flower} has no flwr; see the top of this file")

    else:
        systems[f"Flower {Flower.version()}"] = on_flower, lines(COMMON) + lines(APP.read_text()) + lines(PROJECT)
    systems["degan"] = on_degan, lines(EXAMPLE.read_text())
    with tempfile.TemporaryDirectory() as folder:
        rows = [
            {"system": name, **until_dice(start, Path(folder, start.__name__), words.dice), "lines": count}
            for name, (start, count) in systems.items()
        ]
    show(f"to a Dice of {words.dice}; {lines(COMMON)} lines are the model, data, loss and metrics of both", rows)
    return finish("unet_flower", [], {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
