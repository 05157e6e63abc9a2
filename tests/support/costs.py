"""`python -m tests.support.costs FILE` lists the tests and the files that took the most CPU time.

As a pytest plugin, `--costs FILE` records that time: a line for each set-up, call and teardown, with the children that
ended in it, and one for each fork of `tests.support.commands`. A fork that is killed records nothing.

PYTEST_DONT_REWRITE: the command server is imported before this plugin is registered.
"""

import argparse
import collections
import os
from pathlib import Path

VARIABLE = "DEGAN_TEST_COSTS"
COLLECTION = "(collection)"


def cpu_s() -> float:
    """The CPU time of this process, and of the children that it has waited for."""
    return sum(os.times()[:4])


def record(test: str, phase: str, seconds: float) -> None:
    if VARIABLE in os.environ:
        with open(os.environ[VARIABLE], "a", encoding="utf-8") as file:
            file.write(f"{seconds:.2f}\t{phase}\t{test}\n")


def record_fork() -> None:
    test, _, _ = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")
    record(test, "forks", cpu_s())


class Recorder:
    def __init__(self):
        self._last_s = 0.0

    def _lap(self, test: str, phase: str) -> None:
        began_s = self._last_s
        self._last_s = cpu_s()
        record(test, phase, self._last_s - began_s)

    def pytest_collection_finish(self):
        self._lap(COLLECTION, "collection")

    def pytest_runtest_makereport(self, item, call):
        self._lap(item.nodeid, call.when)


def pytest_addoption(parser):
    parser.addoption("--costs", type=Path, metavar="FILE", help="record each test's CPU time in this file")


def pytest_configure(config):
    if (file := config.option.costs) is None:
        return
    if not hasattr(config, "workerinput"):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(b"")
        os.environ[VARIABLE] = str(file.resolve())
    config.pluginmanager.register(Recorder())


def summary(lines: list[str], count: int) -> str:
    totals = {name: collections.Counter() for name in ("phases", "files", "tests")}
    for line in lines:
        seconds, phase, test = line.split("\t", 2)
        totals["phases"][phase] += float(seconds)
        totals["files"][test.partition("::")[0]] += float(seconds)
        totals["tests"][test] += float(seconds)

    rows = [f"== {totals['phases'].total():.0f} CPU-seconds in all"]
    for name, total in totals.items():
        rows += [f"== the costliest {name}", *(f"{seconds:8.1f} s  {one}" for one, seconds in total.most_common(count))]
    return "\n".join(rows)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.support.costs", description=__doc__.splitlines()[0])
    parser.add_argument("file", type=Path)
    parser.add_argument("--count", type=int, default=25)
    arguments = parser.parse_args()
    print(summary(arguments.file.read_text(encoding="utf-8").splitlines(), arguments.count))
