"""The messages of `peers` name settings for a user of degan, and arguments for a user of `peers`."""

import ast
import re
from pathlib import Path

import pytest
import redis

import peers
from degan.settings.peers_wording import SITE_FIXES, TERMS, degan_wording
from degan.utils.command_names import INVITED
from peers.bus.redis.diagnosis import CONNECTION_ERRORS, SERVER_ERRORS, bus_error
from peers.doctor.checkup import OWN_NODE_CHECKS
from peers.errors import DuplicateError

WRONG_PASSWORD = redis.ResponseError("WRONGPASS invalid username-password pair for {urls} `run`")


def test_an_error_has_one_code_and_the_words_of_its_reader(monkeypatch):
    with degan_wording():
        of_degan = bus_error("reading", WRONG_PASSWORD)
    monkeypatch.setenv(INVITED, "")
    with degan_wording():
        of_site = bus_error("reading", WRONG_PASSWORD)
    plain = bus_error("reading", WRONG_PASSWORD)
    assert "password in `peers`" in str(of_degan) and "password in `urls`" in str(plain)
    assert str(of_site).endswith(SITE_FIXES["wrong_password"])
    for error in (of_degan, of_site, plain):
        assert error.code == "wrong_password" and str(WRONG_PASSWORD) in str(error)


def test_a_duplicate_has_its_fields():
    with degan_wording():
        error = DuplicateError(2, "host/boot", 77)
    assert (error.code, error.worker, error.pid) == ("duplicate", 2, 77) and str(error).endswith("--takeover")


def test_the_words_last_until_the_last_of_two_overlapping_workers_ends():
    first, second = degan_wording(), degan_wording()
    first.__enter__()
    with second:
        first.__exit__(None, None, None)
        assert "--takeover" in str(DuplicateError(2, "host", 77))
    assert "`take_over`" in str(DuplicateError(2, "host", 77))


def test_each_fix_of_a_site_is_for_a_code_that_exists():
    checks = [check.__name__ for check in OWN_NODE_CHECKS]
    assert SITE_FIXES.keys() <= {
        DuplicateError.code,
        *checks,
        *(one.code for one in (SERVER_ERRORS | CONNECTION_ERRORS).values()),
    }


@pytest.mark.slow
def test_each_argument_in_a_message_has_a_setting_and_none_is_spelled_out():
    """But in the modules that only the users of `peers.averaging` reach."""
    asked, spelled = set(), []
    for file in Path(peers.__file__).parent.rglob("*.py"):
        if file.name in ("averaging.py", "averaging_arguments.py", "tensors.py", "wording.py"):
            continue
        nodes = list(ast.walk(ast.parse(file.read_text())))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "term":
                asked.add(node.args[0].value)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
                asked.update(re.findall(r"\{(\w+)\}", node.value) if file.name in ("diagnosis.py", "errors.py") else ())
                spelled += [(file.name, name) for name in re.findall(r"`(\w+)`", node.value) if name in TERMS]
    assert not spelled and asked == TERMS.keys()
