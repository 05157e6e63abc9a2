"""The command line of `benchmarks.large_model`."""

from __future__ import annotations

import sys

import pytest

from benchmarks.large_model.__main__ import main


@pytest.mark.parametrize(
    "words",
    [["speed"], ["traffic", "--workers", "1"], ["links", "--turns", "0"], ["links", "--hivemind", "/no/python"]],
)
def test_odd_words_are_refused(words, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["large_model", *words])
    with pytest.raises(SystemExit) as raised:
        main()
    assert raised.value.code == 2 and words[-1] in capsys.readouterr().err.splitlines()[-1]
