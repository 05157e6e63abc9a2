"""`python -m tests.mutants [TABLE ...]`: put each mutant into a copy of the code and see its tests fail.

A table is the name of a module in this folder (all of them without an argument) or the path of a Python file with
`MUTANTS`. First every mutant must fit the code, and the named tests must pass on the code as it is. Then each mutant
is applied to a copy and gets its own process, forked from one that has torch loaded. Only tests that CI runs
count, and the quick ones run first. Exit code 0: all mutants but the harmless ones are killed.
"""

import argparse
import contextlib
import gc
import importlib.util
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from tests.mutants.mutant import Mutant
from tests.support import commands, share

HERE = Path(__file__).parent
ROOT = HERE.parent.parent
NOT_TABLES = ("__init__", "__main__", "mutant")
PACKAGES = ("config", "degan", "launch", "peers", "tests")
NOT_COPIED = (".*", "*.egg-info")
NOT_COPIED_AT_THE_TOP = ("build", "runs")
# The limit is for all tests of one mutant; a mutant that makes them hang is killed.
LIMIT_S = 600.0
# The packages that the tests load and no mutant changes. One load for all saves each mutant some seconds.
PRELOAD = (
    *("numpy", "scipy.linalg", "msgspec", "msgpack", "yaml", "rich.live", "redis", "pytest"),
    *("sklearn.datasets", "safetensors.torch", "torch", "torch._dynamo", "torchvision", "torchmetrics", "PIL.Image"),
    *("hypothesis.strategies", "jinja2", "cryptography.x509", "scipy.stats", "starlette.applications"),
)
PASSED = 0
# By the child's exit code. The codes of pytest itself end at 5.
KILLED_BY = {"quick": 10, "slow": 11}
STATES = {PASSED: "survived"} | {code: tier for tier, code in KILLED_BY.items()}


@dataclass
class Outcome:
    """The end of a mutant: the tier that kills it, `hangs` (also killed), `survived`, or `broken` (no test ran)."""

    mutant: Mutant
    state: str
    seconds: float
    log: Path

    @property
    def is_killed(self) -> bool:
        return self.state in (*KILLED_BY, "hangs")


class QuickFirst:
    """A pytest plugin that runs the quick tier first and records the tier of the first failure."""

    def __init__(self) -> None:
        self.failed_tier = ""
        self._tiers: dict[str, str] = {}

    def pytest_collection_finish(self, session) -> None:
        self._tiers = {item.nodeid: "slow" if item.get_closest_marker("slow") else "quick" for item in session.items}
        session.items.sort(key=lambda item: self._tiers[item.nodeid] != "quick")

    def pytest_runtest_logreport(self, report) -> None:
        if report.failed:
            self.failed_tier = self.failed_tier or self._tiers[report.nodeid]


def tables(names: list[str]) -> list[Mutant]:
    """All mutants of the named tables."""
    files = [HERE / f"{n}.py" if (HERE / f"{n}.py").is_file() else Path(n) for n in names]
    found: list[Mutant] = []
    for file in files or sorted(f for f in HERE.glob("*.py") if f.stem not in NOT_TABLES):
        spec = importlib.util.spec_from_file_location(f"mutants_{file.stem}", file)
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        found += module.MUTANTS
    return found


