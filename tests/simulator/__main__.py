"""`python -m tests.simulator SEED` prints its timelines; `python -m tests.simulator FIRST STOP` searches a range."""

import argparse
import dataclasses
import multiprocessing
import signal
import sys
from functools import partial

from tests.simulator.scenario import draw_all, draw_shipped
from tests.simulator.simulation import Simulation

# A thread that blocks on something real, or never blocks, stops the virtual clock.
MAX_WALL_S = 120
# The faults that the others may or may not know for certain.
DEATHS = {"restart", "slow_join", "failed_join", "blackout", "wipe", "empty"}


def simulate(scenario):
    def interrupt(*_):
        raise TimeoutError(f"no end after {MAX_WALL_S} real seconds")

    signal.signal(signal.SIGALRM, interrupt)
    signal.alarm(MAX_WALL_S)
    try:
        return Simulation(scenario).run()
    finally:
        signal.alarm(0)


def scenarios(seed, is_shipped_only):
    drawn = [*([] if is_shipped_only else draw_all(seed)), draw_shipped(seed)]
    return drawn + [dataclasses.replace(one, sees_deaths=True) for one in drawn if DEATHS.intersection(one.kinds)]


def violation(seed, is_shipped_only=False):
    try:
        for scenario in scenarios(seed, is_shipped_only):
            simulate(scenario)
    except Exception as error:
        kinds = ", ".join(fault.kind for fault in scenario.faults)
        name, route = (
            scenario.options.get("name", scenario.options.get("own", "Averaging")),
            scenario.options.get("route", "ring"),
        )
        return f"seed {seed} ({name}, {route}; {kinds}): {(str(error) or repr(error)).splitlines()[0]}"
    return None


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("stop", type=int, nargs="?")
    parser.add_argument("--shipped", action="store_true", help="only the exchanges of the demo and the recipes")
    options = parser.parse_args()
    if options.stop is None:
        for scenario in scenarios(options.first, options.shipped):
            print(scenario, *simulate(scenario).timeline, sep="\n")
        return 0

    failures, search = 0, partial(violation, is_shipped_only=options.shipped)
    with multiprocessing.get_context("fork").Pool() as pool:
        for line in filter(None, pool.imap(search, range(options.first, options.stop))):
            print(line, flush=True)
            failures += 1
    print(f"{failures} of {options.stop - options.first} seeds violate an invariant")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
