"""The commands that resume or extend the run of a folder, for the pages and `degan status`.

Whoever starts a run knows its options, and records the command that it prints in `events.jsonl`. Here that command
gets its working directory, and the present path of a folder that was moved or copied, so it trains no other run.
"""

import os
import shlex
from pathlib import Path

from degan.storage.runs import events, next_command
from degan.storage.runs.folder import Run
from degan.storage.runs.losses import Loss
from degan.storage.runs.state import RunState

# The word after each of these names the run folder.
BEFORE_FOLDER = ("local", "hosts", "--out")


def hints(run: Run, now: RunState, lost: list[Loss]) -> list[str]:
    """The lines that the launcher, or each worker that was started by hand, prints at such an end."""
    settings = run.experiment
    if settings is None or now.name == "running" or settings.security.study or run.polled is not None:
        return []
    commands = _recorded(run.folder, run.folder)
    extensions = [command.removesuffix(" latest") for command in commands]
    if not commands:
        commands = [one for number in run.workers for one in _recorded(run.folder / f"w{number}", run.folder)]
    if not commands and next_command.has_checkpoint(run.folder):
        commands = [f"the command that started this run, with --out {shlex.quote(str(run.folder.resolve()))} --resume"]

    if now.name == "finished" and not any(one.has_left for one in lost):
        lines = [next_command.to_extend(run.folder, settings, command) for command in extensions or commands]
    else:
        lines = [next_command.to_resume(run.folder, command) for command in commands]
    return list(filter(None, lines))


def _recorded(home: Path, run: Path) -> list[str]:
    record = events.resume_record(home)
    if record is None:
        return []
    command = record.command
    if Path(record.folder) != run.resolve():
        try:
            words = shlex.split(command)
        except ValueError:
            return []
        for index, word in enumerate(words[:-1]):
            if word in BEFORE_FOLDER and Path(record.directory, words[index + 1]).resolve() == Path(record.folder):
                words[index + 1] = str(run.resolve())
        if str(run.resolve()) not in words:
            return []
        command = " ".join(word if word == "&&" else shlex.quote(word) for word in words)
    return [f"cd {shlex.quote(record.directory)} && {command}" if os.path.isdir(record.directory) else command]
