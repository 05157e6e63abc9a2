"""The rehearsal of a person's own algorithm before there is a worker, so that a mistake is shown once."""

from __future__ import annotations

import sys
import threading
import traceback

from degan.runtime import dispatch, rehearsal
from degan.runtime.driver import place_of
from degan.settings.schema.experiment import Experiment
from degan.training.protocol import Learner

# After this time a person is told where the algorithm is: it may be in a loop without an end.
SLOW_S = 10.0


def rehearse(settings: Experiment, learner: Learner, slow_s: float = SLOW_S) -> None:
    """Take some steps of the algorithm alone; what it does is printed.

    Raises:
        UsageError: the algorithm fails, or does not fit its settings.
    """
    name, thread = settings.mode.algorithm, threading.get_ident()
    print(f"rehearsing {name} for a few steps, without data", flush=True)

    def tell() -> None:
        place = place_of(traceback.extract_stack(sys._current_frames()[thread]))
        where = f"{place.file}, line {place.line}: {place.text}" if place else "a library"
        print(f"{name} has not ended these steps after {slow_s:g} s; it is in {where}", flush=True)

    watch = threading.Timer(slow_s, tell)
    watch.daemon = True
    watch.start()
    try:
        rehearsal.rehearse(settings, learner)
        dispatch.needs(settings, learner)
    finally:
        watch.cancel()
