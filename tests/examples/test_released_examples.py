"""A user's copy of an example of any release still runs, and today's examples use public names only.

tests/golden/examples has the digest of each released file. RELEASE.diff makes that release's files from those of the
next one, or from today's. After you change an example, write the newest again:

    git diff -U1 --diff-filter=M --relative=examples -R RELEASE > tests/golden/examples/RELEASE.diff

A file with the code of today's is left to the other tests of the examples.
"""

from __future__ import annotations

import ast
import hashlib
import importlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from degan.example_files import two_intervals
from tests.support.wheels import CHECKOUT_PATH, ROOT, clean

EXAMPLES, STORED = ROOT / "examples", ROOT / "tests" / "golden" / "examples"
# The release, the digest and the name of each file, newest release first. 0c089ba had no examples.
FILES = [line.split() for line in (STORED / "digests.txt").read_text().splitlines()]
PUBLIC = "degan", "degan.algorithms", "peers.averaging"
STARTS = ["--starts", "1"]
# The files whose code differs from today's: their arguments, and a text of their output.
CHANGED = {
    ("f5105e24", "regression.py"): ([], "mae"),
    ("f5105e24", "two_intervals.py"): (STARTS, "coevolution, parallel"),
    ("574a46d5", "two_intervals.py"): (STARTS, "degan.research: the old name of degan.features"),
    ("ce9a209", "two_intervals.py"): (STARTS, "degan.coevolution: the old name of"),
    ("ce9a209", "federated_classifier.py"): ([], "% of the pictures that nobody trained on"),
}


@pytest.fixture(scope="module")
def released(tmp_path_factory) -> Path:
    """A folder with the examples of each release."""
    home, newer = tmp_path_factory.mktemp("released"), EXAMPLES
    outside_of_git = os.environ | {"GIT_CEILING_DIRECTORIES": str(home)}
    for release in dict.fromkeys(release for release, _, _ in FILES):
        newer = shutil.copytree(newer, home / release, ignore=shutil.ignore_patterns("__pycache__"))
        subprocess.run(["git", "apply", STORED / f"{release}.diff"], cwd=newer, env=outside_of_git, check=True)
    return home


def code_of(file: Path) -> str:
    """The code after the docstring. It lacks `labels=` of degan's calls, which the upgrade notes tell users to add."""
    tree = ast.parse(file.read_text())
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func).startswith("degan."):
            node.keywords = [one for one in node.keywords if one.arg != "labels"]
    return "\n".join(map(ast.unparse, tree.body[1:]))


@pytest.mark.slow
def test_the_stored_examples_are_the_released_ones_and_each_that_has_changed_is_run(released):
    seen = {code_of(file) for file in EXAMPLES.rglob("*.py")}
    changed = set()
    for release, digest, name in FILES:
        file = released / release / name
        assert hashlib.sha256(file.read_bytes()).hexdigest().startswith(digest), f"{name}: write {release}.diff again"
        if code_of(file) not in seen:
            changed.add((release, name))
            seen.add(code_of(file))
    assert changed == CHANGED.keys()


@pytest.mark.slow
@pytest.mark.parametrize(("release", "name"), CHANGED)
def test_a_released_example_runs_unchanged(released, release, name, tmp_path, capsys):
    words, text = CHANGED[release, name]
    command = [sys.executable, shutil.copy(released / release / name, tmp_path), *words]
    done = subprocess.run(command, cwd=tmp_path, env=clean(PYTHONPATH=CHECKOUT_PATH), capture_output=True, text=True)
    assert done.returncode == 0 and text in done.stdout + done.stderr, done.stdout + done.stderr
    if name == "two_intervals.py":
        two_intervals.main(words)
        assert done.stdout == capsys.readouterr().out


def test_a_moved_module_has_todays_objects_and_an_unknown_one_stays_unknown():
    old = importlib.import_module("degan.research.cellular.coevolution.population")
    assert old.Individual is importlib.import_module("degan.features.cellular.coevolution.population").Individual
    with pytest.raises(ModuleNotFoundError, match="degan.research.nothing"):
        importlib.import_module("degan.research.nothing")


def internal_names(source: str) -> list[str]:
    """What a file takes from degan's packages that is in no `__all__` of a public module."""
    used = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            used += [prefix + one.name for one in node.names]
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) in PUBLIC:
            used.append(ast.unparse(node))
    public = {*PUBLIC, *(f"{module}.{name}" for module in PUBLIC for name in importlib.import_module(module).__all__)}
    ours = "degan", "peers", "launch", "config"
    return [name for name in used if name.partition(".")[0] in ours and name not in public]


def test_the_examples_use_public_names_only():
    assert {file.name: found for file in EXAMPLES.rglob("*.py") if (found := internal_names(file.read_text()))} == {}


@pytest.mark.parametrize(
    "source", ["import degan.api", "from degan.algorithms import np", "from peers import bus", "degan.features.x"]
)
def test_an_internal_name_is_found(source):
    assert internal_names(source)
