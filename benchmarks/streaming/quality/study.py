"""Which settings are tried, how the best is chosen, and the file of stored runs."""

import json
import math
import statistics
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.streaming.quality.simulation import DURATION, Outcome, Setting, simulate
from benchmarks.streaming.quality.tasks import Task

TUNING_SEED, SEEDS = 0, (1, 2, 3)
MODELS = ("text", "gan")
# How many of a curve's last points make its result. A GAN's rate does not decay, so its curve stays noisy.
FINAL_POINTS = {"text": 1, "gan": 3}

Changes = dict[str, Any]


class Search(NamedTuple):
    """A first setting, and changes that are each tried on the best setting so far."""

    first: Setting
    changes: Sequence[Changes]


def each(name: str, *values: float) -> list[Changes]:
    return [{name: value} for value in values]


def outer(*pairs: tuple[float, float]) -> list[Changes]:
    return [{"outer_lr": lr, "outer_momentum": momentum} for lr, momentum in pairs]


ALONE, STEPS, TIME = "the fastest worker alone", "blocking, equal steps", "blocking, equal time"
STREAM, FREE = "streaming", "a free link"
SIGN, INT8 = "partial exchange, `sign`", "partial exchange, `int8`"

TEXT = Setting(0.005, outer_lr=0.7, outer_momentum=0.7)
TEXT_RATES = each("rate", 0.0025, 0.01)
# Blocking passes have lengths whose rounds fill the duration.
TEXT_BLOCKING = [*TEXT_RATES, *each("period", 75, 198), *outer((1.0, 0.5), (0.7, 0.9))]
GAN = Setting(0.003)
GAN_RATES = each("rate", 0.0015, 0.006)
GAN_BLOCKING = [*GAN_RATES, *each("period", 45, 198), *outer((1.0, 0.3), (0.7, 0.7))]

SEARCHES = {
    "text": {
        STREAM: Search(
            TEXT._replace(parts=4, slack=2), [*TEXT_RATES, *outer((0.7, 0.9), (1.0, 0.5), (1.0, 0.7), (0.4, 0.9))]
        ),
        ALONE: Search(Setting(0.005, 1, 0), each("rate", 0.0018, 0.0025, 0.0035, 0.007, 0.01, 0.014)),
        STEPS: Search(TEXT._replace(period=105, has_equal_steps=True), TEXT_BLOCKING),
        TIME: Search(TEXT._replace(period=105), TEXT_BLOCKING),
        FREE: Search(TEXT._replace(mean_cost=0), [*TEXT_RATES, *each("period", 3, 48), *outer((0.7, 0.9), (1.0, 0.7))]),
    },
    "gan": {
        STREAM: Search(
            GAN._replace(parts=4, slack=2),
            [
                *GAN_RATES,
                {"parts": 1, "slack": 1, "period": 50},
                {"parts": 16, "slack": 2, "period": 3},
                *outer((1.0, 0.3), (0.7, 0.7)),
            ],
        ),
        SIGN: Search(
            GAN._replace(codec="sign", period=6, slack=1),
            [
                *GAN_RATES,
                {"parts": 1, "period": 12},
                {"parts": 2, "period": 3},
                *outer((1.0, 0.3), (0.7, 0.7)),
            ],
        ),
        ALONE: Search(Setting(0.003, 1, 0), each("rate", 0.001, 0.0015, 0.002, 0.0045, 0.006, 0.009)),
        STEPS: Search(GAN._replace(period=105, has_equal_steps=True), GAN_BLOCKING),
        TIME: Search(GAN._replace(period=105), GAN_BLOCKING),
    },
}
# These have the GAN's first rate and a plain mean, and no search.
UNTUNED = {
    ("gan", INT8): GAN._replace(codec="int8", parts=4, slack=2, period=3),
    ("gan", FREE): GAN._replace(mean_cost=0, period=3),
}


class MissingRun(Exception):
    pass


class Study:
    """The stored runs, one in each line of a file.

    Args:
        task_of: gives a model's task; None to simulate nothing, and raise `MissingRun` instead.
    """

    def __init__(self, path: Path, task_of: Callable[[str], Task] | None = None):
        self._path, self._task_of = path, task_of
        lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        self._rows: list[dict[str, Any]] = [json.loads(line) for line in lines]

    def stored(self, model: str, key: Changes, measure: Callable[[Task], Changes]) -> Changes:
        """The row with this key; a missing one is measured and stored."""
        key = {"model": model, **key}
        for row in self._rows:
            if key.items() <= row.items():
                return row
        if self._task_of is None:
            raise MissingRun(f"{self._path} has no run {json.dumps(key)}")

        self._rows.append(key | measure(self._task_of(model)))
        line = json.dumps(self._rows[-1], separators=(",", ":"))
        with self._path.open("a", encoding="utf-8") as file:
            file.write(line + "\n")
        print(line, flush=True)
        return self._rows[-1]

    def outcome(self, model: str, setting: Setting, seed: int, duration: int = DURATION) -> Outcome:
        def measure(task: Task) -> Changes:
            curve, goodput = simulate(task, setting, seed, duration)
            return {"curve": [round(score, 4) for score in curve], "goodput": round(goodput, 3)}

        row = self.stored(model, {"setting": list(setting), "seed": seed, "duration": duration}, measure)
        return Outcome(row["curve"], row["goodput"])

    def baseline(self, model: str) -> float:
        return self.stored(model, {"seed": None}, lambda task: {"baseline": round(task.baseline(), 4)})["baseline"]

    def result(self, model: str, setting: Setting, seed: int, duration: int = DURATION) -> float:
        """Infinite if the run has diverged."""
        mean = statistics.fmean(self.outcome(model, setting, seed, duration).curve[-FINAL_POINTS[model] :])
        return mean if math.isfinite(mean) else math.inf

    def tuned(self, model: str, name: str) -> Setting:
        if (model, name) in UNTUNED:
            return UNTUNED[model, name]
        best, trials = SEARCHES[model][name]
        for changes in trials:
            best = min(best, best._replace(**changes), key=lambda setting: self.result(model, setting, TUNING_SEED))
        return best
