"""`parts: auto`: the fewest parts for which publishing and reading fit into the time of a step.

Each worker measures its compute time per step and how long its link is busy. It proposes a number of parts in the
header of every part that it sends. Decisions are made periodically, at the end of a cycle of parts so that no part is
delayed. All workers then read the proposals of the same past round, which the staleness bound guarantees they have, and
the largest proposal wins. So the slowest link decides, and all workers agree without extra messages.

A lightly used link looks faster than it is, because a traffic shaper lets bursts through. More bytes also cost CPU
time, which a busy machine lacks. The number of parts is therefore only halved once per decision, and not while the
training thread waits for a CPU. If steps then get slower, the halving is undone. A number that proved too small is
retried with exponential backoff.

Invariant: workers with the same membership switch to the same number after the same step. A part's header names its
slice, so a worker that decided differently (because it dropped a member in that round) is still understood until the
next decision realigns it. Without a bound (slack None) there is no common round, and each worker uses the latest
proposals that it has.
"""

import statistics
import threading
from typing import Any

from peers.vectors.partition import Schedule

PART_COUNTS = (1, 2, 4, 8, 16, 32, 64)
# With fewer parts a slow link blocks the first steps for minutes; with more, the first measurements are unreliable.
INITIAL_PARTS = 8
FIRST_DECISION_STEPS, DECISION_INTERVAL_STEPS = 16, 50
# The fraction of a step for which the link may be busy, and the headroom required before halving the parts.
SHARE, HALVING_HEADROOM = 0.8, 1.5
# The tolerated slowdown after a halving, because more bytes cost more than transfer time.
MAX_SLOWDOWN = 1.05
# The CPUs count as saturated once the training thread spends this fraction of its compute time in the run queue.
MAX_QUEUED_FRACTION = 0.1
# The initial backoff, in steps, for a number of parts that proved too small.
INITIAL_BACKOFF_STEPS = 500


