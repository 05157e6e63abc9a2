"""The API reference lists every public name. `test_site.py` checks the built pages, with the members of classes."""

import importlib
import re
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs"
MODULES = ("degan", "degan.algorithms", "peers.averaging")
# It stays importable, but no public call takes or returns one.
UNLISTED = {"peers.averaging.Route"}


def public_names(module: str) -> set[str]:
    return {f"{module}.{name}" for name in importlib.import_module(module).__all__} - UNLISTED


@pytest.mark.parametrize("module", MODULES)
def test_the_reference_lists_every_public_name(module):
    listed = re.findall(r"^::: (\S+)$", (DOCS / "api.md").read_text(encoding="utf-8"), re.MULTILINE)
    assert public_names(module) - set(listed) == set()
