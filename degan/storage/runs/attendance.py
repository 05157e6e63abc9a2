"""The steps in which a worker took part, in a run where workers join and leave: `wN/attendance.json`.

Where rounds have a leader, its record (`leader_record`) decides, and the worker's own notes only fill its gaps.
"""

import contextlib
import re
from pathlib import Path
from typing import Annotated

import msgspec

from degan.settings import Experiment
from degan.storage.runs.folder import STATS
from degan.storage.runs.leader_record import LeaderRecord, up_to
from degan.storage.runs.lines import read_lines
from degan.storage.runs.records import as_count
from degan.utils.atomic import write_atomically

FILE = "attendance.json"

Step = Annotated[int, msgspec.Meta(ge=0)]
# Disjoint, ascending (first step, last step) ranges, both inclusive.
Spans = list[tuple[Step, Step]]


class Attendance(msgspec.Struct):
    """One worker's record.

    Attributes:
        took_part: the steps in which it trained.
        alone: the steps in which it trained without any other worker.
        giver: the worker whose final model it took after an absence; None if it has taken none.
        giver_alone_steps: how many steps that worker had trained alone.
        unknown: the steps of which no record is left, so that it may have trained in them.
        restored: how many steps of `took_part` come from the leader's record alone; its checkpoints lack their batches.
        is_open: whether its process may have trained beyond the last recorded step.
    """

    took_part: Spans = []
    alone: Spans = []
    giver: int | None = None
    giver_alone_steps: int = 0
    unknown: Spans = []
    restored: int = 0
    is_open: bool = False

    def note(self, step: int, is_alone: bool) -> None:
        """Add a step, which must be later than all recorded steps."""
        _add_span(self.took_part, step, step)
        if is_alone:
            _add_span(self.alone, step, step)

    def forget_after(self, step: int) -> None:
        """Drop the steps after `step`, because the run repeats them."""
        self.took_part, self.alone = _truncate(self.took_part, step), _truncate(self.alone, step)
        self.unknown = _truncate(self.unknown, step)
        self.giver, self.giver_alone_steps = None, 0

    def unknown_until(self, step: int) -> Spans:
        """`unknown`, with the steps up to `step` that an open record lacks."""
        recorded = self.took_part[-1][1] if self.took_part else 0
        lacking = up_to(step) & ~up_to(recorded) if self.is_open else 0
        return _spans(_bits(self.unknown) & up_to(step) | lacking)

    def corrected(self, record: LeaderRecord, seat: str) -> Attendance:
        """A copy with what the leader's record says about this worker's seat."""
        own, listed = _bits(self.took_part), record.by_seat.get(seat, 0)
        return msgspec.structs.replace(
            self,
            took_part=_spans(listed | own & ~record.covered),
            unknown=_spans(_bits(self.unknown) & ~record.covered),
            restored=self.restored + (listed & ~own).bit_count(),
        )

    def write(self, home: Path) -> None:
        """Write the record into a worker's folder. Raises OSError."""
        write_atomically(home / FILE, msgspec.json.encode(self))


def has_dynamic_membership(settings: Experiment) -> bool:
    """Whether the workers of this experiment are expected to join and leave."""
    bus = settings.bus
    return settings.security.study is not None or bus.begin_with is not None or bus.on_isolation == "wait"


def read(home: Path, log_every: int) -> Attendance:
    """Read the attendance record in a worker's folder.

    Without such a file, a stats.jsonl record counts for all of its `log_every` steps if the worker has trained on
    samples since the previous record.
    """
    with contextlib.suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode((home / FILE).read_bytes(), type=Attendance)

    attendance = Attendance()
    last_step = 0
    drawn = 0
    for line in read_lines(home / STATS) if (home / STATS).is_file() else ():
        step = as_count(line.get("step")) or 0
        images = as_count(line.get("images")) or 0
        if step > last_step and images != drawn:
            _add_span(attendance.took_part, max(last_step + 1, step - (step - 1) % max(1, log_every)), step)
        last_step, drawn = max(last_step, step), images
    return attendance


def size(spans: Spans) -> int:
    """The total number of steps in the spans."""
    return sum(last - first + 1 for first, last in spans)


def _bits(spans: Spans) -> int:
    return sum((2 << last) - (1 << first) for first, last in spans)


def _spans(bits: int) -> Spans:
    return [(ones.start(), ones.end() - 1) for ones in re.finditer("1+", f"{bits:b}"[::-1])]


def _add_span(spans: Spans, first: int, last: int) -> None:
    if spans and spans[-1][1] + 1 >= first:
        spans[-1] = spans[-1][0], last
    else:
        spans.append((first, last))


def _truncate(spans: Spans, step: int) -> Spans:
    return [(first, min(last, step)) for first, last in spans if first <= step]
