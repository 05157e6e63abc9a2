"""What keeps an accelerator waiting, in this checkout and in an earlier one: `busy_device.py BEFORE [--only CASE ...]`.

Each turn runs `device_cases.py` in both checkouts, and the next turn in the other order. A case has its plain PyTorch
loop in the same process. Waits and bytes are counts of the simulated device; times are medians over the turns.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.table import finish, show

HERE = Path(__file__).resolve().parents[1]
CASES = {
    "slow_data": "a dataset that takes 5 ms an item, four loader workers; elapsed",
    "tiny_mlp": "a tiny MLP",
    "mlp": "partial exchange",
    "batch_norm": "the same with BatchNorm",
    "gradients": "the same of gradients",
    "recipe": "the same with the recipe",
    "scaffold": "a SCAFFOLD round of five steps",
    "large_cpu": "25 million weights in 16 parts, int8; CPU",
    "large": "the same on the device",
    "recipe_on_cpu": "the recipe at 128 pixels; CPU",
}
# As a script it would find the modules of this folder first.
RUN = f"import runpy; runpy.run_path({str(HERE / 'benchmarks' / 'device_cases.py')!r}, run_name='__main__')"
# A sixteenth leaves, and one arrives.
PARTS_INVOLVED = 2 / 16


def measure(checkout: Path, cases: list[str]) -> dict[str, dict[str, float]]:
    """The figures of each case. The allocator's limits are of a process, so the recipe has one of its own."""
    found = {}
    for some in ([one for one in cases if one != "recipe_on_cpu"], [one for one in cases if one == "recipe_on_cpu"]):
        if some:
            command = [sys.executable, "-c", RUN, *some]
            environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
            done = subprocess.run(command, cwd=checkout, env=environment, stdout=subprocess.PIPE, text=True, check=True)
            found |= json.loads(done.stdout.splitlines()[-1])
    return found


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("before", type=Path, help="an earlier checkout")
    parser.add_argument("--only", nargs="+", choices=CASES, default=list(CASES), metavar="CASE", help=", ".join(CASES))
    parser.add_argument("--turns", type=int, default=3)
    options = parser.parse_args(arguments)
    sides = {"now": HERE, "before": options.before.resolve()}
    turns: dict[str, list] = {side: [] for side in sides}
    for turn in range(options.turns):
        for side in sorted(sides, reverse=bool(turn % 2)):
            turns[side].append(measure(sides[side], options.only))

    def median(side: str, case: str, figure: str, over: str = "") -> float:
        return statistics.median(one[case][figure] / (one[case][over] if over else 1) for one in turns[side])

    rows = []
    for case in options.only:
        figures = turns["now"][0][case]
        for figure in (one for one in figures if not one.startswith("plain")):
            plain = {"plain loop": median("now", case, f"plain {figure}")} if f"plain {figure}" in figures else {}
            both = {side: median(side, case, figure) for side in ("before", "now")}
            rows.append({"case": CASES[case], "figure": figure, **plain, **both})
    show("A step", rows)

    def outside(case: str) -> float:
        return median("now", case, "outside ms") / median("before", case, "outside ms")

    limits = [
        ("slow_data", "over a DataLoader", lambda case: median("now", case, "ms", "plain ms"), 1.1),
        ("tiny_mlp", "over the plain loop", lambda case: median("now", case, "ratio"), 1.15),
        ("large", "bytes over the parts'", lambda case: median("now", case, "models copied") / PARTS_INVOLVED, 2),
        *((case, "time outside, over before", outside, 1 / 3) for case in ("large_cpu", "large")),
        *(
            (case, "waits", lambda case: median("now", case, "waits"), 1)
            for case in ("mlp", "batch_norm", "gradients", "recipe")
        ),
    ]
    values = [(f"{case}: {name}", of(case), limit) for case, name, of, limit in limits if case in options.only]
    return finish("busy_device", [(*bar, bar[1] <= bar[2]) for bar in values], {"turns": turns})


if __name__ == "__main__":
    sys.exit(main())
