"""The exchange with large models and many workers: `python -m benchmarks.large_model [PART [OPTION ...]]`.

Each part measures its reference in the same run, and `PART --help` lists its options. Without a part all run, one after
another, with their bars in one table at the end.
"""

from __future__ import annotations

import argparse
import importlib
import sys

from benchmarks.__main__ import run_all

PARTS = ("traffic", "links", "memory", "overlap", "saving")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large_model", description=__doc__.splitlines()[0])
    parser.add_argument("part", nargs="?", choices=PARTS, help="without one, all of them")
    parser.add_argument("options", nargs=argparse.REMAINDER, help="of the part")
    chosen = parser.parse_args()
    if chosen.part is None:
        return run_all({part: ["-m", f"benchmarks.large_model.{part}"] for part in PARTS})

    sys.argv = [f"{parser.prog} {chosen.part}", *chosen.options]
    return importlib.import_module(f"benchmarks.large_model.{chosen.part}").main()


if __name__ == "__main__":
    sys.exit(main())
