"""How many steps with gossip noise a worker has sent, over all its starts.

After a crash or going back, a worker sends steps again with new noise, and epsilon must count them again. The count is
in the worker's folder, and in the ledger's folder too, because a run folder may be restored from a backup.

Invariant: a step is counted on the disk before it is sent. To save writes the count runs ahead until `close`.
"""

import contextlib
import secrets
from pathlib import Path
from typing import Annotated

import msgspec

from degan.errors import UsageError, os_errors
from degan.settings.schema.experiment import Experiment
from degan.storage.runs.values import Count
from degan.utils.atomic import write_atomically
from degan.utils.paths import LEDGER_VARIABLE, ledger_folder

FILE = "noised.json"
# The count runs ahead by this many steps, or by 1% if that is more.
AHEAD = 10


class _Record(msgspec.Struct, frozen=True):
    """`name` is that of its copy in the ledger's folder. When the worker was at `step`, it had `sent` so many."""

    name: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
    sent: Count
    step: Count


class NoisedSteps:
    """The count of a worker that begins after `step`. Methods raise UsageError.

    Args:
        saved_step: that of its newest checkpoint; 0 for none.
    """

    def __init__(self, settings: Experiment, home: Path, step: int, saved_step: int):
        self._file = home / FILE
        own = _read(self._file)
        self._name = secrets.token_hex(16) if own is None else own.name
        self._copy = ledger_folder() / "noised" / self._name
        sent = max((one.sent for one in (own, _read(self._copy)) if one), default=0)
        if own is None and saved_step:
            # Without a count, the worker may have got as far as its next checkpoint.
            sent = min(settings.run.steps, saved_step + (settings.checkpoint_every or settings.run.steps))

        # Negative for a joiner, which has skipped steps.
        self._repeated = sent - step
        self._step = step
        self._write(step)

    def note(self, step: int) -> None:
        """Call this before the step is sent."""
        if step > self._counted:
            self._write(step + max(AHEAD, step // 100))
        self._step = step

    def close(self) -> None:
        # The count on the disk is not too low.
        with contextlib.suppress(UsageError):
            self._write(self._step)

    def _write(self, step: int) -> None:
        content = msgspec.json.encode(_Record(self._name, step + self._repeated, step))
        fixes = {self._copy: f"set {LEDGER_VARIABLE} to a writable folder", self._file: "make room there"}
        for path, fix in fixes.items():
            with os_errors(f"cannot write {path}, which counts the steps for epsilon", fix):
                path.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                path.parent.mkdir(exist_ok=True)
                write_atomically(path, content, is_durable=True)
        self._counted = step


def repeated_steps(run: Path) -> int:
    """The most steps that any worker of a run folder has sent again. Raises UsageError."""
    records = filter(None, map(_read, run.glob(f"w[0-9]*/{FILE}")))
    return max([0, *(record.sent - record.step for record in records)])


def _read(path: Path) -> _Record | None:
    try:
        return msgspec.json.decode(path.read_bytes(), type=_Record)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise UsageError(f"cannot read {path}, which counts the steps for epsilon ({error}); restore it") from None
