"""Notes the paths that a script hands to another program, if this worker has its own version of them.

Such a program is not redirected, so it would use another worker's file. Python's audit events show its arguments.
"""

import contextlib
import os
import re
import shlex
import sys
from collections.abc import Callable, Iterator
from typing import Any

from degan.features.script.files.view import FileView

# By event, the positions of the arguments and of the working directory.
EVENTS = {
    "subprocess.Popen": (1, 2),
    "os.system": (0, None),
    "os.exec": (1, None),
    "os.posix_spawn": (1, None),
    "sqlite3.connect": (0, None),
}


def watch(view: FileView, paused: Callable[[], contextlib.AbstractContextManager[None]]) -> None:
    """For the rest of the process; `paused` is that of the guard."""

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event not in EVENTS:
            return
        command, folder = EVENTS[event]
        with paused(), contextlib.suppress(OSError, TypeError, ValueError):
            cwd = None if folder is None else arguments[folder]
            for word in _words(arguments[command]):
                place = view.locate(os.path.join(os.fsdecode(cwd or ""), word))
                if _has_own_version(view, place):
                    view.note("handed", place)

    sys.addaudithook(hook)


def _words(command: Any) -> Iterator[str]:
    """All that may be a path: each argument, the words of a shell's command, and the values of options."""
    for argument in map(os.fsdecode, command if isinstance(command, list | tuple) else [command]):
        words = [argument]
        with contextlib.suppress(ValueError):
            words += shlex.split(argument)
        for word in dict.fromkeys(words):
            yield from filter(None, {word, *re.split(r"[=<>|;&]", word)})
            if "*" in word or "%" in word:
                yield os.path.dirname(word)


def _has_own_version(view: FileView, place: str) -> bool:
    # A program that gets the whole project, such as git, is not after the results.
    if f"{os.getcwd()}/".startswith(os.path.join(place, "")):
        return False
    own = view.own.path(place)
    return os.path.isfile(own) or any(files for _, _, files in os.walk(own))