class AutoParts:
    """Measures, proposes and decides the number of parts. No I/O; `note` is thread-safe.

    Args:
        slack: the staleness bound in steps; None for unbounded.
    """

    def __init__(self, slack: int | None):
        self._slack = slack
        self._lock = threading.Lock()
        # Round -> worker -> proposal.
        self._proposals: dict[int, dict[int, int]] = {}
        # The best number of parts for this worker, according to the measurements so far.
        self.proposal = INITIAL_PARTS
        # The arguments of the last `measure` call: the compute, run-queue, read and publish times, and the clock.
        self._previous_totals = (0.0, 0.0, 0.0, 0.0, 0.0)
        # Since the last decision. Per step: the compute time and the wall time. In total: the link's busy time, and the
        # part of the compute time spent in the run queue.
        self._computed_s: list[float] = []
        self._step_times_s: list[float] = []
        self._busy_s = self._queued_s = 0.0
        # The step time before the last halving, until that halving has been evaluated.
        self._step_before_halving_s: float | None = None
        self._steps = 0
        # For each number of parts that proved too small: the step at which its backoff ends, and the backoff's length.
        self._backoffs: dict[int, tuple[int, int]] = {}

    def measure(
        self, schedule: Schedule, computed_s: float, queued_s: float, read_s: float, publish_s: float, now_s: float
    ) -> None:
        """Record a finished step, and update the proposal.

        Args:
            computed_s: cumulative compute time.
            queued_s: cumulative time that the training thread was runnable but had no CPU.
            read_s, publish_s: cumulative busy time of the link in each direction.
            now_s: the monotonic time.
        """
        totals = (computed_s, queued_s, read_s, publish_s, now_s)
        computed_s, queued_s, *busy_s, took_s = (
            after - before for after, before in zip(totals, self._previous_totals, strict=True)
        )
        self._previous_totals = totals
        self._steps += 1
        self._computed_s.append(computed_s)
        self._step_times_s.append(took_s)
        # The link is full duplex, so the busier direction counts.
        self._busy_s += max(busy_s)
        # Queueing before the first step is not part of the compute time.
        self._queued_s += queued_s if self._steps > 1 else 0.0
        # The median ignores the occasional evaluation between two steps.
        link_load = self._busy_s / len(self._step_times_s) / max(SHARE * statistics.median(self._computed_s), 1e-9)
        fewer = max(1, schedule.parts // 2)
        is_cpu_saturated = self._queued_s > MAX_QUEUED_FRACTION * sum(self._computed_s)
        if link_load > 1:
            self.proposal = _round_up_parts(schedule.parts * link_load)
        elif self._is_slower():
            self.proposal = _round_up_parts(2 * schedule.parts)
        elif is_cpu_saturated:
            self.proposal = schedule.parts
        elif (
            link_load * HALVING_HEADROOM * schedule.parts <= fewer
            and self._backoffs.get(fewer, (0, 0))[0] <= self._steps
        ):
            self.proposal = fewer
        else:
            self.proposal = schedule.parts

    def _is_slower(self) -> bool:
        """Whether steps are slower than before the last halving, regardless of the link's load."""
        if self._step_before_halving_s is None or len(self._step_times_s) < FIRST_DECISION_STEPS:
            return False
        return statistics.median(self._step_times_s) > MAX_SLOWDOWN * self._step_before_halving_s

    def note(self, worker: int, round: int, proposal: float) -> None:
        """Record a worker's proposal from a round's header, rounded up to one of `PART_COUNTS`."""
        with self._lock:
            self._proposals.setdefault(round, {})[worker] = _round_up_parts(proposal)

    def decide(self, schedule: Schedule, step: int) -> Schedule:
        """Return the schedule that applies after `step`; the same object if nothing changes."""
        if not self._is_due(schedule, step - schedule.since):
            return schedule
        with self._lock:
            if self._slack is None:
                newest = {
                    worker: proposal
                    for _, by_worker in sorted(self._proposals.items())
                    for worker, proposal in by_worker.items()
                }
                self._proposals = {0: newest}
            else:
                decision_round = step - self._slack
                newest = self._proposals.get(decision_round, {})
                self._proposals = {
                    round: by_worker for round, by_worker in self._proposals.items() if round > decision_round
                }
        parts = max(newest.values(), default=schedule.parts)
        if parts > schedule.parts:
            backoff_steps = 2 * self._backoffs.get(schedule.parts, (0, INITIAL_BACKOFF_STEPS // 2))[1]
            self._backoffs[schedule.parts] = (self._steps + backoff_steps, backoff_steps)
        self._step_before_halving_s = (
            statistics.median(self._step_times_s) if parts < schedule.parts and self._step_times_s else None
        )
        self._computed_s = []
        self._step_times_s = []
        self._busy_s = 0.0
        self._queued_s = 0.0
        return schedule if parts == schedule.parts else schedule.changed(parts, step)

    def _is_due(self, schedule: Schedule, steps: int) -> bool:
        # Decide only at the end of a cycle, and only from proposals that were made under this schedule.
        early, every = (
            -(-max(min_steps, (self._slack or 0) + 1) // schedule.parts) * schedule.parts
            for min_steps in (FIRST_DECISION_STEPS, DECISION_INTERVAL_STEPS)
        )
        return steps % every == 0 or (not schedule.since and steps == early)

    def to_plain(self, schedule: Schedule) -> dict[str, Any]:
        """Serialise the current schedule and the pending proposals, for a checkpoint or a joining worker."""
        with self._lock:
            proposals = [
                [round, worker, proposal]
                for round, by_worker in self._proposals.items()
                for worker, proposal in by_worker.items()
            ]
        return {"parts": schedule.parts, "since": schedule.since, "proposals": proposals}

    def load_plain(self, plain: dict[str, Any], schedule: Schedule) -> Schedule:
        """The inverse of `to_plain`.

        Raises:
            KeyError, ValueError, TypeError: `plain` is not a result of `to_plain`.
        """
        for round, worker, proposal in plain["proposals"]:
            self.note(int(worker), int(round), float(proposal))
        if plain["parts"] not in PART_COUNTS:
            raise ValueError(f"the number of parts must be one of {PART_COUNTS}, but is {plain['parts']}")
        return schedule.changed(plain["parts"], int(plain["since"]))


def _round_up_parts(needed: float) -> int:
    return next((choice for choice in PART_COUNTS if choice >= needed), PART_COUNTS[-1])


def queued_s() -> float:
    """Return this thread's cumulative run-queue time in seconds; 0 if the kernel does not report it.

    Source: Linux, Documentation/scheduler/sched-stats.rst, the second number of a task's schedstat.
    """
    try:
        with open("/proc/thread-self/schedstat", encoding="ascii") as file:
            return int(file.read().split()[1]) / 1e9
    except OSError, ValueError, IndexError:
        return 0.0
