"""The commands that resume or extend the run of a folder, for the pages and `degan status`.

Whoever starts a run knows its options, and records the command that it prints in `events.jsonl`. Here that command
gets its working directory, and the present path of a folder that was moved or copied, so it trains no other run.
"""

import os
import shlex
from pathlib import Path

from degan.storage.runs import events, next_command, run_id
from degan.storage.runs.folder import Run
from degan.storage.runs.losses import Loss
from degan.storage.runs.state import RunState, worker_states

# The word after each of these names the run folder.
BEFORE_FOLDER = ("local", "hosts", "--out")
MAX_RESTARTS = 3


def hints(run: Run, now: RunState, lost: list[Loss], is_stored: bool = False) -> list[str]:
    """The lines that the launcher, or each worker that was started by hand, prints at such an end or death.

    Args:
        is_stored: whether they go into a file. Their commands then refuse another run that has taken the folder.
    """
    settings = run.experiment
    if settings is None or settings.security.study or run.polled is not None:
        return []
    if now.name == "running":
        # It needs the launcher's servers, so it is of no use later.
        return [] if is_stored else _restarts(run, lost)

    identity = run_id.of(run.folder) if is_stored else ""
    commands = _recorded(run.folder, run.folder, identity)
    extensions = [command.removesuffix(" latest") for command in commands]
    if not commands:
        commands = [one for number in run.workers for one in _recorded(run.folder / f"w{number}", run.folder, identity)]
    if not commands and next_command.has_checkpoint(run.folder):
        commands = [f"the command that started this run, with --out {shlex.quote(str(run.folder.resolve()))} --resume"]

    if now.name == "finished" and not any(one.has_left for one in lost):
        lines = [next_command.to_extend(run.folder, settings, command) for command in extensions or commands]
    else:
        lines = [next_command.to_resume(run.folder, command) for command in commands]
    return list(filter(None, lines))


def _restarts(run: Run, lost: list[Loss]) -> list[str]:
    record = events.resume_record(run.folder)
    states = worker_states(run)
    dead = [one.worker for one in lost[:MAX_RESTARTS] if states[one.worker].name == "died"]
    lines = []
    for number in dead:
        command = events.restart_command(run.folder, number)
        if command and record is not None:
            lines.append(f"to restart {run.name_of(number)}: cd {shlex.quote(record.directory)} && {command}")
        elif not events.launcher_events(run.folder):
            lines.append(f"to restart {run.name_of(number)}: the command that started it, with --resume latest")
    return lines


def _recorded(home: Path, run: Path, identity: str) -> list[str]:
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
    if identity:
        # The command may begin with a `cd` of its own.
        before, separator, last = command.rpartition(" && ") if command.startswith("cd ") else ("", "", command)
        command = f"{before}{separator}{run_id.VARIABLE}={identity} {last}"
    return [f"cd {shlex.quote(record.directory)} && {command}" if os.path.isdir(record.directory) else command]
