"""The wrapper of every command: a usage error is one line with exit code 2, and the standard streams always work."""

import argparse
import io
import os
import re
import sys
from collections.abc import Callable
from typing import Any, NoReturn

from degan.errors import SEE_UPGRADING, UsageError, without_passwords
from degan.utils import device_errors
from degan.utils.logs import redirect_to_devnull
from degan.utils.spelling import closest_match

USAGE_ERROR = 2
# The exit code of a worker that has lost all of its peers.
ISOLATED = 3
# A shell's exit codes for SIGINT and SIGPIPE.
INTERRUPTED, BROKEN_PIPE = 130, 141


class _StoreOnce(argparse.Action):
    """Like argparse's `store`, but refuses a second value that differs from the first."""

    # The arguments to which it has stored last; a parser may parse several command lines.
    _namespace: argparse.Namespace | None = None

    def __call__(self, parser: Any, namespace: Any, values: Any, option_string: str | None = None) -> None:
        # None cannot be compared: it comes from a `type` that consumes the value, as that of `--code` does.
        if namespace is self._namespace and (values is None or values != getattr(namespace, self.dest)):
            raise argparse.ArgumentError(self, "takes one value; give it once")
        self._namespace = namespace
        setattr(namespace, self.dest, values)


class Parser(argparse.ArgumentParser):
    """A parser whose errors are one line, with passwords removed."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.register("action", None, _StoreOnce)

    def format_help(self) -> str:
        """The help, which ends with an example of the command."""
        # Imported here, so that a worker does not load it.
        from degan.utils.help_examples import EXAMPLES

        example = EXAMPLES.get(self.prog.removeprefix("degan "))
        return super().format_help() + (f"\nexample:\n  {self.prog} {example}\n" if example else "")

    def add_overrides(self) -> None:
        text = "override a setting (data.root=...)"
        self.add_argument("--set", action="append", default=[], metavar="a.b=c", help=text)

    def error(self, message: str) -> NoReturn:
        """Print a one-line error and exit with code 2."""
        from degan.migrations import removed_names

        hint = "--help shows the options"
        if typed := re.match(r"unrecognized arguments: (?:.*? )??(--[\w-]+)", message):
            options = [name for action in self._actions for name in action.option_strings]
            if suggestion := closest_match(typed[1], options, cutoff=0.7):
                hint = f"did you mean {suggestion}?"
        elif any(f"invalid choice: '{name}'" in message for name in removed_names.CHOICES):
            hint = f"that choice is gone; {SEE_UPGRADING}"
        print(f"{self.prog}: {without_passwords(message)}; {hint}", file=sys.stderr)
        raise SystemExit(USAGE_ERROR)


def run(name: str, command: Callable[[], int]) -> int:
    """Run a command, and map its exceptions to exit codes.

    Args:
        name: the prefix of error messages.

    Returns:
        The command's exit code; 2 after a usage, OS or GPU error, 130 after Ctrl-C, 141 after a broken pipe.
    """
    open_streams()
    try:
        try:
            return command()
        finally:
            _flush()
    except UsageError as error:
        return _report_error(name, device_errors.explain(error) or str(error))
    except RuntimeError as error:
        line = device_errors.explain(error)
        if line is None:
            raise
        return _report_error(name, line)
    except BrokenPipeError:
        return BROKEN_PIPE
    except KeyboardInterrupt:
        return INTERRUPTED
    except OSError as error:
        return _report_error(name, format_os_error(error))


def command(name: str) -> Callable[[Callable[[list[str]], int]], Callable[..., int]]:
    """Decorate a command's `main`: it gets the process's arguments by default, and is called by `run`."""

    def decorate(main: Callable[[list[str]], int]) -> Callable[..., int]:
        return lambda argv=None: run(name, lambda: main(list(sys.argv[1:] if argv is None else argv)))

    return decorate


def format_os_error(error: OSError) -> str:
    """Format an OS error as `FILE: No such file or directory`, sanitised like a `UsageError`."""
    where = f"{error.filename}: " if error.filename is not None else ""
    return str(UsageError(f"{where}{error.strerror or error}"))


def _report_error(name: str, text: str) -> int:
    try:
        print(f"{name}: {text}", file=sys.stderr, flush=True)
    except OSError:
        redirect_to_devnull(sys.stderr)
    return USAGE_ERROR


def _flush() -> None:
    """Flush stdout now: at exit, Python would only print a warning about a failure."""
    try:
        sys.stdout.flush()
    except OSError:
        redirect_to_devnull(sys.stdout)
        raise


def open_streams() -> None:
    """Open /dev/null for closed streams (`>&-`) before a file takes their descriptor; make any text printable.

    Call it before other threads use the streams: two concurrent calls of `reconfigure` crash the interpreter.
    """
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode, encoding="utf-8"))  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # A path need not be UTF-8.
            stream.reconfigure(errors="backslashreplace")
