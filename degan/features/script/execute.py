"""Executes the user's script in this process, as `python train.py` would, and sums up its error in one line."""

import runpy
import sys
import traceback
from collections.abc import Sequence
from pathlib import Path

from degan.core.runtime.driver import is_user_code
from degan.errors import UsageError
from degan.features.script import environment, start_method
from degan.features.script.place import error_at_line
from degan.features.script.site import StopScript
from degan.utils.import_names import importing_from


def execute(command: Sequence[str]) -> BaseException | None:
    """Run a script with its arguments; returns the exception that has ended it."""
    saved_argv = sys.argv
    try:
        sys.argv = environment.with_out(command)
        with importing_from(Path(command[0]).resolve().parent):
            runpy.run_path(command[0], run_name="__main__")
    except BaseException as ending:
        return ending
    finally:
        sys.argv = saved_argv
    return None


def error_of(ending: BaseException | None, script: str) -> UsageError | None:
    """Turn the exception that ended a script into a one-line error. Prints the traceback from user code down."""
    if ending is None or isinstance(ending, StopScript) or (isinstance(ending, SystemExit) and not ending.code):
        return None
    frames = traceback.extract_tb(ending.__traceback__)
    if isinstance(ending, UsageError):
        return error_at_line(frames, str(ending), script)
    if isinstance(ending, SystemExit):
        return error_at_line(frames, f"the script has exited with {ending.code!r}", script)

    trace = ending.__traceback__
    while trace is not None and not is_user_code(trace.tb_frame.f_code.co_filename):
        trace = trace.tb_next
    traceback.print_exception(type(ending), ending, trace)
    text = ": ".join(filter(None, [type(ending).__name__, str(ending)[:500]]))
    if start_method.has_failed_to_start(ending):
        text = f"a process could not start ({text}); {start_method.ADVICE}"
    return error_at_line(frames, text, script)
