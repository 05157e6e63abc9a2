"""The hints for missing packages work however degan was installed."""

import configparser
import shlex
import sys

import pytest

from degan.utils.installing import EXTRAS, install_command
from tests.support.wheels import ROOT


@pytest.mark.parametrize("extra", EXTRAS)
def test_a_hint_installs_the_packages_of_its_extra_into_this_environment(extra, monkeypatch):
    monkeypatch.setattr(sys, "executable", "/my env/python")
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    packages = setup["options.extras_require"][extra].strip().splitlines()
    assert shlex.split(install_command(extra)) == ["/my env/python", "-m", "pip", "install", *packages]


def test_no_source_names_an_extra_of_degan():
    files = (file for package in ("degan", "launch", "peers") for file in (ROOT / package).rglob("*.py"))
    assert [file for file in files if "degan[" in file.read_text(encoding="utf-8")] == []