def run_tests(root: Path, copy: Path, tests: Iterable[str], log: Path) -> None:
    """Run pytest in the copy, in a forked child, and exit with its code."""
    os.setsid()
    handle = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    for standard in (1, 2):
        os.dup2(handle, standard)
    os.chdir(copy)
    os.environ["PYTHONPATH"] = str(copy)
    sys.path[:] = [str(copy), *(p for p in sys.path if Path(p or ".").resolve() not in (root, copy))]
    for name in [n for n in sys.modules if n.partition(".")[0] in PACKAGES]:
        del sys.modules[name]
    import pytest

    order = QuickFirst()
    # pytest would warn about each plugin that the preloaded packages have imported.
    os.environ["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    plugins = ("-p", "pytest_timeout", "-p", "no:cacheprovider")
    # In the shared folder pytest deletes earlier runs' files at its end, which can take minutes and count as a hang.
    files = log.with_name(str(os.getpid()))
    options = ("-x", "-q", "-m", "not release", "--timeout=180", f"--basetemp={files}")
    code = pytest.ExitCode.INTERNAL_ERROR
    try:
        code = pytest.main([*options, *plugins, *tests], plugins=[order])
    except Exception:
        # A failed test can leave a socket open, and pytest raises the warning about it at its end.
        traceback.print_exc()
    sys.stdout.flush()
    shutil.rmtree(files, ignore_errors=True)
    os._exit(KILLED_BY.get(order.failed_tier, int(code)))


def left_out(root: Path):
    """The `ignore` of `shutil.copytree` for a repository."""
    everywhere, at_the_top = (shutil.ignore_patterns(*p) for p in (NOT_COPIED, NOT_COPIED_AT_THE_TOP))
    return lambda folder, names: (
        everywhere(folder, names) | (at_the_top(folder, names) if Path(folder) == root else set())
    )


def copy_of(root: Path, scratch: Path) -> Path:
    copy = Path(tempfile.mkdtemp(dir=scratch)).resolve()
    return shutil.copytree(root, copy, ignore=left_out(root), dirs_exist_ok=True)


def restore(root: Path, copy: Path, mutant: Mutant) -> None:
    """Undo a mutant. Its bytecode goes too: Python would accept it for another source of that size and second."""
    shutil.copy2(root / mutant.path, copy / mutant.path)
    Path(importlib.util.cache_from_source(str(copy / mutant.path))).unlink(missing_ok=True)


def start(root: Path, copy: Path, tests: Iterable[str], log: Path) -> int:
    """Fork a child that runs the tests in the copy; returns its pid."""
    sys.stdout.flush()
    pid = os.fork()
    if pid:
        return pid
    try:
        run_tests(root, copy, tests, log)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(70)


def end_group(pid: int) -> None:
    """End all processes that the child has left running."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def run(root: Path, mutants: list[Mutant], jobs: int, log_line=print) -> list[Outcome]:
    """Run every mutant's tests; returns the outcomes in order. The logs stay."""
    scratch = Path(tempfile.mkdtemp(prefix="mutants-"))
    idle = [copy_of(root, scratch) for _ in mutants[:jobs]]
    waiting, running, done = list(mutants), {}, {}
    while waiting or running:
        while waiting and idle:
            mutant, copy, log = waiting.pop(0), idle.pop(), scratch / f"{len(done) + len(running)}.log"
            mutant.apply(copy)
            running[start(root, copy, mutant.tests.split(), log)] = (mutant, copy, log, time.monotonic())
        pid, status = os.waitpid(-1, os.WNOHANG)
        for late in [p for p, (*_, began) in running.items() if time.monotonic() - began > LIMIT_S]:
            end_group(late)
        if pid not in running:
            time.sleep(0.02)
            continue
        mutant, copy, log, began = running.pop(pid)
        end_group(pid)
        seconds = time.monotonic() - began
        code = os.waitstatus_to_exitcode(status)
        state = STATES.get(code, "hangs" if seconds > LIMIT_S else "broken")
        done[mutant.name] = Outcome(mutant, state, seconds, log)
        restore(root, copy, mutant)
        idle.append(copy)
        log_line(f"{state:8} {seconds:5.1f} s  {mutant.name}" + (f"  ({mutant.harmless})" if mutant.harmless else ""))
    for copy in idle:
        shutil.rmtree(copy, ignore_errors=True)
    return [done[mutant.name] for mutant in mutants]


def is_sound(root: Path, mutants: list[Mutant]) -> bool:
    """Whether the named tests pass on the code as it is."""
    scratch = Path(tempfile.mkdtemp(prefix="mutants-"))
    log = scratch / "unchanged.log"
    pid = start(root, copy_of(root, scratch), sorted({test for m in mutants for test in m.tests.split()}), log)
    _, status = os.waitpid(pid, 0)
    end_group(pid)
    if os.waitstatus_to_exitcode(status) != PASSED:
        print(log.read_text(encoding="utf-8"))
        return False
    shutil.rmtree(scratch, ignore_errors=True)
    return True


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__.splitlines()[0])
    parser.add_argument("tables", nargs="*", metavar="TABLE", help="a module of tests/mutants, or a Python file")
    parser.add_argument("--only", metavar="TEXT", help="only mutants with this text in their name or file")
    parser.add_argument("--share", **share.OPTION)
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="how many at once")
    parser.add_argument("--root", type=Path, default=ROOT, help="the code to mutate")
    parser.add_argument("--unchecked", action="store_true", help="do not run the tests on the code as it is first")
    parser.add_argument("--fit", action="store_true", help="only check that the mutants fit the code")
    arguments = parser.parse_args(argv)
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    mutants = [m for m in tables(arguments.tables) if not arguments.only or arguments.only in f"{m.name} {m.path}"]
    mutants = mutants[arguments.share]
    root = arguments.root.resolve()
    problems = [f"{mutant.name}: {problem}" for mutant in mutants if (problem := mutant.problem(root))]
    problems += [f"{name}: two mutants have this name" for name, n in Counter(m.name for m in mutants).items() if n > 1]
    if problems or arguments.fit:
        print(*problems, f"{len(mutants) - len(problems)} of {len(mutants)} mutants fit the code", sep="\n")
        return 1 if problems else 0

    for name in PRELOAD if root == ROOT else ("pytest",):
        with contextlib.suppress(ImportError):
            importlib.import_module(name)
    # No fork's garbage collector walks the loaded libraries.
    gc.freeze()
    if not arguments.unchecked and not is_sound(root, mutants):
        print("the tests do not pass on the code as it is; nothing was mutated")
        return 1
    outcomes = run(root, mutants, arguments.jobs)
    counted = [o for o in outcomes if not o.mutant.harmless]
    killed = sum(o.is_killed for o in counted)
    wrong = [o for o in outcomes if o.state == "broken" or o.is_killed == bool(o.mutant.harmless)]
    for outcome in wrong:
        print(f"{outcome.state}: {outcome.mutant.name} ({outcome.mutant.path}); see {outcome.log}")
    quick, harmless = sum(o.state == "quick" for o in counted), len(outcomes) - len(counted)
    print(f"{killed} of {len(counted)} mutants killed, {quick} by the quick tier; {harmless} harmless")
    return 1 if wrong else 0


if __name__ == "__main__":
    # The server has loaded no code of the product, so all mutants share it.
    with commands.serving():
        sys.exit(main(sys.argv[1:]))
