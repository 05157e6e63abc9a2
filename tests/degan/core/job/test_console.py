"""The lines of a worker: kinds, quiet, JSON, log.txt, and streams that are closed or lose their reader."""

import io
import json
import logging
import os
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from degan.core.job import console as module
from degan.core.job.console import Console
from degan.utils.logs import add_timestamps, strip_timestamp

ROOT = Path(__file__).resolve().parents[4]
DATE = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d "


def write_all(console: Console) -> None:
    console.write("stage", "reading the data")
    console.write("progress", "step 5 of 9", step=5, losses={"g_loss": float("nan")}, left_s=float("inf"))
    console.log("worker 1 is gone")
    console.warn("an odd thing")
    console.error("it failed")


def texts(lines: str) -> list[str]:
    return [strip_timestamp(line) for line in lines.splitlines()]


ALL = ["reading the data", "step 5 of 9", "worker 1 is gone", "an odd thing", "degan.worker: it failed"]


def test_a_line_has_a_date_and_an_error_is_as_of_every_command(capsys):
    write_all(Console())
    lines = capsys.readouterr().err.splitlines()
    assert [bool(re.match(DATE, line)) for line in lines] == [True] * 4 + [False]
    assert [strip_timestamp(line) for line in lines] == ALL
    assert texts(add_timestamps("two\nlines")) == ["two", "lines"] and strip_timestamp("no date 2026") == "no date 2026"


def test_quiet_leaves_out_stages_and_progress_and_the_log_has_them(tmp_path, capsys):
    console = Console(is_quiet=True)
    console.write("stage", "before the log is known")
    console.log_to(tmp_path / "log.txt")
    write_all(console)
    assert texts(capsys.readouterr().err) == ALL[2:]
    text = (tmp_path / "log.txt").read_text()
    assert texts(text) == ["before the log is known", *ALL] and all(re.match(DATE, line) for line in text.splitlines())


def test_the_log_is_appended_over_restarts(tmp_path):
    for number in range(2):
        console = Console()
        console.log_to(tmp_path / "log.txt")
        console.log(f"incarnation {number}")
    assert texts((tmp_path / "log.txt").read_text()) == ["incarnation 0", "incarnation 1"]


def test_every_line_is_one_json_object(tmp_path, capsys):
    console = Console(is_json=True)
    console.set_worker(3, [])
    console.log_to(tmp_path / "log.txt")
    with console.taking_over(), warnings.catch_warnings():
        warnings.simplefilter("always")
        write_all(console)
        logging.getLogger("degan.metrics.feature_classifier").info("training (%d of %d epochs)", 2, 5)
        warnings.warn("an old call", stacklevel=1)
        console.write("error", "Traceback\n  two lines \udcff")
    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines()]
    assert [line["kind"] for line in lines] == [
        *("stage", "progress", "event", "warning", "error", "stage", "warning", "error")
    ]
    assert all({"time", "kind", "worker", "text"} <= line.keys() and line["worker"] == 3 for line in lines)
    assert re.match(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}[+-]\d\d:\d\d$", lines[0]["time"])
    assert (lines[1]["step"], lines[1]["losses"], lines[1]["left_s"]) == (5, {"g_loss": None}, None)
    assert lines[5]["text"] == "training (2 of 5 epochs)" and "an old call" in lines[6]["text"]
    assert lines[7]["text"] == "Traceback\n  two lines \udcff"
    # The log stays text for people.
    assert texts((tmp_path / "log.txt").read_text())[:2] == ALL[:2]


def test_lines_of_loggers_are_shown_only_while_the_worker_runs(capsys):
    logger, before = logging.getLogger("degan.utils.cache"), logging.getLogger("degan").level
    with Console().taking_over():
        logger.info("waiting for another process")
        logger.warning("a damaged file")
        logging.getLogger("other").info("not ours")
    level = logging.getLogger("degan").level
    logger.info("after the end")
    assert texts(capsys.readouterr().err) == ["waiting for another process", "a damaged file"]
    assert logging.getLogger("degan").handlers == [] and level == before


def test_a_log_that_cannot_be_written_is_a_warning_and_no_end(tmp_path, capsys):
    console = Console()
    console.log_to(tmp_path / "missing" / "log.txt")
    console.log("one")
    console.log("two")
    assert texts(capsys.readouterr().err) == [
        f"cannot write to {tmp_path / 'missing' / 'log.txt'}: No such file or directory; continuing without this log",
        *("one", "two"),
    ]


# --- streams --------------------------------------------------------------------------------------


class Broken(io.StringIO):
    """A stream whose reader has gone after some lines."""

    def __init__(self, lines: int, error: Exception):
        super().__init__()
        self.left, self.error = lines, error

    def write(self, text: str) -> int:
        self.left -= 1
        if self.left < 0:
            raise self.error
        return super().write(text)


@pytest.mark.parametrize("error", [BrokenPipeError(32, "Broken pipe"), OSError(5, "I/O error"), ValueError("closed")])
def test_a_stream_that_loses_its_reader_ends_nothing(tmp_path, monkeypatch, error):
    monkeypatch.setattr(sys, "stderr", Broken(2, error))
    console = Console()
    console.log_to(tmp_path / "log.txt")
    write_all(console)
    assert texts((tmp_path / "log.txt").read_text()) == ALL


