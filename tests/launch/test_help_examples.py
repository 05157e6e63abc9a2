"""Each command's `--help` names it `degan COMMAND`, and ends with an example that its parser accepts."""

import argparse
import shlex

import pytest

from degan.utils.help_examples import EXAMPLES
from launch import commands


class Parsed(BaseException):
    """Stops a command once its arguments are parsed."""


def test_each_example_belongs_to_a_command():
    assert EXAMPLES.keys() == commands.COMMANDS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", commands.COMMANDS)
def test_the_example_of_the_help_parses(name, capsys, monkeypatch):
    with pytest.raises(SystemExit, match="0"):
        commands.main([name, "--help"])
    text = capsys.readouterr().out
    assert text.startswith(f"usage: degan {name} ")
    words = shlex.split(text.partition("\nexample:\n")[2].partition(" >> ")[0])
    assert words[:2] == ["degan", name]

    parse_args = argparse.ArgumentParser.parse_args

    def parse_and_stop(parser, *arguments):
        parse_args(parser, *arguments)
        raise Parsed

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_and_stop)
    with pytest.raises(Parsed):
        commands.main(words[1:])
