"""Superseded experiments still load, but no list offers them."""

from __future__ import annotations

import re

import pytest

import degan.settings
from degan.cli import completion
from degan.compat.earlier_experiments import SUPERSEDED
from degan.errors import UsageError


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", sorted(SUPERSEDED))
def test_an_old_name_loads(name):
    assert degan.settings.load(name).name == name.removesuffix("-parameters")


def test_the_error_and_the_completion_offer_only_current_names(monkeypatch, capsys):
    with pytest.raises(UsageError) as refusal:
        degan.settings.load("no-such")
    # The commands' options take seconds to collect, and do not matter here.
    monkeypatch.setattr("launch.commands.COMMANDS", {})
    assert completion.main(["bash"]) == 0

    for listing in (str(refusal.value), capsys.readouterr().out):
        words = set(re.findall(r"[\w/-]+", listing))
        assert {"smoke", "digits-fegan"} <= words and not words & SUPERSEDED
