"""The time of an exact mean on thin links, beside other systems: `python -m benchmarks.all_reduce.links`.

Each worker has a network namespace, whose link is shaped in both directions, and degan's has its Redis in it. All
systems stay connected, and take turns round by round. A round lasts from a common start until the last worker has the
mean, which is then checked. A time is the median of the turns, and a ratio the median of the turns' ratios. `M` is what
a link has delivered in a round, with all headers, over the vector's bytes.

hivemind and torchft have virtual environments of their own: build/hivemind and build/torchft, or where `--hivemind` and
`--torchft` name their Pythons. A system without one is left out, which is said.
"""

import argparse
import contextlib
import statistics
import sys
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.all_reduce.averagers import SYSTEMS
from benchmarks.all_reduce.team import Team, team
from benchmarks.support import processes
from benchmarks.support.namespaces import Namespaces, namespaces
from benchmarks.support.table import finish, show

SEPARATE = ("hivemind", "torchft")
# The rounds in which a system learns a link's rate.
WARM = 3
# On a shaped link: the most that the all-reduce may take, over a rival's time.
LIMITS = {"gloo": 1.3, "hivemind": 1.0}


def parser() -> argparse.ArgumentParser:
    found = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    found.add_argument("--workers", type=processes.at_least(2), default=8)
    found.add_argument("--values", type=processes.at_least(1), default=1_000_000)
    found.add_argument("--mbit", type=processes.at_least(0), nargs="+", default=[0, 100, 20], help="0 is not shaped")
    found.add_argument("--turns", type=processes.at_least(1), default=5)
    found.add_argument("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    for name in SEPARATE:
        there = ROOT / "build" / name / "bin" / "python"
        usual = there if there.exists() else None
        found.add_argument(f"--{name}", type=Path, metavar="PYTHON", default=usual, help=f"a Python with {name}")
    return found


def measure(teams: dict[str, Team], wire: Namespaces, turns: int) -> tuple[dict[str, list[float]], dict[str, float]]:
    """By system: the seconds of each turn, and the median bytes that a link has delivered in one."""
    for group in teams.values():
        for _ in range(WARM):
            group.round_s()

    took_s: dict[str, list[float]] = {system: [] for system in teams}
    delivered: dict[str, list[float]] = {system: [] for system in teams}
    for _ in range(turns):
        for system, group in teams.items():
            before = wire.delivered_bytes()
            took_s[system].append(group.round_s())
            delivered[system].append((wire.delivered_bytes() - before) / wire.count)
    return took_s, {system: statistics.median(sizes) for system, sizes in delivered.items()}


def ratio(ours: list[float], theirs: list[float]) -> float:
    return statistics.median(one / other for one, other in zip(ours, theirs, strict=True))


def pythons(options: argparse.Namespace) -> dict[str, Path]:
    """The Python of each system that can run."""
    found = {}
    for system in options.systems:
        python = vars(options).get(system, Path(sys.executable))
        if python is None:
            print(f"{system} is left out: install it into build/{system}, or give --{system} PYTHON")
        elif python.is_file():
            found[system] = python
        else:
            parser().error(f"--{system}: there is no {python}; name the Python of its virtual environment")
    return found


def main() -> int:
    options = parser().parse_args()
    systems = pythons(options)
    processes.end_tidily()

    rows: list[dict[str, Any]] = []
    bars = []
    with namespaces(options.workers) as wire, processes.new_folder() as folder, contextlib.ExitStack() as stack:
        servers = [processes.redis_server(folder / f"r{k}", wire.address(k), wire.prefix(k)) for k in range(wire.count)]
        urls = [stack.enter_context(server).url for server in servers]
        teams = {
            system: stack.enter_context(team(system, wire.count, options.values, folder, urls, wire, python))
            for system, python in systems.items()
        }
        for mbit in options.mbit:
            wire.shape(mbit or None)
            link = f"{mbit} Mbit/s" if mbit else "not shaped"
            took_s, delivered = measure(teams, wire, options.turns)
            for system, times in took_s.items():
                row = {"link": link, "system": system, "version": teams[system].version, "s": statistics.median(times)}
                rows.append(
                    row | {"least": min(times), "most": max(times), "M": delivered[system] / 4 / options.values}
                )
                if "all_reduce" in took_s:
                    share = rows[-1]["all_reduce over it"] = ratio(took_s["all_reduce"], times)
                    if mbit and system in LIMITS:
                        bars.append(
                            (f"all_reduce over {system}, {link}", share, LIMITS[system], share <= LIMITS[system])
                        )
    show(f"a mean of {options.values:,} values among {options.workers} workers", rows)
    return finish("all_reduce.links", bars, {"workers": options.workers, "values": options.values, "rows": rows})


if __name__ == "__main__":
    sys.exit(main())
