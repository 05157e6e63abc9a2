"""`make release`: CI's checks, all costly and learning tests, and a share of each longer check, with one table.

The seed is the number of the day. Each day therefore draws new faults and takes the next share of the cases, while a
stage that is repeated after a fix meets the same ones.

Each stage's result and log are stored in `build/release`. The same command continues after an interruption or a
failure: it skips the stages that have passed with the same files, and runs the others from their beginning.
"""

import argparse
import contextlib
import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
FOLDER = Path("build/release")
PASSED, FAILED, INTERRUPTED, NOT_RUN = "passed", "FAILED", "interrupted", "not run"
# The exit code of a stage that cannot run on this machine, as in Automake's tests.
EXIT_NOT_RUN = 77
SIMULATED_SEEDS = 300
DAY_S = 86_400
STOP_S = 30.0


def stages_of(seed: int) -> dict[str, str]:
    """The command of each stage."""
    first = seed * SIMULATED_SEEDS
    return {
        "ci": ".ci/run",
        "tests": f"make test-release OPTIONS='--share {seed}/5' DEGAN_FIRST_SEED={first}",
        "benchmarks": "make test-benchmarks",
        # The stage ci has run their tests on the unchanged code.
        "mutants": f"make mutants OPTIONS='--share {seed}/11 --unchecked'",
        "simulator": f"make simulate SEEDS='{first} {first + SIMULATED_SEEDS}' REGROUPINGS=10",
        "oldest": "make test-oldest",
        "newest": "make test-newest TIER=quick",
        # make would replace the audit's exit code.
        "audit": "sh -c 'make .venv/ready && exec .venv/bin/python -m tests.audit'",
        "chaos": f"make chaos OPTIONS='--share {seed}/11 --seed {seed}'",
        "soak": f"make soak OPTIONS='--minutes 4 --every 20 --seed {seed}'",
    }


def digest_of(root: Path) -> str:
    """A digest of the checkout's files, committed or not, and of where the tests find their data."""
    listed = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=root)
    digest = hashlib.sha256(os.environb.get(b"DEGAN_TEST_DATA", b""))
    for name in sorted(listed.split(b"\0")):
        if (path := root / os.fsdecode(name)).is_file():
            digest.update(name + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:12]


def run_stage(command: str, root: Path, log: Path) -> str:
    """Run a stage, and return its state. An interruption also ends its processes."""
    # A stage that has passed with `OPTIONS=-k ...` would count as a whole one.
    environment = {name: value for name, value in os.environ.items() if name not in ("OPTIONS", "TIER", "MAKEFLAGS")}
    with log.open("wb") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        shell = ["sh", "-c", f"exec {command}"]
        process = subprocess.Popen(shell, cwd=root, env=environment, start_new_session=True, **streams)
    try:
        return {0: PASSED, EXIT_NOT_RUN: NOT_RUN}.get(process.wait(), FAILED)
    except KeyboardInterrupt:
        for number in (signal.SIGINT, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired, KeyboardInterrupt):
                os.killpg(process.pid, number)
                process.wait(STOP_S)
        return INTERRUPTED


def read_results(folder: Path, stages: Mapping[str, str]) -> dict[str, dict[str, Any]]:
    """Each stage has its own file, so that commands for different stages can run at the same time."""
    files = {name: folder / f"{name}.json" for name in stages}
    return {name: json.loads(one.read_bytes()) if one.exists() else {"state": NOT_RUN} for name, one in files.items()}


def main(argv: list[str], root: Path = ROOT, commands: Callable[[int], Mapping[str, str]] = stages_of) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.release", description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="STAGE", help=f"only these, of {', '.join(commands(0))}")
    parser.add_argument("--seed", type=int, help="default: the number of the day")
    arguments = parser.parse_args(argv)
    seed = int(time.time() // DAY_S) if arguments.seed is None else arguments.seed
    stages = commands(seed)
    chosen = arguments.names or list(stages)
    if unknown := set(chosen) - set(stages):
        parser.exit(2, f"no stage {min(unknown)}; choose from {', '.join(stages)}\n")

    folder = FOLDER / digest_of(root)
    (root / folder).mkdir(parents=True, exist_ok=True)
    for name in chosen:
        # A run continues after midnight; only a seed that was asked for repeats a stage that has passed with another.
        earlier = read_results(root / folder, stages)[name]
        if earlier["state"] == PASSED and (arguments.seed is None or earlier["command"] == stages[name]):
            continue
        print(f"== {name}: {stages[name]} > {folder / name}.log", flush=True)
        began_s = time.monotonic()
        file = root / folder / f"{name}.json"
        state = run_stage(stages[name], root, file.with_suffix(".log"))
        result = {"state": state, "command": stages[name], "minutes": (time.monotonic() - began_s) / 60}
        file.with_suffix(".new").write_text(json.dumps(result), encoding="utf-8")
        file.with_suffix(".new").replace(file)
        if state == INTERRUPTED:
            break

    results = read_results(root / folder, stages)
    minutes = sum(result.get("minutes", 0) for result in results.values())
    print(f"\n{minutes:.0f} minutes; the logs are in {folder}\n{'stage':12}{'result':12}minutes  command")
    for name, result in results.items():
        details = f"{result['minutes']:7.1f}  {result['command']}" if "minutes" in result else ""
        print(f"{name:12}{result['state']:12}{details}".rstrip())
    return int(any(results[name]["state"] in (FAILED, INTERRUPTED) for name in chosen))


if __name__ == "__main__":
    for ending in (signal.SIGINT, signal.SIGTERM):
        signal.signal(ending, signal.default_int_handler)
    # Under nohup, the run outlives its terminal.
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
