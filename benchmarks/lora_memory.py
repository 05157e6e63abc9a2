"""Peak memory and round time of the LoRA example beside a plain PyTorch loop with the same batches.

Each arm is a process: the plain loop, and two workers of `degan.train` that exchange and checkpoint in every round.
A round's time is CPU time from the first loss of one round to that of the next; the median is shown.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from benchmarks.processes import at_least  # noqa: E402
from benchmarks.table import finish, show  # noqa: E402
from tests.support.servers import redis_server  # noqa: E402


def arm(worker: str, url: str, folder: Path, options: argparse.Namespace) -> None:
    """Train as a worker, or as the plain loop for "plain", and write the figures."""
    import degan
    from degan.example_files import lora

    steps, batch = options.local_steps or lora.mode["local_steps"], lora.settings["data"]["batch_size"]
    called_s, figures = [], {}

    def loss(model, batch):
        if model.training:
            called_s.append(time.process_time())
        return lora.loss(model, batch)

    if worker == "plain":
        model, rows = lora.model(), lora.dataset()[0]
        optimiser = lora.optimiser([one for one in model.parameters() if one.requires_grad])
        for step in range(options.rounds * steps):
            optimiser.zero_grad()
            loss(model, rows[step * batch : (step + 1) * batch]).backward()
            optimiser.step()
    else:
        run = {"steps": options.rounds, "checkpoint_every": 1, "evaluate_every": 0, "log_every": 1}
        settings = {**lora.settings, "peers": [url] * options.workers, "connect_timeout_s": 300, "run": run}
        settings["mode"] = lora.mode | {"local_steps": steps}
        parts = {"model": lora.model, "loss": loss, "optimiser": lora.optimiser, "data": lora.dataset}
        home = degan.train(settings, **parts, worker=int(worker), out=folder / "run").folder / f"w{worker}"
        last = json.loads((home / "stats.jsonl").read_text().splitlines()[-1])
        saved = sum(file.stat().st_size for file in (home / "checkpoints" / f"{options.rounds:06d}").iterdir())
        figures = {"sent MB a round": last["sent_bytes"] / options.rounds / 1e6, "checkpoint MB": saved / 1e6}

    # A worker tries the loss before its first round.
    starts_s = called_s[-options.rounds * steps :: steps]
    round_s = statistics.median(after - before for before, after in zip(starts_s, starts_s[1:], strict=False))
    peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6
    (folder / f"{worker}.json").write_text(json.dumps({"peak MB": peak_mb, "CPU s a round": round_s, **figures}))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=at_least(1), default=2)
    parser.add_argument("--rounds", type=at_least(2), default=3)
    parser.add_argument("--local-steps", type=at_least(1), help="of a round, instead of the example's")
    parser.add_argument("--arm", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.arm:
        worker, url, folder = options.arm
        arm(worker, url, Path(folder), options)
        return 0

    names = ["plain", *map(str, range(options.workers))]
    with tempfile.TemporaryDirectory() as folder, redis_server() as url:
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        command = [sys.executable, __file__, *sys.argv[1:], "--arm"]
        children = [subprocess.Popen([*command, name, url, folder], env=environment) for name in names]
        assert not any([child.wait() for child in children]), "an arm has failed"
        rows = [{"arm": name, **json.loads(Path(folder, f"{name}.json").read_text())} for name in names]
    show("the plain loop, and each worker", rows)
    return finish("lora_memory", [], {"rows": rows})


if __name__ == "__main__":
    sys.exit(main())
