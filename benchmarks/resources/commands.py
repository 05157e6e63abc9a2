"""The time of the common commands on a folder of images.

    python -m benchmarks.resources.commands FOLDER [--images 200 50000] [--only new local]

The commands run in the order of `COMMANDS`, each as a new process with one thread. They share a cache that has only the
pretrained weights at first, so `new` and the first evaluation pay for all that is computed once. `local` trains one
step without an evaluation. The CPU time is that of the command and of the processes that it has waited for.
"""

import argparse
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from benchmarks.support.processes import at_least, end_tidily, new_folder
from benchmarks.support.table import finish, show
from degan.utils.paths import cache_folder
from launch.processes import environment_for_degan

# The plan would choose the image size and the numbers of evaluated images by the machine's speed.
EVALUATE = "evaluate run --samples 128 --set run.evaluate_reals=256 --set run.metrics=[utility,dinov2]"
COMMANDS = {
    "new": "new mine --root images --workers 1 --kind photos --size 32",
    "local": "local --out run --set run.steps=1 --set run.evaluate_every=0",
    "evaluate": EVALUATE,
    "evaluate again": EVALUATE,
    "generate": "generate run --out samples.png",
    "generate --dataset": "generate run --count 1000 --dataset --out dataset",
    "export": "export run --out model.safetensors",
    "report": "report run",
    "status": "status run",
}
DEADLINE_S = 1800.0


def copy_some(source: Path, target: Path, count: int) -> None:
    """Copy `count` evenly spaced files, so that each subfolder keeps its share."""
    files = sorted(path for path in source.rglob("*") if path.is_file())
    if len(files) < count:
        sys.exit(f"--images {count}: {source} has only {len(files):,} files")
    for number in range(count):
        file = files[number * len(files) // count]
        copy = target / file.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(file, copy)


def children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(source: Path, count: int, names: Sequence[str]) -> Iterator[tuple[float, float]]:
    """Yield the wall time and the CPU time of each command."""
    with new_folder() as folder:
        copy_some(source, folder / "images", count)
        (folder / "cache").mkdir()
        (folder / "cache" / "weights").symlink_to(cache_folder("weights"))
        environment = environment_for_degan(one_thread=True) | {"DEGAN_CACHE": str(folder / "cache")}

        for name in names:
            command = [sys.executable, "-m", "degan", *COMMANDS[name].split()]
            began_s = time.monotonic()
            cpu_before_s = children_cpu_s()
            ended = subprocess.run(
                command, cwd=folder, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False
            )
            if ended.returncode:
                sys.exit(f"degan {name} ended with {ended.returncode}:\n{(ended.stdout + ended.stderr)[-3000:]}")
            yield time.monotonic() - began_s, children_cpu_s() - cpu_before_s


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, metavar="FOLDER", help="images, with one subfolder for each class")
    parser.add_argument("--images", type=at_least(1), nargs="+", default=[200, 50_000], metavar="N")
    parser.add_argument("--only", nargs="+", choices=COMMANDS, default=COMMANDS, help="new and local always run")
    arguments = parser.parse_args()
    end_tidily()

    rows: dict[str, dict[str, object]] = {
        name: {"command": name} for name in COMMANDS if name in ("new", "local", *arguments.only)
    }
    for count in arguments.images:
        for name, (wall_s, cpu_s) in zip(rows, measure(arguments.folder, count, list(rows)), strict=True):
            rows[name] |= {f"{count:,} images": round(wall_s, 1), f"{count:,}, CPU": round(cpu_s, 1)}
            print(f"{count:,} images, {name}: {wall_s:.1f} s", flush=True)
    show("The seconds of each command", list(rows.values()))
    return finish("resources.commands", [], {"rows": list(rows.values())})


if __name__ == "__main__":
    sys.exit(main())
