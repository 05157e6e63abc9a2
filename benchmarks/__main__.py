"""All benchmarks, one after the other, with their bars in one table at the end: `python -m benchmarks [NAME ...]`.

Nothing else should run meanwhile. A benchmark that misses a bar, or cannot run here, does not stop the others.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from benchmarks.table import show

HERE = Path(__file__).resolve().parent
NAMES = (
    "exchange",
    "overhead",
    "thin_wire",
    "scaling",
    "neighbours",
    "gossip",
    "rules",
    "secure",
    "secure_sum",
    "pool",
    "peers",
    "plain_loop",
    "evaluation_cost",
    "heart",
)


def bars_of(name: str, words: Sequence[str]) -> list[dict[str, object]]:
    """Run Python with these words, show its output, and return its bars as rows."""
    print(f"\n== benchmark {name}", flush=True)
    last = ""
    with subprocess.Popen([sys.executable, *words], stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for line in child.stdout:
            last = line
            if not line.startswith('{"bench"'):
                print(line, end="", flush=True)
    try:
        bars = json.loads(last)["bars"]
    except (ValueError, KeyError, TypeError):
        return [{"benchmark": name, "bar": f"it ended with {child.returncode}", "": "MISSED"}]
    return [{"benchmark": name, **bar, "ok": "ok" if bar["ok"] else "MISSED"} for bar in bars]


def run_all(commands: Mapping[str, Sequence[str]]) -> int:
    """Run benchmarks, given as Python's arguments by name, and show all their bars. Returns the exit status."""
    rows = [row for name, words in commands.items() for row in bars_of(name, words)]
    show("all bars", rows)
    return int(any("MISSED" in row.values() for row in rows))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(NAMES)}; without one all of them")
    chosen = parser.parse_args().names or NAMES
    if strangers := set(chosen) - set(NAMES):
        parser.error(f"no benchmark {min(strangers)}; there are {', '.join(NAMES)}")
    return run_all({name: [str(HERE / f"{name}.py")] for name in chosen})


if __name__ == "__main__":
    sys.exit(main())
