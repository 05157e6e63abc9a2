"""The command at the end of a run fits the kind of run, and its own parser accepts it."""

import shlex
from pathlib import Path

import pytest

from degan.cli import export, generate
from degan.settings import load
from degan.storage.runs import next_command


@pytest.mark.parametrize("name", ["my run's folder", "-run"])
@pytest.mark.parametrize(("experiment", "command"), [("smoke", generate), ("digits-gossip", export)])
def test_the_command_after_a_finished_run_parses(tmp_path, monkeypatch, name, experiment, command):
    monkeypatch.chdir(tmp_path)
    assert next_command.after_finish(Path(name), load(experiment)) == "", "no checkpoint, no command"

    Path(name, "w0/checkpoints/000010").mkdir(parents=True)
    words = shlex.split(next_command.after_finish(Path(name), load(experiment)).partition(": ")[2])
    assert words[:2] == ["degan", command.__name__.rpartition(".")[2]]
    parsed = command._parser().parse_args(words[2:])
    assert Path(parsed.run) == Path(parsed.out).parent == Path(name)
    assert next_command.after_finish(Path(name), load(experiment), "my nets.py").endswith(" --code 'my nets.py'")


def test_the_command_after_a_stop_resumes_once_and_shows_no_password():
    started = ["python", "-m", "degan.worker", "0", "--out", "a b"]
    for words in (started, [*started, "--resume", "latest"], [*started[:4], "--resume", "w0/4", *started[4:]]):
        assert shlex.split(next_command.after_stop(words).partition(": ")[2]) == [*started, "--resume", "latest"]
    assert next_command.after_stop(["degan", "--", "--resume"]).endswith("degan --resume latest -- --resume")
    assert "secret" not in next_command.after_stop([*started, "--set", "peers=[redis://:secret@host]"])
