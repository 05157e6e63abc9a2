"""`make release`: CI's checks and all longer ones, one after the other, with one table at the end.

Each stage's result and log are stored in `build/release`. The same command continues after an interruption or a
failure: it skips the stages that have passed with the same files, and runs the others from their beginning.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
FOLDER = Path("build/release")
STAGES = {
    "ci": ".ci/run",
    "tests": "make test-release",
    "benchmarks": "make test-benchmarks",
    "mutants": "make mutants",
    "simulator": "make simulate",
    "oldest": "make test-oldest",
    "newest": "make test-newest",
    "audit": "make audit",
    "chaos": "make chaos",
    "soak": "make soak",
}
PASSED, FAILED, INTERRUPTED, NOT_RUN = "passed", "FAILED", "interrupted", "not run"
STOP_S = 30.0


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
    environment = {name: value for name, value in os.environ.items() if name not in ("OPTIONS", "MAKEFLAGS")}
    with log.open("wb") as output:
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        shell = ["sh", "-c", f"exec {command}"]
        process = subprocess.Popen(shell, cwd=root, env=environment, start_new_session=True, **streams)
    try:
        return FAILED if process.wait() else PASSED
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


def main(argv: list[str], root: Path = ROOT, stages: Mapping[str, str] = STAGES) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.release", description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="STAGE", help=f"only these, of {', '.join(stages)}")
    chosen = parser.parse_args(argv).names or list(stages)
    if unknown := set(chosen) - set(stages):
        parser.exit(2, f"no stage {min(unknown)}; choose from {', '.join(stages)}\n")

    folder = FOLDER / digest_of(root)
    (root / folder).mkdir(parents=True, exist_ok=True)
    for name in chosen:
        if read_results(root / folder, stages)[name]["state"] == PASSED:
            continue
        print(f"== {name}: {stages[name]} > {folder / name}.log", flush=True)
        began_s = time.monotonic()
        file = root / folder / f"{name}.json"
        state = run_stage(stages[name], root, file.with_suffix(".log"))
        result = {"state": state, "minutes": (time.monotonic() - began_s) / 60}
        file.with_suffix(".new").write_text(json.dumps(result), encoding="utf-8")
        file.with_suffix(".new").replace(file)
        if state == INTERRUPTED:
            break

    results = read_results(root / folder, stages)
    print(f"\n{'stage':12}{'result':12}minutes  log")
    for name, result in results.items():
        details = f"{result['minutes']:7.1f}  {folder / name}.log" if "minutes" in result else ""
        print(f"{name:12}{result['state']:12}{details}".rstrip())
    return int(any(results[name]["state"] != PASSED for name in chosen))


if __name__ == "__main__":
    for ending in (signal.SIGINT, signal.SIGTERM):
        signal.signal(ending, signal.default_int_handler)
    # Under nohup, the run outlives its terminal.
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
