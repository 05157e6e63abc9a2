"""Training by `degan local`, and the output of commands on its run."""

import contextlib
import io
import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks import ROOT


@dataclass(frozen=True)
class Row:
    """A setting to compare.

    Attributes:
        label: its name in the table and in the results.
        words: overrides of the experiment, as of `--set`.
    """

    label: str
    words: tuple[str, ...] = ()


def launch(*words: str | Path) -> None:
    """Run `python -m launch local ...`; ends the benchmark with the last lines where that fails."""
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    command = [sys.executable, "-m", "launch", "local", *map(str, words)]
    ended = subprocess.run(command, capture_output=True, text=True, env=environment, cwd=ROOT)
    if ended.returncode:
        sys.exit(f"{' '.join(command)} ended with {ended.returncode}:\n{(ended.stdout + ended.stderr)[-3000:]}")


def lines_of(main: Callable[[list[str]], int], *words: str | Path) -> list[dict[str, Any]]:
    """The lines of a command's `--json`; in this process, which has torch loaded."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output):
        if code := main([*map(str, words), "--json"]):
            sys.exit(code)
    return [json.loads(line) for line in output.getvalue().splitlines()]
