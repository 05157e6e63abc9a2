"""Tries a custom algorithm before any worker starts, so that an error is shown only once."""

import sys
import threading
import traceback
from collections.abc import Callable

from degan.core.runtime.driver import innermost_user_line
from degan.settings.schema.experiment import Experiment
from degan.training.learner.protocol import Learner

# After this time the algorithm's current line is printed, because it may be in an infinite loop.
SLOW_S = 10.0


def rehearse(
    settings: Experiment, learner: Learner, dry_run: Callable[[Experiment, Learner], None], slow_s: float = SLOW_S
) -> None:
    """Run a few steps of the algorithm without peers, and print what it does.

    Raises:
        UsageError: the algorithm fails, or does not fit its settings.
    """
    name = settings.mode.algorithm
    thread = threading.get_ident()
    print(f"rehearsing {name} for a few steps, without data", flush=True)

    def print_location() -> None:
        location = innermost_user_line(traceback.extract_stack(sys._current_frames()[thread]))
        where = f"{location.file}, line {location.line}: {location.text}" if location else "a library"
        print(f"{name} has not ended these steps after {slow_s:g} s; it is in {where}", flush=True)

    timer = threading.Timer(slow_s, print_location)
    timer.daemon = True
    timer.start()
    try:
        dry_run(settings, learner)
    finally:
        timer.cancel()
