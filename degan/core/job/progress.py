"""Shows a worker's progress: a log line every ten seconds, which `Console` paces, and a bar on a terminal.

The loop only accumulates each step's losses. A separate thread formats the output, so a slow terminal does not block
training, and a long evaluation or wait is still shown. The thread also warns of each symptom once per incarnation.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from degan.core.job.console import EVALUATING, Console
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import metrics, symptoms
from degan.storage.runs.records import Records, WorkerRecord
from degan.utils import advancing
from degan.utils.durations import duration
from degan.utils.logs import Activity
from peers import activity

LINE_S = 10.0
DRAW_S = 1.0
# During a stop, the launcher takes each record of the status for progress.
STOP_STATUS_S = 3.0
SLOW_STOP_S = 3.0
# An evaluation shows its progress after this time, and again after each such time.
EVALUATION_S = 3.0
# The statistics about peers, and their names in a progress line.
PEER_STAT_LABELS = {"staleness_max": "staleness", "void_rounds": "void rounds"}


class StepReport(NamedTuple):
    """The state of a worker after a step.

    Attributes:
        losses: the losses of this step; empty if the worker did not train in it.
        line: the latest statistics record; empty if there is none yet.
        metrics: the newest value of each metric and baseline; a new dict after each evaluation.
        planned_steps: the run's length as now estimated; None for `run.steps`.
    """

    step: int
    losses: dict[str, float]
    live_peers: int
    line: dict[str, Any]
    metrics: dict[str, float]
    planned_steps: int | None = None


class SymptomWatch:
    def __init__(self, settings: Experiment):
        self._settings = settings
        self._worker = WorkerRecord(0)
        self._records = Records({0: self._worker})
        self._metrics: dict[str, float] = {}
        self._reported: set[str] = set()

    def add(self, report: StepReport) -> None:
        if report.line.get("step") != self._worker.step:
            self._worker.add(report.line)
        if report.metrics is not self._metrics:
            self._metrics = report.metrics
            self._records.measures.clear()
            for name, value in report.metrics.items():
                self._records.add_metric({"step": report.step, "worker": 0, "metric": name, "value": value})

    def new_symptoms(self) -> list[symptoms.Symptom]:
        """The symptoms that no earlier call has returned."""
        new = [
            symptom for symptom in symptoms.detect(self._records, self._settings) if symptom.what not in self._reported
        ]
        self._reported |= {symptom.what for symptom in new}
        return new


class WorkerProgress:
    """Shows the progress of one incarnation of a worker, from `start` to `close`.

    Args:
        now: a monotonic clock, in seconds.

    Attributes:
        stop_status: see `degan.core.job.saving.Saver.status`.
    """

    def __init__(self, console: Console, settings: Experiment, now: Callable[[], float] = time.monotonic):
        self._console = console
        self._now = now
        # On a sparse graph few workers are peers, so the total shown is the highest peer count seen so far.
        self._steps = settings.run.steps
        self._peers = 0
        self._unit = settings.unit
        self._has_peers = not settings.mode.traits.trains_alone and settings.max_workers > 1
        self._lock = threading.Lock()
        self._report: StepReport | None = None
        # What the worker does after its last step, if that takes long.
        self._stage = ""
        # What an evaluation does at present; "" outside one.
        self._evaluation = ""
        # Since the last line: the sum of each loss, and over how many steps.
        self._sums: dict[str, float] = {}
        self._count = 0
        # (step, time) of this incarnation's first step, of the last line, and of the newest step.
        self._first = self._last = self._newest = (0, 0.0)
        self._watch = SymptomWatch(settings)
        # The step reports with new statistics or metrics that `_watch` has not seen yet.
        self._unseen: list[StepReport] = []
        self.stop_status: Callable[[], tuple[Activity, str] | None] = lambda: None
        self._stop_line_s: float | None = None
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="degan-progress", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def note(self, report: StepReport) -> None:
        """Record a step's report; called by the main thread after each step."""
        now = self._now()
        with self._lock:
            previous = self._report
            if previous is None or report.line is not previous.line or report.metrics is not previous.metrics:
                self._unseen.append(report)
            if previous is None:
                self._first = self._last = (report.step, now)
            self._report = report
            self._steps = report.planned_steps or self._steps
            self._newest = (report.step, now)
            self._peers = max(self._peers, report.live_peers)
            if report.losses:
                self._count += 1
                for name, value in report.losses.items():
                    self._sums[name] = self._sums.get(name, 0.0) + value

    def tell(self, stage: str) -> None:
        """Set the text that says what the worker does after its last step."""
        self._stage = stage

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Wrap an evaluation, so that the progress line and the launcher show it instead of the remaining time."""
        self._evaluation = EVALUATING
        self._console.record_activity("evaluation")
        try:
            with advancing.shown_by(self._note_evaluation, EVALUATION_S, self._now):
                yield
        finally:
            self._evaluation = ""
            self._console.record_activity(None)

    def _note_evaluation(self, part: str, done: float) -> None:
        self._evaluation = f"{EVALUATING} ({part} {done:.0%})"
        self._console.record_activity("evaluation", done, part)
        activity.safe_point()

    def close(self, timeout_s: float = 5.0) -> None:
        """Stop the thread, and remove the bar."""
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(timeout_s)
        self.stop_status = lambda: None
        self._console.draw(None)

    def _run(self) -> None:
        next_line_s = self._now() + LINE_S
        interval_s = DRAW_S if self._console.has_bar else STOP_STATUS_S
        while not self._closing.wait(min(interval_s, max(0.0, next_line_s - self._now()))):
            if (status := self.stop_status()) is not None:
                self.show_stop(*status)
            due = self._now() >= next_line_s
            fields = self.fields(is_line=due)
            if fields and self._console.has_bar:
                self._console.draw(fields["step"] / self._steps, text_of(fields, self._unit))
            if due:
                next_line_s += LINE_S
                if fields:
                    self._console.write("progress", text_of(fields, self._unit), **fields)
            self.warn_of_symptoms()
        self.warn_of_symptoms()

    def show_stop(self, kind: Activity, doing: str) -> None:
        """Tell the launcher what a stop waits for. A slow stop is also logged, for a worker that was run by hand."""
        self._console.record_activity(kind, part=doing)
        if self._stop_line_s is None:
            self._stop_line_s = self._now() + SLOW_STOP_S
        elif self._now() >= self._stop_line_s:
            self._stop_line_s = self._now() + LINE_S
            self._console.log(f"a stop is requested: this worker {doing}; a second Ctrl-C ends it at once")

    def warn_of_symptoms(self) -> None:
        """Write a warning for each symptom that has begun since the last call."""
        with self._lock:
            reports, self._unseen = self._unseen, []
        for report in reports:
            self._watch.add(report)
        for symptom in self._watch.new_symptoms():
            self._console.write("warning", symptom.log_sentence)

    def fields(self, is_line: bool) -> dict[str, Any]:
        """The values of a progress line; empty before the first step.

        Args:
            is_line: whether the values go into a log line, which resets the averages of the rate and the losses.
        """
        with self._lock:
            report = self._report
            if report is None:
                return {}
            (first, first_s), (last, last_s), (step, at_s) = self._first, self._last, self._newest
            losses = {name: total / self._count for name, total in self._sums.items()} or dict(report.losses)
            if is_line:
                self._last = self._newest
                self._sums = {}
                self._count = 0
        now = self._now()
        fields: dict[str, Any] = {"step": step, "steps": self._steps}
        if evaluation := self._evaluation:
            fields["stage"] = EVALUATING
            fields["stage_text"] = evaluation
        elif step > last and at_s > last_s:
            fields["steps_per_s"] = (step - last) / (at_s - last_s)
            # Averaged over the incarnation, because evaluations and waits recur.
            fields["left_s"] = (self._steps - step) * (at_s - first_s) / (step - first)
            if "local_steps" in report.line:
                fields["local_steps_per_s"] = report.line["local_steps"] / sum(report.line["spent_s"].values())
        elif self._stage:
            fields["stage"] = self._stage
        elif now - at_s >= LINE_S / 2:
            fields["idle_s"] = now - at_s
        fields["losses"] = losses
        fields |= metric_fields(report.metrics)
        if self._has_peers:
            fields |= {"live_peers": report.live_peers, "peers": self._peers}
            fields |= {
                name: report.line[key] for key, name in PEER_STAT_LABELS.items() if report.line.get(key) is not None
            }
        return fields


def metric_fields(values: dict[str, float]) -> dict[str, Any]:
    """The metrics by family, plus the name and the baseline (`floor`) of the primary metric."""
    names = {name: metrics.parse(name) for name in values}
    fields: dict[str, Any] = {
        parts.family: values[name]
        for name, parts in names.items()
        if not parts.is_floor and not metrics.is_custom(name)
    }
    # Nested, because a custom metric's name may equal another field's name.
    if custom := {
        metrics.plain(name): values[name] for name in metrics.displayed_names(values) if metrics.is_custom(name)
    }:
        fields["custom_metrics"] = custom
    if (name := metrics.primary_metric(values)) and not metrics.is_custom(name):
        fields |= {"metric": name, names[name].family: values[name]}
        if name + metrics.FLOOR in values:
            fields["floor"] = values[name + metrics.FLOOR]
    return fields


def _metric_text(fields: dict[str, Any]) -> str:
    """`FD-DINOv2 1101 (floor 146, 500 samples)`."""
    name = fields["metric"]
    parts = metrics.parse(name)
    kind = metrics.kind_of(name)
    remark = metrics.doubt(fields, name)
    if kind.needs_floor:
        floor = f"floor {fields['floor']:.4g}, " if "floor" in fields else ""
        remark = f"{floor}{parts.samples:,} samples"
    if kind.beside in fields:
        remark = f"{metrics.kind_of(kind.beside).word} {fields[kind.beside]:.4g}"
    part = "test " if name in TRAINING_LABELS else ""
    return f"{part}{kind.word} {fields[parts.family]:.4g}" + (f" ({remark})" if remark else "")


# Metrics of the training batches that share a name with a test metric.
TRAINING_LABELS = {"accuracy": "train accuracy", "rmse": "train RMSE"}


def text_of(fields: dict[str, Any], unit: str = "step") -> str:
    """A progress line: `step 1,200 of 20,000  3.1 steps/s  1 h 41 min left  g_loss 0.71  peers 2 of 2`."""
    parts = [f"{unit} {fields['step']:,} of {fields['steps']:,}"]
    if "steps_per_s" in fields:
        rate, counted = (
            (fields["local_steps_per_s"], "local step")
            if "local_steps_per_s" in fields
            else (fields["steps_per_s"], unit)
        )
        parts += [f"{rate:.3g} {counted}s/s", f"{duration(fields['left_s'])} left"]
    if "idle_s" in fields:
        parts.append(f"no new {unit} for {duration(fields['idle_s'])}")
    if "stage" in fields:
        return f"{parts[0]}  {fields.get('stage_text', fields['stage'])}"
    parts += [f"{TRAINING_LABELS.get(name, name)} {value:.3g}" for name, value in fields["losses"].items()]
    if "metric" in fields:
        parts.append(_metric_text(fields))
    parts += [f"{name} {value:.4g}" for name, value in fields.get("custom_metrics", {}).items()]
    if "peers" in fields:
        parts.append(f"peers {fields['live_peers']} of {fields['peers']}")
    parts += [f"{name} {fields[name]}" for name in PEER_STAT_LABELS.values() if name in fields]
    return "  ".join(parts)
