"""The page of the library names all algorithms, and the defaults of their settings."""

import functools
import re
from pathlib import Path

import msgspec
import pytest
import yaml

from degan.settings.algorithms import library_names
from tests.degan.library.teams import settings_of

ROOT = Path(__file__).parents[3]
SECTION = (ROOT / "docs/modes/index.md").read_text().partition("\n## Algorithm library\n")[2].partition("\n## ")[0]
ROWS = dict(re.findall(r"^\| `(\w+)` \|(.*)$", SECTION, re.MULTILINE))


def test_the_page_has_every_algorithm():
    assert sorted(ROWS) == library_names()


@pytest.mark.parametrize("name", library_names())
def test_the_defaults_on_the_page_are_those_of_the_settings(name):
    mode = settings_of(name, "gan").mode
    shown = re.findall(r"`([\w.]+): ([^`]+)`", ROWS[name])
    assert {key: functools.reduce(dict.get, key.split("."), msgspec.to_builtins(mode)) for key, _ in shown} == {
        key: yaml.safe_load(value) for key, value in shown
    }
    own = set(mode.__struct_fields__) - set(type(mode).__base__.__struct_fields__)
    assert own <= {key for key, _ in shown}
