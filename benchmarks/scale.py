"""What ten times the usual size costs: CPU seconds and memory of the status, the report and the live pages.

    python -m benchmarks.scale [status] [report] [page] [list] [--small]

Each figure is of a process of its own, its start included. A run has 4 workers that drop a message in every line,
and measure after every 50 lines. "growth" is the factor of the seconds over the factor of the size, from the row
before: 1 is as fast as the data.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import config

WORKERS, LOG_EVERY, LINES_AN_EVALUATION = 4, 10, 50
SIZES = {
    "status": (1000, 10_000, 100_000),
    "report": (1000, 10_000, 100_000),
    "page": (1000, 10_000, 100_000),
    "list": (200, 2000),
}
# The run of 100,000 lines has 500 snapshots; each run of a list has 200 lines.
LINES_A_SNAPSHOT, LINES_OF_LISTED = 200, 200
CHANGES = 3


def stats_line(worker: int, step: int, chance: random.Random) -> str:
    line = {"step": step, "time_s": step * 0.1, "images": step * 32, "d_loss": 1 + chance.random() / 3}
    line |= {"g_loss": chance.random(), "step_s": 0.1, "wait_s": chance.random() / 50, "exchange_s": 0.004}
    line |= {"sent_bytes": step * 1000, "received_bytes": step * 3000, "full_exchange_bytes": step * 8000}
    line |= {"staleness_mean": 1.5, "staleness_max": 3, "live_peers": WORKERS - 1, "parts": 4, "retries": 0}
    line |= {"behind": {str(peer): chance.randrange(3) for peer in range(WORKERS) if peer != worker}}
    line |= {"dropped": {"stale": step // LOG_EVERY}, "offences": {}, "banned": []}
    return json.dumps(line) + "\n"


def metric_lines(step: int) -> Iterator[str]:
    values = {"fid5000_classifier": 20 + 4e5 / (1000 + step), "fid5000_classifier_floor": 3.25}
    values |= {"coverage5000_classes": 10.0, "tv5000_labels": 0.125, "classes": 10.0}
    for worker in range(WORKERS):
        for name, value in values.items():
            line = {"step": step, "worker": worker, "images": step * 32, "metric": name, "value": value, "seconds": 2}
            yield json.dumps(line) + "\n"


def make_run(folder: Path, lines: int, picture: Path) -> Path:
    """A finished run with so many lines a worker; its snapshots are links to one picture."""
    steps, chance = lines * LOG_EVERY, random.Random(0)
    folder.mkdir(parents=True)
    settings = config.load(
        "mnist-degan-parameters", [f"peers={WORKERS}", f"run.steps={steps}", f"run.log_every={LOG_EVERY}"]
    )
    (folder / "experiment.yaml").write_text(config.dump(settings))
    with open(folder / "metrics.jsonl", "w") as file:
        for step in range(0, steps + 1, LINES_AN_EVALUATION * LOG_EVERY):
            file.writelines(metric_lines(step))

    homes = [folder / f"w{worker}" for worker in range(WORKERS)]
    for worker, home in enumerate(homes):
        home.mkdir()
        with open(home / "stats.jsonl", "w") as file:
            file.writelines(stats_line(worker, step, chance) for step in range(LOG_EVERY, steps + 1, LOG_EVERY))
    os.link(picture, folder / "reals.png")
    for step in range(steps, 0, -LINES_A_SNAPSHOT * LOG_EVERY):
        for place in (folder, *homes):
            os.link(picture, place / f"fakes-{step:06d}.png")
    return folder


def make_runs(folder: Path, count: int, picture: Path) -> Path:
    """So many short runs; their files are links to those of the first."""
    first = make_run(folder / "run-0", LINES_OF_LISTED, picture)
    files = [path.relative_to(first) for path in first.rglob("*") if path.is_file()]
    for number in range(1, count):
        for file in files:
            copy = folder / f"run-{number}" / file
            copy.parent.mkdir(parents=True, exist_ok=True)
            os.link(first / file, copy)
    return folder


def make_picture(path: Path) -> Path:
    from PIL import Image

    Image.frombytes("L", (240, 240), random.Random(0).randbytes(240 * 240)).save(path)
    return path


def measured(*words: str) -> tuple[float, float, str]:
    """CPU seconds, the most memory in MB, and the output of a Python process."""
    with tempfile.TemporaryFile("w+") as output, subprocess.Popen([sys.executable, *words], stdout=output) as process:
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            raise SystemExit(f"{' '.join(words)} has failed")
        output.seek(0)
        return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024, output.read()


def visit(folder: Path, is_list: bool) -> None:
    """Ask the dashboard for its list; or print the CPU seconds of one change of a run's page."""
    from starlette.testclient import TestClient

    from launch.dashboard import run_cache, server

    runs = run_cache.RunCache([folder])
    if is_list:
        runs.read_rows()
    client = TestClient(server.build(runs))
    address = "/" if is_list else f"/runs/{folder.name}/"
    client.get(address).raise_for_status()
    if is_list:
        return
    step, began_s = config.load(folder / "experiment.yaml").run.steps, time.process_time()
    for change in range(1, CHANGES + 1):
        for worker in range(WORKERS):
            with open(folder / f"w{worker}" / "stats.jsonl", "a") as file:
                file.write(stats_line(worker, step + change * LOG_EVERY, random.Random(change)))
        time.sleep(1.5 * run_cache.LOOK_S)
        assert f"{step + change * LOG_EVERY:,}" in client.get(address).text
    print((time.process_time() - began_s) / CHANGES)


def measure(what: str, folder: Path) -> tuple[float, float, str]:
    """CPU seconds, MB and a remark."""
    if what == "status":
        seconds, memory, _ = measured("-m", "launch", "status", str(folder))
        return seconds, memory, ""
    if what == "report":
        seconds, memory, _ = measured("-m", "degan.report", str(folder))
        return seconds, memory, f"a page of {(folder / 'report.html').stat().st_size / 1e6:.1f} MB"
    seconds, memory, output = measured("-m", "benchmarks.scale", what, "--visit", str(folder))
    if what == "page":
        return float(output), memory, f"for each change; all in all {seconds:.1f} s"
    return seconds, memory, ""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", nargs="*", help=f"of {', '.join(SIZES)} (default: all)")
    parser.add_argument("--small", action="store_true", help="a hundredth of the sizes, to try the benchmark")
    parser.add_argument("--visit", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.what) - SIZES.keys():
        parser.error(f"no benchmark {', '.join(sorted(unknown))}")
    if options.visit:
        visit(options.visit, is_list=options.what == ["list"])
        return

    print("| what | size | CPU s | growth | MB | |\n| --- | --- | --- | --- | --- | --- |")
    with tempfile.TemporaryDirectory(prefix="degan-scale-") as name:
        home = Path(name)
        picture = make_picture(home / "picture.png")
        # The page comes after the others, because it adds lines to the runs.
        for what in (what for what in SIZES if what in (options.what or SIZES)):
            unit, make = ("runs", make_runs) if what == "list" else ("lines", make_run)
            before = None
            for size in (size // 100 if options.small else size for size in SIZES[what]):
                folder = home / f"{size}-{unit}"
                seconds, memory, remark = measure(what, folder if folder.exists() else make(folder, size, picture))
                growth = "" if before is None else f"{seconds / size / before:.2f}"
                print(f"| {what} | {size:,} {unit} | {seconds:.2f} | {growth} | {memory:.0f} | {remark} |", flush=True)
                before = seconds / size


if __name__ == "__main__":
    main()
