"""Fixtures of the arena's tests."""

import pytest

from degan import user_code


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The working directory of a command, whose user code is forgotten afterwards."""
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    user_code.give({})
