"""The examples use public names only."""

import ast
import importlib

import pytest

from tests.support.wheels import ROOT

EXAMPLES = ROOT / "examples"
PUBLIC = "degan", "degan.algorithms", "peers.averaging"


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
