"""Detects that a worker of a partial exchange mostly waits, and names the settings that end this. No I/O.

The remedy for a slow peer and for a slow link is the same: passes by the clock that outlast the present step, with its
wait. The worker then trains instead of waiting.
"""

import math
import statistics
from collections import Counter
from collections.abc import Mapping

from degan.settings.dotted import Values, assignments
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.schema.modes.streaming_diloco import StreamingDiLoCo
from peers import timesheet

# A peer of half the speed causes a share of 0.5.
MIN_SHARE = 0.4
# The share must hold in so many consecutive records, and for so long. A peer's start or its pause is no pattern.
MIN_RECORDS, MIN_WAIT_S = 3, 10.0
PASS_MARGIN, SLACK = 1.2, 2
SLOW_PEER = "slow."


def by_the_clock(mode: PartialExchange, pass_s: float) -> Values:
    """The fewest changes by which this mode has passes of that length."""
    values: Values = {"local_time_s": pass_s, "slack": mode.slack or SLACK}
    if mode.exchange == "gradients":
        values |= {"exchange": "parameters", "own": "immediate", "lookahead_scale": 1}
        values |= {"reduce": "mean"} if mode.reduce == "sum" else {}
        values |= {"codec": "int8"} if mode.codec.startswith("rank") else {}
    if mode.parts == "auto":
        values["parts"] = PartialExchange().parts
    return {f"mode.{key}": value for key, value in values.items() if getattr(mode, key) != value}


class WaitWatch:
    """Follows one worker's statistics records."""

    def __init__(self, settings: Experiment):
        self._settings = settings
        self._is_watching = type(settings.mode) in (PartialExchange, StreamingDiLoCo)
        self.restart()

    def restart(self) -> None:
        """Forget the records so far. Call it at an evaluation, during which a peer seems slow."""
        self._waits_s: Counter[str] = Counter()
        self._total_s = 0.0
        self._steps_s: list[float] = []

    def warning(self, spent_s: Mapping[str, float], steps: int) -> str | None:
        """Take the timesheet of a record with so many steps; returns a warning at most once."""
        links = timesheet.LINK, timesheet.UPLOAD
        waits_s = {entry: one for entry, one in spent_s.items() if entry in links or entry.startswith(SLOW_PEER)}
        total_s = sum(waits_s.values()) + spent_s.get(timesheet.TRAINING, 0) + spent_s.get(timesheet.EXCHANGE, 0)
        if not self._is_watching or sum(waits_s.values()) <= MIN_SHARE * total_s:
            self.restart()
            return None

        self._waits_s.update(waits_s)
        self._total_s += total_s
        self._steps_s.append(total_s / steps)
        if len(self._steps_s) < MIN_RECORDS or self._waits_s.total() < MIN_WAIT_S:
            return None
        self._is_watching = False
        return self._describe()

    def _describe(self) -> str:
        mode = self._settings.mode
        assert isinstance(mode, PartialExchange), "only these are watched"
        ((entry, _),) = self._waits_s.most_common(1)
        cause = f"worker {entry.removeprefix(SLOW_PEER)}" if entry.startswith(SLOW_PEER) else "the network"
        pass_s = float(f"{PASS_MARGIN * statistics.median(self._steps_s):.2g}")
        share = self._waits_s.total() / self._total_s
        changes, script = by_the_clock(mode, pass_s), ""
        if self._settings.is_script and not mode.local_time_s:
            # In so many passes, this worker trains as much as now.
            passes = changes["run.steps"] = math.ceil(self._settings.run.steps * (1 - share) / PASS_MARGIN)
            script = f", and give degan.rounds a loop over batches with rounds={passes}, seconds={pass_s:g}"
            script += " instead of over and steps"
        options = " ".join(f"--set {assignments({key: one})}" for key, one in changes.items())
        return (
            f"warning: this worker waits for {share:.0%} of its time, mostly for {cause}; to train meanwhile, start "
            f"the next run with {options}{script}"
        )
