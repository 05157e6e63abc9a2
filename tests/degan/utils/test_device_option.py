"""What `--device` takes for the name of a device."""

import argparse

import pytest

from degan.utils.device_option import add_option


def parse(text):
    parser = argparse.ArgumentParser(exit_on_error=False)
    add_option(parser)
    return parser.parse_args(["--device", text]).device


@pytest.mark.parametrize("name", ["auto", "cpu", "cuda:1", "my_backend:0"])
def test_the_name_of_any_backend_is_taken(name):
    assert parse(name) == name


@pytest.mark.parametrize("text", ["", "0", "cuda:", "cuda:0,1"])
def test_other_text_is_refused(text):
    with pytest.raises(argparse.ArgumentError, match="--device"):
        parse(text)
