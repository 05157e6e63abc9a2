"""`python -m tests.simulator SEED` prints one timeline; `python -m tests.simulator FIRST STOP` searches a range."""

import argparse
import multiprocessing
import sys

from tests.simulator.scenario import draw
from tests.simulator.simulation import Simulation


def violation(seed):
    try:
        Simulation(draw(seed)).run()
    except Exception as error:
        scenario = draw(seed)
        kinds = ", ".join(fault.kind for fault in scenario.faults)
        return f"seed {seed} ({scenario.options['route']}; {kinds}): {(str(error) or repr(error)).splitlines()[0]}"
    return None


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.simulator", description=__doc__)
    parser.add_argument("first", type=int)
    parser.add_argument("stop", type=int, nargs="?")
    options = parser.parse_args()
    if options.stop is None:
        print(draw(options.first), *Simulation(draw(options.first)).run().timeline, sep="\n")
        return 0

    failures = 0
    with multiprocessing.Pool() as pool:
        for line in filter(None, pool.imap(violation, range(options.first, options.stop))):
            print(line, flush=True)
            failures += 1
    print(f"{failures} of {options.stop - options.first} seeds violate an invariant")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
