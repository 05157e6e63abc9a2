"""An arena subprocess, where forks fail: `python -m degan.features.arena.child PARENT_PID DESCRIPTOR WORD...`.

It builds the contest from the arena's command line, and runs the jobs that arrive on the descriptor.
"""

import functools
import os
import sys
import threading
import time
from collections.abc import Callable
from multiprocessing.connection import Connection

from degan.features.arena.command import parser, read_contest
from degan.features.arena.processes import Job, serve

POLL_S = 0.2


def main(argv: list[str]) -> int:
    parent, descriptor, *arena_args = argv
    threading.Thread(target=_exit_with_parent, args=(int(parent),), name="degan-parent", daemon=True).start()

    # Loaded in the first job, so that an error reaches the parent as that job's error.
    @functools.cache
    def load() -> Callable[[Job], None]:
        from degan.features.arena.contest import Contest

        # `parse_args` would repeat the parent's warnings.
        options, _ = parser().parse_known_args(arena_args)
        return Contest(*read_contest(options), options.points, arena_args).work

    return serve(Connection(int(descriptor)), lambda job: load()(job))


def _exit_with_parent(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(POLL_S)
    os._exit(1)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
