"""The command that a user is likely to need after a run, quoted so that it runs as pasted."""

import itertools
import shlex
from collections.abc import Sequence
from pathlib import Path

from degan.settings import Experiment, extending
from degan.storage.runs import choice, images
from degan.utils.command_names import program

MIN_SUGGESTED_MINUTES = 10


def after_finish(folder: Path, settings: Experiment, code: str | None = None) -> str:
    """The hint after a finished run: `generate` for a GAN, else `export`; "" if the folder has no checkpoint.

    Args:
        code: the run's `--code`, which both commands need to build custom networks.
    """
    if not any(folder.glob("w*/checkpoints/*")):
        return ""

    if settings.classifier is not None:
        # A checkpoint's keys have a prefix, so the script's `load_state_dict` refuses that file.
        purpose = "get a file for load_state_dict" if settings.is_script else "export the model"
        command, file = "export", "model.safetensors"
    else:
        # The samples of a custom dataset need not be images.
        purpose, command = "generate samples", "generate"
        file = "samples.npz" if settings.data.name == "own" else "samples.png"

    args = [*program(), command, _argument(folder), "--out", _argument(folder / file)]
    return f"to {purpose}: {shlex.join([*args, *(['--code', code] if code and not settings.is_script else [])])}"


def has_checkpoint(folder: Path) -> bool:
    return any(folder.glob("w*/checkpoints/[!.]*"))


def to_resume(folder: Path, resume_command: str) -> str:
    """The hint after a run that has not finished."""
    if has_checkpoint(folder):
        return f"to resume: {resume_command}"
    return f"no worker had saved a checkpoint; to start over in the same folder: {resume_command}"


def to_extend(folder: Path, settings: Experiment, resume_command: str) -> str:
    """The hint on how to train a finished run longer; "" if `--minutes` cannot do that."""
    has_ended_early = choice.last_step(folder, 0) > 0
    if has_ended_early or extending.why_fixed(settings):
        return ""
    minutes = max(MIN_SUGGESTED_MINUTES, round(settings.run.minutes or 0))
    return f"to train {minutes} minutes more: {resume_command} --minutes {minutes}"


def to_watch(folder: Path) -> str:
    return f"to watch in a browser: {shlex.join([*program(), 'dashboard', _argument(folder)])}"


def newest_samples(folder: Path) -> str:
    """The line that names a run's newest sample grid; "" if it has none."""
    grid = images.newest_samples(folder)
    return "" if grid is None else f"samples: {grid}"


def fork_command(folder: Path, step: int | None = None) -> str:
    return shlex.join([*program(), "fork", _argument(folder), "--out", "NEW", *(["--step", str(step)] if step else [])])


def after_stop(command_line: Sequence[str]) -> str:
    """The hint on how to resume a worker that was started with `command_line` and stopped early."""
    if has_password(command_line):
        is_extension = _without("--minutes", command_line) != list(command_line)
        return f"to resume, run the same command {'without --minutes' if is_extension else 'with --resume latest'}"
    return f"to resume: {worker_resume_command(command_line)}"


def worker_resume_command(command_line: Sequence[str]) -> str:
    """The command that resumes a worker, without extending the run again."""
    if has_password(command_line):
        return "the same command with --resume latest"
    words = _without("--resume", _without("--minutes", command_line))
    end = words.index("--") if "--" in words else len(words)
    return shlex.join([*words[:end], "--resume", "latest", *words[end:]])


def has_password(command_line: Sequence[str]) -> bool:
    return any("://" in argument and "@" in argument for argument in command_line)


def _without(option: str, command_line: Sequence[str]) -> list[str]:
    """The words after `--` belong to a script."""
    words = list(command_line)
    for index, word in enumerate(itertools.takewhile(lambda word: word != "--", words)):
        if word == option:
            return words[:index] + words[index + 2 :]
        if word.startswith(f"{option}="):
            return words[:index] + words[index + 1 :]
    return words


def _argument(path: Path) -> str:
    """Format a path so that it cannot be mistaken for an option."""
    return f"./{path}" if str(path).startswith("-") else str(path)
