"""The command lines of `benchmarks.all_reduce`."""

import sys

import pytest

from benchmarks.all_reduce import links, traffic


@pytest.mark.parametrize(
    ("module", "words"),
    [(traffic, ["--workers", "1"]), (links, ["--turns", "0"]), (links, ["--hivemind", "/no/python"])],
)
def test_invalid_options_are_refused(module, words, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [module.__name__, *words])
    with pytest.raises(SystemExit) as raised:
        module.main()
    assert raised.value.code == 2 and words[-1] in capsys.readouterr().err.splitlines()[-1]
