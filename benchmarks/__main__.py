"""The speed benchmarks, one after the other, with their bars in one table: `python -m benchmarks [NAME ...]`.

Nothing else should run meanwhile. A benchmark that misses a bar, or cannot run here, does not stop the others.
"""

import argparse
import json
import subprocess
import sys
from collections.abc import Sequence

from benchmarks.support.table import show

NAMES = (
    "partial_exchange.thin_wire",
    "partial_exchange.scaling",
    "all_reduce.traffic",
    "all_reduce.links",
    "federated.round_time",
    "privacy.secure_sum",
    "resources.startup",
)


def bars_of(name: str) -> list[dict[str, object]]:
    """Run a benchmark, show its output, and return its bars as rows."""
    print(f"\n== benchmark {name}", flush=True)
    last = ""
    with subprocess.Popen([sys.executable, "-m", f"benchmarks.{name}"], stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for line in child.stdout:
            last = line
            if not line.startswith('{"bench"'):
                print(line, end="", flush=True)
    try:
        bars = json.loads(last)["bars"]
    except ValueError, KeyError, TypeError:
        return [{"benchmark": name, "bar": f"it ended with {child.returncode}", "": "MISSED"}]
    return [{"benchmark": name, **bar, "ok": "ok" if bar["ok"] else "MISSED"} for bar in bars]


def run_all(names: Sequence[str]) -> int:
    """Run benchmarks, and show all their bars. Returns the exit status."""
    rows = [row for name in names for row in bars_of(name)]
    show("all bars", rows)
    return int(any("MISSED" in row.values() for row in rows))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__.splitlines()[0])
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"of {', '.join(NAMES)}; without one all of them")
    chosen = parser.parse_args().names or NAMES
    if strangers := set(chosen) - set(NAMES):
        parser.error(f"no benchmark {min(strangers)}; there are {', '.join(NAMES)}")
    return run_all(chosen)


if __name__ == "__main__":
    sys.exit(main())
