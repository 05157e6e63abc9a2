"""The frame of all commands: exit codes, one line for an error, streams that are closed or that nobody reads."""

import argparse
import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from degan.errors import UsageError
from degan.utils import console

ROOT = Path(__file__).resolve().parents[3]


def raising(error: BaseException):
    def command() -> int:
        raise error

    return command


def test_the_command_gives_the_exit_code(capsys):
    assert console.run("x", lambda: print("done") or 5) == 5
    assert capsys.readouterr() == ("done\n", "")


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (UsageError("peers: redis://:sEcret@h is wrong"), 2, "x: peers: redis://:***@h is wrong\n"),
        (PermissionError(errno.EACCES, "Permission denied", "a/b"), 2, "x: a/b: Permission denied\n"),
        (PermissionError(errno.EACCES, "Permission denied", b"a\xff"), 2, "x: b'a\\xff': Permission denied\n"),
        (OSError(errno.ENOSPC, "No space left on device"), 2, "x: No space left on device\n"),
        (OSError("odd"), 2, "x: odd\n"),
        (IsADirectoryError(errno.EISDIR, "Is a directory", "a\udcff"), 2, "x: a�: Is a directory\n"),
        (KeyboardInterrupt(), 130, ""),
        (BrokenPipeError(errno.EPIPE, "Broken pipe"), 141, ""),
    ],
)
def test_an_error_of_a_person_or_a_machine_is_at_most_one_line(capsys, error, code, line):
    assert console.run("x", raising(error)) == code
    assert capsys.readouterr() == ("", line)


@pytest.mark.parametrize("error", [ValueError("a defect"), SystemExit(3)])
def test_a_defect_is_no_error_of_a_person(error):
    with pytest.raises(type(error)):
        console.run("x", raising(error))


def test_where_nobody_reads_the_command_ends_without_a_word(monkeypatch, capsys):
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w", encoding="utf-8") as stream:
        monkeypatch.setattr(sys, "stdout", stream)
        assert console.run("x", lambda: print("text") or 0) == 141
        assert console.run("x", lambda: print("more", flush=True) or 0) == 0, "later text goes nowhere"
    assert capsys.readouterr().err == ""


def test_a_full_disk_behind_standard_output_is_an_error(monkeypatch, capsys):
    with open("/dev/full", "w", encoding="utf-8") as stream:
        monkeypatch.setattr(sys, "stdout", stream)
        assert console.run("x", lambda: print("text") or 0) == 2
        assert capsys.readouterr().err == "x: No space left on device\n"


def test_closed_streams_become_nowhere(monkeypatch):
    for name in ("stdin", "stdout", "stderr"):
        monkeypatch.setattr(sys, name, None)
    assert console.run("x", lambda: print("text") or len(sys.stdin.read())) == 0
    assert console.run("x", raising(UsageError("nobody sees this"))) == 2
    for name in ("stdin", "stdout", "stderr"):
        getattr(sys, name).close()


def test_every_text_can_be_printed(monkeypatch, tmp_path):
    with open(tmp_path / "out", "w", encoding="ascii") as stream:
        monkeypatch.setattr(sys, "stdout", stream)
        assert console.run("x", lambda: print("\udcff ä") or 0) == 0
    assert (tmp_path / "out").read_text() == "\\udcff \\xe4\n"


def test_a_wrong_option_is_one_line_without_a_password(capsys):
    parser = console.Parser(prog="x")
    parser.add_argument("--count", type=int)
    commands = parser.add_subparsers(dest="command")
    commands.add_parser("local")
    for words in (["--count", "redis://:sEcret@h"], ["redis://:sEcret@h"], ["local", "--nosuch=redis://:sEcret@h"]):
        with pytest.raises(SystemExit) as caught:
            parser.parse_args(words)
        out, line = capsys.readouterr()
        assert caught.value.code == 2 and not out and line.startswith("x") and line.count("\n") == 1
        assert "sEcret" not in line and line.endswith("; --help shows the options\n")
    assert isinstance(parser, argparse.ArgumentParser)


# --- the commands -------------------------------------------------------------------------------------


def shell(line: str, folder: Path) -> subprocess.CompletedProcess:
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHON": sys.executable, "PYTHONUNBUFFERED": ""}
    words = ["bash", "-c", f"set -o pipefail; {line}"]
    return subprocess.run(words, cwd=folder, env=environment, capture_output=True, timeout=60, check=False)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("line", "codes", "errors"),
    [
        ("$PYTHON -m degan report nosuch >&-", (2,), b"degan report: no run folder nosuch\n"),
        ("$PYTHON -m degan report nosuch 2>&-", (2,), b""),
        ("$PYTHON -m launch local nosuch --out x <&- >&- 2>&-", (2,), b""),
        ("$PYTHON -m degan --help | head -c 1 >/dev/null", (0, 141), b""),
        ("$PYTHON -m launch local --help >/dev/full", (2,), b"error: No space left on device\n"),
        ("$PYTHON -m degan compare $'\\xff' x", (2,), b"degan compare: no run folder \xef\xbf\xbd\n"),
    ],
)
def test_a_command_with_odd_streams_and_paths(tmp_path, line, codes, errors):
    done = shell(line, tmp_path)
    assert done.returncode in codes and done.stderr == errors and list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("words", "ending"),
    [
        (["--resum=latest", "--other"], "; did you mean --resume?\n"),
        (["stray", "--reusme"], "; did you mean --resume?\n"),
        (["--nothing-like-it"], "; --help shows the options\n"),
    ],
)
def test_a_mistyped_option_gets_the_nearest_one(capsys, words, ending):
    parser = console.Parser(prog="degan", allow_abbrev=False)
    parser.add_argument("--resume")
    with pytest.raises(SystemExit, match="2"):
        parser.parse_args(words)
    assert capsys.readouterr().err.endswith(ending)
