"""The one table of commands: both names of the program have all of them, with help and with hints."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from degan.__main__ import main as degan
from degan.utils.installing import install_command
from degan.utils.signatures import signature_of
from launch import commands
from launch.__main__ import main as launch
from launch.commands import COMMANDS

ROOT = Path(__file__).parent.parent.parent
BOTH = pytest.mark.parametrize("main", [degan, launch])
FUNCTIONS = [name for name, command in COMMANDS.items() if ":" in command.target]


def help_of(main, name: str, capsys) -> str:
    with pytest.raises(SystemExit) as ending:
        main([name, "--help"])
    assert ending.value.code == 0
    return capsys.readouterr().out


@BOTH
def test_the_list_has_every_command_and_fits_a_terminal(main, capsys):
    assert main(["--help"]) == 0
    listed = capsys.readouterr().out
    assert re.findall(r"^  (\w+)  ", listed, re.MULTILINE) == list(COMMANDS)
    assert max(map(len, listed.splitlines())) <= 80
    for words, code in (([], 2), (["help"], 0), (["-h"], 0)):
        assert main(words) == code and capsys.readouterr().out == listed
    assert main(["--version"]) == 0 and capsys.readouterr().out.startswith("degan 0.")


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_has_the_same_help_under_both_names(name, capsys):
    text = help_of(degan, name, capsys)
    assert name in text.splitlines()[0] and text == help_of(launch, name, capsys)
    assert help_of(lambda words: degan(["help", name]), name, capsys) == text


@pytest.mark.parametrize("name", FUNCTIONS)
def test_the_function_of_a_command_takes_its_options(name):
    given = {action.dest for action in commands.build_parsers()[1][name]._actions} - {"help", "quiet", "log_json"}
    signature = signature_of(commands.import_command(name))
    signature.bind(**dict.fromkeys(given | {"log", "command_line"} & signature.parameters.keys()))


@pytest.mark.parametrize("name", ["compare", "doctor"])
def test_a_module_takes_the_options_that_the_table_lists(name, capsys):
    listed = set(re.findall(r"--[a-z-]+", commands.build_parsers()[1][name].format_usage()))
    assert len(listed) > 2 and listed <= set(re.findall(r"--[a-z-]+", help_of(launch, name, capsys)))


@BOTH
@pytest.mark.parametrize(
    ("typed", "hint"), [("generat", "did you mean 'generate'? "), ("LOCAL", "did you mean 'local'? "), ("xyz", "")]
)
def test_a_mistyped_command_is_one_line(main, typed, hint, capsys):
    assert main([typed, "smoke"]) == 2
    assert capsys.readouterr() == ("", f"degan: no command {typed!r}; {hint}--help lists them\n")


@pytest.mark.parametrize(
    ("words", "right"),
    [(["local", "smoke", "--worker", "2"], "--workers"), (["generate", "a", "--out=b", "--cont"], "--count")],
)
def test_a_mistyped_option_is_one_line(words, right, capsys):
    with pytest.raises(SystemExit) as ending:
        launch(words)
    (line,) = capsys.readouterr().err.splitlines()
    assert ending.value.code == 2 and words[0] in line and f"did you mean {right}?" in line


@pytest.mark.costly
def test_a_missing_package_is_one_line_with_its_extra():
    code = "import sys; sys.modules['uvicorn'] = None; import launch.commands as c; sys.exit(c.main(['dashboard']))"
    ended = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True)
    assert ended.returncode == 2
    assert ended.stderr == f"error: dashboard needs the package uvicorn; {install_command('dashboard')}\n"


@pytest.mark.costly
def test_no_command_of_the_launcher_loads_torch():
    code = f"import sys; from launch import commands as c; [*map(c.import_command, {FUNCTIONS})]; "
    code += "import degan.features.study.organiser.queue_status"
    ended = subprocess.run([sys.executable, "-c", f"{code}; sys.exit('torch' in sys.modules)"], cwd=ROOT)
    assert ended.returncode == 0


def test_windows_is_named_as_the_cause(monkeypatch, capsys):
    monkeypatch.setattr(sys, "platform", "win32")
    assert commands.main(["join", "hamburg.invite"]) == 2 and commands.main(["--version"]) == 0
    assert "WSL" in capsys.readouterr().err
