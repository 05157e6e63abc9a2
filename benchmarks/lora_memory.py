"""Peak memory and round time of the LoRA example beside a plain PyTorch loop with the same batches.

Each arm is a process: the plain loop, and two workers of `degan.train` that exchange and checkpoint in every round.
A round's time is CPU time from the first loss of one round to that of the next; the median is shown.
"""

from __future__ import annotations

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

from benchmarks.table import finish, show  # noqa: E402
from tests.support.servers import redis_server  # noqa: E402

ROUNDS, WORKERS = 3, 2


def arm(worker: str, url: str, folder: Path) -> None:
    """Train as a worker, or as the plain loop for "plain", and write the figures."""
    import degan
    from degan.example_files import lora

    steps, batch = lora.mode["local_steps"], lora.settings["data"]["batch_size"]
    called_s, figures = [], {}

    def loss(model, batch):
        if model.training:
            called_s.append(time.process_time())
        return lora.loss(model, batch)

    if worker == "plain":
        model, rows = lora.model(), lora.dataset()[0]
        optimiser = lora.optimiser([one for one in model.parameters() if one.requires_grad])
        for step in range(ROUNDS * steps):
            optimiser.zero_grad()
            loss(model, rows[step * batch : (step + 1) * batch]).backward()
            optimiser.step()
    else:
        run = {"steps": ROUNDS, "checkpoint_every": 1, "evaluate_every": 0, "log_every": 1}
        settings = {**lora.settings, "peers": [url] * WORKERS, "connect_timeout_s": 300, "run": run}
        parts = {"model": lora.model, "loss": loss, "optimiser": lora.optimiser, "data": lora.dataset}
        home = degan.train(settings, **parts, worker=int(worker), out=folder / "run").folder / f"w{worker}"
        last = json.loads((home / "stats.jsonl").read_text().splitlines()[-1])
        saved = sum(file.stat().st_size for file in (home / "checkpoints" / f"{ROUNDS:06d}").iterdir())
        figures = {"sent MB a round": last["sent_bytes"] / ROUNDS / 1e6, "checkpoint MB": saved / 1e6}

    # A worker tries the loss before its first round.
    starts_s = called_s[-ROUNDS * steps :: steps]
    round_s = statistics.median(after - before for before, after in zip(starts_s, starts_s[1:], strict=False))
    peak_mb = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 / 1e6
    (folder / f"{worker}.json").write_text(json.dumps({"peak MB": peak_mb, "CPU s a round": round_s, **figures}))


def main() -> int:
    names = ["plain", *map(str, range(WORKERS))]
    with tempfile.TemporaryDirectory() as folder, redis_server() as url:
        environment = {**os.environ, "OMP_NUM_THREADS": "1"}
        children = [subprocess.Popen([sys.executable, __file__, name, url, folder], env=environment) for name in names]
        assert not any([child.wait() for child in children]), "an arm has failed"
        rows = [{"arm": name, **json.loads(Path(folder, f"{name}.json").read_text())} for name in names]
    show("the plain loop, and each worker", rows)
    return finish("lora_memory", [], {"rows": rows})


if __name__ == "__main__":
    sys.exit(arm(sys.argv[1], sys.argv[2], Path(sys.argv[3])) if sys.argv[1:] else main())
