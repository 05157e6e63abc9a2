"""Hints name degan's commands as the person calls them."""

import errno

import pytest

from degan.core.job import failures
from degan.errors import UsageError
from degan.utils.command_names import INVITED, VARIABLE, program


def test_a_message_is_not_rewritten(monkeypatch):
    monkeypatch.setenv(VARIABLE, "degan")
    text = "your function `run` fails: cannot start python -m launch"
    assert str(UsageError(text)) == text


def test_a_command_to_paste_begins_as_the_user_has_called_degan(monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)
    assert program() == ["degan"]
    monkeypatch.setenv(VARIABLE, "python -m degan")
    assert program() == ["python", "-m", "degan"]


@pytest.mark.parametrize("is_site", [False, True])
def test_only_a_worker_that_has_the_option_is_told_to_resume_with_it(is_site, monkeypatch):
    if is_site:
        monkeypatch.setenv(INVITED, "")
    assert ("--resume" in failures.explain(OSError(errno.ENOSPC, "full", "file"))) != is_site
