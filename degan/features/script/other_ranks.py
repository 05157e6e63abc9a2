"""The ranks of a script other than 0: how they run, and how rank 0 learns of their errors.

When a rank fails, rank 0 gets only an error of the connection between them. So the rank leaves its own error in the
worker's folder before it exits, and rank 0 reports that one.
"""

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.features.script import early_failure, environment, rounds
from degan.features.script.execute import error_of, execute
from degan.features.script.files import guard, model_saves
from degan.features.script.site import ScriptSite, StopScript
from degan.utils.atomic import write_atomically
from degan.utils.console import USAGE_ERROR

# How long the other ranks may keep running after rank 0 has ended.
RANKS_END_S = 60.0
POLL_S, SAME_ERROR_S = 0.2, 10.0
ERRORS = "rank-*.error"


def run_rank(home: Path, command: Sequence[str]) -> int:
    """Run the script as a rank other than 0; returns the exit code. Raises UsageError: the script's error."""
    rank = os.environ["RANK"]
    path = home.absolute() / ERRORS.replace("*", rank)
    model_saves.install()
    guard.install(home)
    ending = execute(command)
    refusal = model_saves.conclude()
    if (error := error_of(ending, command[0]) or refusal) is None:
        return int(ending.code or 0) if isinstance(ending, StopScript) else 0

    error = UsageError(f"rank {rank}: {error}")
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, str(error))
    raise error


class OtherRanks:
    """The other ranks as rank 0 sees them, whether it starts them or torchrun has."""

    def __init__(self, site: ScriptSite):
        self._site = site
        self._children: list[subprocess.Popen[bytes]] = []

    def first_error(self) -> UsageError | None:
        """The error of the rank that has failed first; None if none is known to have failed."""
        with contextlib.suppress(OSError):
            for path in sorted(self._site.home.glob(ERRORS), key=lambda path: path.stat().st_mtime_ns):
                return UsageError(path.read_text(encoding="utf-8", errors="replace"))
        for rank, child in enumerate(self._children, start=1):
            if code := child.poll():
                how = f"was killed by signal {-code}" if code < 0 else f"has exited with {code}"
                return UsageError(f"rank {rank} of the script {how}; see its lines above")
        return None

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """A context in which this process is rank 0 of `script.ranks`."""
        self._forget_errors()
        is_over = threading.Event()
        if (count := self._site.settings.script.ranks) > 1 and not environment.is_under_torchrun():
            first, *others = environment.rank_variables(count)
            command = ["-m", __name__, str(self._site.home), *self._site.command]
            self._children = [environment.start(command, {**os.environ, **own}) for own in others]
            os.environ.update(first)
            threading.Thread(target=self._watch, args=(is_over,), name="degan-ranks", daemon=True).start()
        try:
            yield
            for child in self._children if (loop := rounds.current()) is not None and loop.is_finished else ():
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(RANKS_END_S)
        finally:
            is_over.set()
            for child in self._children:
                child.kill()
                child.wait()
            self._forget_errors()

    def _forget_errors(self) -> None:
        with contextlib.suppress(OSError):
            for path in self._site.home.glob(ERRORS):
                path.unlink()

    def _watch(self, is_over: threading.Event) -> None:
        """End the process if a rank fails before the loop, where rank 0 would wait half an hour for it."""
        while not is_over.wait(POLL_S) and rounds.current() is None:
            # Rank 0 usually hits the same error a moment later, and reports it properly.
            if any(child.poll() for child in self._children) and not is_over.wait(SAME_ERROR_S):
                self._site.console.error(str(self.first_error()))
                self._forget_errors()
                early_failure.announce(self._site)
                os._exit(USAGE_ERROR)


if __name__ == "__main__":
    # In place of the working folder, which `-m` has put there.
    sys.path[0] = str(Path(sys.argv[2]).parent)
    try:
        sys.exit(run_rank(Path(sys.argv[1]), sys.argv[2:]))
    except UsageError as failure:
        print(f"error: {failure}", file=sys.stderr, flush=True)
        sys.exit(USAGE_ERROR)