CHILD = """
import sys
from pathlib import Path
from degan.utils.console import open_streams
from degan.core.job.console import Console
open_streams()
opened = open(sys.argv[1] + ".data", "w")
console = Console()
console.log_to(Path(sys.argv[1]))
for k in range(300):
    console.log(f"line {k} " + "x" * 400)
print(opened.fileno() > 2, file=opened)
"""


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("streams", ["2>&-", "<&- >&- 2>&-", "2>&1 | head -1 >/dev/null", "2>/dev/full", ">>LOG 2>&1"])
def test_closed_and_broken_streams_of_a_process(tmp_path, streams):
    log = tmp_path / "log.txt"
    code = f"exec {sys.executable} -c '{CHILD}' {log} {streams.replace('LOG', str(log))}"
    if "|" in streams:
        code = f"set -o pipefail; {code.removeprefix('exec ')}"
    ended = subprocess.run(["bash", "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=50)
    assert ended.returncode == 0 and "Traceback" not in ended.stderr, ended.stderr
    # Each line once, also where standard error is the log.
    assert [line.split()[3] for line in log.read_text().splitlines()] == [str(k) for k in range(300)]
    assert Path(f"{log}.data").read_text() == "True\n"


# --- the bar --------------------------------------------------------------------------------------


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_a_terminal_has_a_bar_in_place_of_progress_lines(tmp_path, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", Terminal())
    console = Console()
    console.log_to(tmp_path / "log.txt")
    assert console.has_bar
    console.draw(0.25, "step 5 of 20")
    console.write("progress", "step 5 of 20")
    console.log("worker 1 is [bold]gone[/bold] :100:")
    console.draw(None)
    console.log("afterwards")
    text = sys.stderr.getvalue()
    assert "step 5 of 20" in text and "worker 1 is [bold]gone[/bold] :100:" in text and "afterwards" in text
    assert texts((tmp_path / "log.txt").read_text()) == [
        "step 5 of 20",
        "worker 1 is [bold]gone[/bold] :100:",
        "afterwards",
    ]


def test_no_bar_for_programs_for_quiet_people_and_for_dumb_terminals(monkeypatch):
    monkeypatch.setattr(sys, "stderr", Terminal())
    monkeypatch.setenv("TERM", "xterm")
    assert not Console(is_quiet=True).has_bar and not Console(is_json=True).has_bar
    monkeypatch.setenv("TERM", "dumb")
    assert not Console().has_bar


def test_a_terminal_that_goes_away_ends_nothing(tmp_path, monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    terminal = Terminal()
    monkeypatch.setattr(sys, "stderr", terminal)
    console = Console()
    console.log_to(tmp_path / "log.txt")
    console.draw(0.25, "step 5 of 20")
    monkeypatch.setattr(terminal, "write", lambda text: (_ for _ in ()).throw(OSError(5, "I/O error")))
    console.draw(0.5, "step 10 of 20")
    console.log("the terminal is gone")
    console.draw(None)
    assert texts((tmp_path / "log.txt").read_text()) == ["the terminal is gone"]


def test_the_same_file_is_found_by_its_number(tmp_path, monkeypatch):
    with open(tmp_path / "log.txt", "a") as file:
        monkeypatch.setattr(sys, "stderr", file)
        assert module._is_same_file(tmp_path / "log.txt", file) and not module._is_same_file(
            tmp_path / "other.txt", file
        )
        os.link(tmp_path / "log.txt", tmp_path / "other.txt")
        assert module._is_same_file(tmp_path / "other.txt", file)


def test_a_pipe_gets_changes_and_ever_fewer_progress_lines_and_the_log_gets_all(tmp_path, capsys):
    clock = [0.0]
    console = Console(now=lambda: clock[0])
    console.set_worker(1, ["hamburg", "paris"])
    console.log_to(tmp_path / "log.txt")
    for step in range(20):
        clock[0] += 10
        console.write("progress", f"step {step}", **({"stage": "evaluating"} if step % 2 else {}))
    console.warn("an odd thing")
    console.write("progress", "no new step", idle_s=60.0)
    for percent in range(5):
        clock[0] += 10
        console.write_counter("verdict", f"{percent}%")
    shown = [*(f"step {step}" for step in (0, 1, 3, 7, 15)), "an odd thing", "no new step", "0%", "1%", "3%"]
    assert texts(capsys.readouterr().err) == [f"paris: {text}" for text in shown]
    logged = texts((tmp_path / "log.txt").read_text())
    assert len(logged) == 27 and logged[0] == "step 0"


def test_json_and_a_launchers_log_get_every_progress_line(tmp_path, capsys):
    with open(tmp_path / "log.txt", "w") as file:
        launched = Console(stream=file, now=lambda: 0.0)
        launched.log_to(tmp_path / "log.txt")
        for console in (launched, Console(is_json=True, now=lambda: 0.0)):
            console.set_worker(0, ["paris"])
            for step in range(3):
                console.write("progress", f"step {step}")
    expected = ["step 0", "step 1", "step 2"]
    assert texts((tmp_path / "log.txt").read_text()) == expected
    assert [json.loads(line)["text"] for line in capsys.readouterr().err.splitlines()] == expected
