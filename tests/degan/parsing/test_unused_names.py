"""A name in a file of `--code` that looks like a part, and that nothing uses, gets a warning."""

import sys

import pytest

from degan import user_code

CLASSIFIER = "def classifier(): ...\n"
GAN = "def generator(): ...\ndef discriminator(): ...\n"
MAIN = "if __name__ == '__main__':\n    criterion(1, 2)\n"


@pytest.fixture
def warnings(tmp_path, caplog, monkeypatch):
    def of(text, listed=""):
        (tmp_path / "my.py").write_text(text)
        user_code.use(f"{tmp_path / 'my.py'}{listed}")
        return [line.removeprefix("my.py: ") for line in caplog.messages if line.startswith("my.py: ")]

    monkeypatch.setattr(sys, "path", list(sys.path))
    yield of
    user_code.give({})


@pytest.mark.parametrize(
    ("text", "name", "fix"),
    [
        (CLASSIFIER + "def optimizer(parameters): ...", "optimizer", "name it optimiser"),
        (CLASSIFIER + "criterion = 1\n" + MAIN, "criterion", "name it loss"),
        (CLASSIFIER + "from math import fabs as loss_fn\ndef train(): loss_fn()", "loss_fn", "name it loss"),
        (CLASSIFIER + "def metrcis(a, b): ...", "metrcis", "name it metrics"),
        (CLASSIFIER + "def at_snyc(point): ...", "at_snyc", "name it at_sync"),
        (CLASSIFIER + "scheduler = 1", "scheduler", "optimiser.schedule"),
        (GAN + "def loss(a, b): ...", "loss", "from the settings"),
        (GAN + "def optimiser(parameters): ...", "optimiser", "from the settings"),
        (GAN + "criterion = 1", "criterion", "from the settings"),
    ],
)
def test_an_unused_name_is_named_with_its_fix(text, name, fix, warnings):
    (line,) = warnings(text)
    assert line.startswith(f"{name} is not used") and fix in line


@pytest.mark.parametrize(
    "text",
    [
        CLASSIFIER + "criterion = 1\ndef helper(): criterion()\ndef loss(a, b): helper()",
        CLASSIFIER + "from os import path as datasets\ndef unrelated(): ...\nclass Dataset: ...",
        GAN + "def loss(): ...\ndef at_sync(point): loss()",
    ],
)
def test_names_that_are_used_or_unlike_a_part_pass(text, warnings):
    assert warnings(text) == []


def test_a_script_is_told_the_argument_and_may_use_a_name_itself(warnings):
    text = "class Net: ...\ncriterion = 1\ndef loss(a, b): ...\n" + MAIN
    assert warnings(text, ":classifier=Net") == ["loss is not used; give it as loss=loss"]
