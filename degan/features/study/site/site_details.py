"""Builds the records of `degan.features.study.records.site_details` from a site's run folder."""

import json
import math
import platform
from pathlib import Path

import msgspec

from degan.core.job.monitor import Status
from degan.features.study.records.site_details import ByClass, ClassResult, History, Versions, withheld_classes
from degan.features.verdict.records import Verdict
from degan.outgoing.policy import Outgoing
from degan.storage.runs import attendance, facts, metrics
from degan.storage.runs.environment import version_of
from degan.storage.runs.folder import METRICS
from degan.storage.runs.lines import Tail
from degan.storage.runs.records import Records, as_count

# The most points per curve. The curves are sent with every renewal of the lease.
MAX_POINTS = 200


class SiteDetails(Status):
    """Tails one site's metrics.jsonl, and returns only what the site has agreed to send.

    A resumed run may have records of steps that it has not reached again, so each method takes the current step.
    """

    def __init__(self, outgoing: Outgoing, worker: int, run: Path) -> None:
        self._worker = worker
        self._home = run / f"w{worker}"
        self._log_every = outgoing.settings.run.log_every
        self._shares_curves = outgoing.sends("curves")
        self._shares_classes = outgoing.sends("class_metrics")
        self._tail = Tail(run / METRICS)
        self._records = Records()

    def extend(self, news: bytes, step: int) -> bytes:
        if not (self._shares_curves or self._shares_classes):
            return news
        history = self.history(step)
        if history is not None:
            # The attendance file lags behind the training by up to `run.log_every` steps.
            known = max((last for _, last in history.took_part), default=0)
            history = msgspec.structs.replace(history, step=known)
        return msgspec.json.encode(json.loads(news) | {"history": history, "by_class": self.by_class(step)})

    def history(self, step: int) -> History | None:
        if not self._shares_curves:
            return None
        self._read_new_lines()
        curves = {
            name: sorted(point for point in self._records.measures[name][self._worker].items() if point[0] <= step)
            for name in facts.metric_names(self._records)
        }
        record = attendance.read(self._home, self._log_every)
        record.forget_after(step)
        return History(
            step=step,
            took_part=record.took_part,
            unknown=attendance.size(record.unknown),
            curves={name: _downsample(points) for name, points in curves.items() if points},
            is_thinned=any(len(points) > MAX_POINTS for points in curves.values()),
            versions=Versions(version_of("degan") or "", version_of("torch") or "", platform.python_version()),
        )

    def by_class(self, step: int, verdict: Verdict | None = None) -> ByClass | None:
        """The per-class results of the verdict if the site shares one, or else of its latest evaluation."""
        if not self._shares_classes:
            return None
        if verdict is not None and verdict.classes:
            results = [ClassResult(one.name, one.test, one.together, one.alone) for one in verdict.classes]
            return ByClass(step=verdict.step, metric="accuracy", classes=_without_small_classes(results))

        self._read_new_lines()
        for metric in ("accuracy", metrics.UTILITY.key):
            name = metric + metrics.BY_CLASS
            line = self._records.details.get(name, {}).get(self._worker, {})
            measured_step = as_count(line.get("step"))
            # Step 0 is the untrained model. Without counts, small classes cannot be left out.
            if measured_step and measured_step <= step and line.get("counts") and line.get("classes"):
                values = self._records.lists[name][self._worker][measured_step]
                results = [ClassResult(*row) for row in zip(line["classes"], line["counts"], values, strict=True)]
                return ByClass(step=measured_step, metric=metric, classes=_without_small_classes(results))
        return None

    def _read_new_lines(self) -> None:
        for lines in self._tail.batches():
            for line in lines:
                if line.get("worker") == self._worker:
                    self._records.add_metric(line)


def _downsample(points: list[tuple[int, float | None]]) -> list[tuple[int, float | None]]:
    """At most `MAX_POINTS` evenly spaced points, including the first and the last."""
    stride = max(1, math.ceil((len(points) - 1) / (MAX_POINTS - 1)))
    return [*points[:-1:stride], points[-1]]


def _without_small_classes(results: list[ClassResult]) -> list[ClassResult]:
    hidden = withheld_classes([one.samples or 0 for one in results])
    return [ClassResult(one.name, None, None) if index in hidden else one for index, one in enumerate(results)]
