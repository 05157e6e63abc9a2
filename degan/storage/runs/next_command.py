"""The command that a user is likely to need after a run, quoted so that it runs as pasted."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path

from degan.settings import Experiment
from degan.utils.command_names import program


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


def fork_command(folder: Path, step: int | None = None) -> str:
    return shlex.join([*program(), "fork", _argument(folder), "--out", "NEW", *(["--step", str(step)] if step else [])])


def after_stop(command_line: Sequence[str]) -> str:
    """The hint on how to resume a worker that was started with `command_line` and stopped early."""
    # A URL among the arguments may hold a password.
    if any("://" in argument and "@" in argument for argument in command_line):
        return "to resume, run the same command with --resume latest"

    resume = ["--resume", "latest"]
    return f"to resume: {shlex.join([*command_line, *([] if list(command_line[-2:]) == resume else resume)])}"


def _argument(path: Path) -> str:
    """Format a path so that it cannot be mistaken for an option."""
    return f"./{path}" if str(path).startswith("-") else str(path)
