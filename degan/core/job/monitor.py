"""Records a worker's statistics, metrics, sample images and snapshots.

They go to the run folder, the trackers, the worker's node and the progress line. A failed write never ends the
training.
"""

import contextlib
import json
import math
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from degan import user_code
from degan.core.job.best_round import BestRound
from degan.core.job.bottleneck import advised_workers
from degan.core.job.describe import data_mode
from degan.core.job.hooks import Site
from degan.core.job.progress import StepReport
from degan.core.job.trackers import Trackers
from degan.core.job.waiting import WaitWatch
from degan.core.runtime.mode import Mode, Runner
from degan.metrics.metric import Metric, score
from degan.outgoing.policy import Outgoing
from degan.settings.schema.models import OwnTask
from degan.storage.artifacts import snapshot_file
from degan.storage.artifacts.image_grids import save_png
from degan.storage.runs import likeness
from degan.storage.runs.disk import Disk
from degan.storage.runs.folder import CONFUSION, NEAREST, worker_folders
from degan.storage.runs.journal import Journal
from degan.storage.runs.metrics import POOLED_CASES_KEY, as_fields, is_custom, kind_of, plain
from degan.storage.runs.ranking import Rank
from degan.storage.runs.records import PLANNED_STEPS, TRAFFIC_COUNTERS
from degan.storage.runs.snapshots import Snapshots
from degan.training.optim.names import CLASSIFIER, MODEL
from degan.utils.atomic import write_atomically
from degan.utils.locks import is_locked
from degan.utils.seeds import spawn_seed
from peers import activity, timesheet
from peers.types import MembershipView

# Until the first snapshot, sample images are saved after this training time, and again whenever it has doubled.
FIRST_GRID_S = 40.0
# Skipped at step 0, where they would spend a long time on noise.
SLOW_METRICS = frozenset({"dinov2", "fd_dinov2", "utility"})
# At most this many workers evaluate the same model on the same test samples.
MAX_REPLICAS = 16


class Status:
    """What a worker publishes at its node while it trains; by default its newest records."""

    def __init__(self, outgoing: Outgoing, worker: int, run: Path):
        pass

    def extend(self, news: bytes, step: int) -> bytes:
        """The status after `step`; `news` is `degan.storage.runs.journal.Journal.newest`."""
        return news


class Monitor:
    """Records the statistics, metrics and images of one incarnation. Not thread-safe.

    Args:
        best: the tracker of the best round, updated after each evaluation.
        report: called with the worker's progress after each step.
    """

    def __init__(
        self,
        site: Site,
        mode: Mode,
        best: BestRound,
        disk: Disk,
        status: Status,
        report: Callable[[StepReport], None],
        evaluating: Callable[[], contextlib.AbstractContextManager[None]],
    ):
        self._workload = site.workload
        self._settings = site.workload.settings
        self._mode = mode
        self._run_folder = site.run
        self._log = site.console.log
        self._announce = site.console.announce
        self._report = report
        self._evaluating = evaluating
        self._best = best
        self._disk = disk
        self._journal = Journal(site.run, site.workload.worker, partial(disk.report, "records"))
        self._snapshots = Snapshots(site.home, self._settings.run.keep_snapshots_mb * 10**6)
        self._keeps_snapshots = self._snapshots.limit_bytes > 0
        self._status = status
        self._trackers: Trackers
        self._is_tracking = False
        self._next_grid_s = FIRST_GRID_S
        # The newest finite score, by step; lower is better.
        self._score: dict[int, float] = {}
        # The latest statistics record, and the latest metrics by name, for the progress display.
        self._latest_stats: dict[str, Any] = {}
        self._metrics: dict[str, float] = {}
        # The step and timers at which the next record's interval begins, and the losses since then.
        self._since = self._recorded_steps = 0
        self._interval_timers: dict[str, float] = {}
        self._losses: dict[str, list[float]] = defaultdict(list)
        # Training time, time waiting for data, and samples drawn before this incarnation's first step.
        self._initial_totals = 0.0, 0.0, 0
        self._has_advised = False
        # Until its first peer, what a lone worker writes stays on its own node; a relay is somebody else's.
        self._is_lone = self._settings.workers == 1 and self._settings.security.study is None
        self._unsent_bytes: dict[str, float] = {}
        self._waits = WaitWatch(self._settings)

    def forget_after(self, step: int) -> None:
        """Drop the statistics after `step`, because the worker trains these steps again."""
        self._journal.forget_after(step)

    @contextlib.contextmanager
    def tracking(self, step: int) -> Iterator[None]:
        """Open the trackers, continuing after `step`. All methods below need this context."""
        self._trackers = Trackers(self._settings, self._workload.worker, self._run_folder, step, self._log)
        self._is_tracking = True
        try:
            yield
        finally:
            self._is_tracking = False
            self._trackers.close()

    # --- statistics ---------------------------------------------------------------------------

    def begin_stats(self, step: int, trained_s: float) -> None:
        """Start the first interval of statistics after `step`."""
        self._since = step
        activity.current().timesheet.take()
        stats = self._mode.stats()
        self._interval_timers, self._void_rounds = self._timers(trained_s, stats), stats.get("void_rounds", 0)
        self._initial_totals = trained_s, self._workload.wait_s, self._workload.drawn

    def note_step(self, step: int, losses: dict[str, float], company: MembershipView) -> None:
        """Record a step's losses. An algorithm may report a value in some steps only."""
        for name, value in losses.items():
            self._losses[name].append(value)
        if company.live:
            self._is_lone = False
        planned = self._mode.length.last
        self._report(StepReport(step, losses, len(company.live), self._latest_stats, self._metrics, planned))

    def write_stats(self, step: int, trained_s: float, alone_steps: int) -> None:
        """Write a statistics record. Its losses and times are means over the steps since the previous record."""
        stats = self._mode.stats()
        seconds = self._timers(trained_s, stats)
        record: dict[str, Any] = {"step": step, "time_s": round(trained_s, 3), "images": self._workload.drawn}
        record |= {name: sum(values) / len(values) for name, values in self._losses.items()}
        record |= stats | self._traffic(stats)
        record |= {
            name: (total - self._interval_timers[name]) / (step - self._since) for name, total in seconds.items()
        }
        spent_s = activity.current().timesheet.take()
        # The steps of a void round have not entered the model.
        before, self._void_rounds = self._void_rounds, stats.get("void_rounds", 0)
        spent_s[timesheet.VOID] = spent_s[timesheet.TRAINING] * min(
            1.0, (self._void_rounds - before) / (step - self._since)
        )
        spent_s[timesheet.TRAINING] -= spent_s[timesheet.VOID]
        record["exchange_s"] = spent_s.get(timesheet.EXCHANGE, 0.0) / (step - self._since)
        record["spent_s"] = {entry: rounded for entry, total in spent_s.items() if (rounded := round(total, 6))}
        if isinstance(self._mode, Runner) and (training := self._mode.driver.training).time_s is not None:
            record["local_steps"] = training.total_steps - self._recorded_steps
            self._recorded_steps = training.total_steps
            if self._settings.is_script:
                # A pass by the clock is no pass over the script's samples.
                del record["images"]
        if self._settings.run.budget:
            record[PLANNED_STEPS] = self._mode.length.last
        if alone_steps:
            record["alone_steps"] = alone_steps
        record |= self._advice(trained_s)
        if warning := self._waits.warning(spent_s, step - self._since):
            self._announce(warning)

        self._journal.stats(record)
        self._publish_newest(step)
        self._trackers.scalars(step, record)
        self._latest_stats = record
        self._since = step
        self._interval_timers = seconds
        self._losses.clear()

    def _traffic(self, stats: dict[str, Any]) -> dict[str, float]:
        """The counters of bytes, without those from the time in which the worker had no peer yet."""
        if self._is_lone:
            self._unsent_bytes = {key: stats[key] for key in TRAFFIC_COUNTERS if stats.get(key)}
        return {key: stats[key] - unsent for key, unsent in self._unsent_bytes.items()}

    def _timers(self, trained_s: float, stats: dict[str, Any]) -> dict[str, float]:
        """The cumulative timers in seconds, by their keys in a statistics record."""
        return {"step_s": trained_s, "data_s": self._workload.wait_s, "wait_s": stats["wait_s"]}

    def _advice(self, trained_s: float) -> dict[str, int]:
        """The advised `data.num_workers` for a statistics record, if data loading is the bottleneck. Logs it once."""
        data = self._settings.data
        elapsed_s = trained_s - self._initial_totals[0]
        wait_s = self._workload.wait_s - self._initial_totals[1]
        drawn = self._workload.drawn - self._initial_totals[2]
        workers = advised_workers(wait_s, elapsed_s, drawn / data.batch_size, data.num_workers or 0)
        if workers is None:
            return {}
        if not self._has_advised:
            self._has_advised = True
            share = f"{wait_s / elapsed_s:.0%} of the training time is waiting for batches"
            self._log(f"warning: the data is the bottleneck: {share}; set data.num_workers to {workers}")
        return {"advised_num_workers": workers}

    def _publish_newest(self, step: int) -> None:
        """Publish the newest records at this worker's node."""
        if self._mode.bus is not None:
            self._mode.bus.set_status(self._status.extend(self._journal.newest, step))

    # --- sync points --------------------------------------------------------------------------

    def skip(self, step: int) -> None:
        """At a sync point without a model to evaluate, tell the others not to wait for this worker's metric."""
        if step and self._is_due(step, self._settings.run.evaluate_every):
            self._best.judge(step, None)

    def show(self, step: int, is_chosen: bool | None = None) -> None:
        """At a sync point, save sample images and evaluate if they are due, and call the user's `at_sync`.

        Args:
            is_chosen: whether this worker evaluates for all, if `FinalEvaluation` has decided that.
        """
        run = self._settings.run
        if self._is_due(step, run.evaluate_every):
            self._waits.restart()
        if not self._evaluates(is_chosen):
            if self._is_due(step, run.snapshot_every) and self._is_first_in_folder():
                # The evaluating worker's host may be lost, and its snapshots with it.
                self._save_snapshot(step)
            self.skip(step)
        else:
            # A custom network or dataset may draw random numbers in evaluation mode too.
            with self._workload.learner.preserving_rng(self._workload.origin.is_thread):
                if self._is_due(step, run.snapshot_every):
                    self.draw(step, is_for_run=is_chosen or self._mode.is_first())
                if self._is_due(step, run.evaluate_every) and (step or SLOW_METRICS.isdisjoint(run.metrics)):
                    self.evaluate(step, is_candidate=step > 0)
                elif run.measure_snapshots and run.evaluate_every and self._is_due(step, run.snapshot_every):
                    with self._evaluating():
                        self._write_metrics(step, self._workload.measure_snapshot())

        if (at_sync := user_code.optional_part("at_sync")) is not None:
            worker = self._workload.worker
            with self._workload.learner.lent(spawn_seed(self._settings.seed, "at_sync", worker, step)) as networks:
                if isinstance(self._settings.classifier, OwnTask):
                    networks = {MODEL if name == CLASSIFIER else name: one for name, one in networks.items()}
                metrics = {plain(name): value for name, value in self._metrics.items()}
                user_code.call(
                    "at_sync", at_sync, user_code.SyncPoint(step, worker, metrics, networks, self._journal.folder)
                )

    def evaluate_final(self, step: int, is_chosen: bool | None) -> None:
        """Sample from and evaluate the final model after its round has been judged; `is_chosen` is as in `show`."""
        if self._evaluates(is_chosen):
            with self._workload.learner.preserving_rng(self._workload.origin.is_thread):
                if self._settings.run.snapshot_every:
                    self.draw(step, is_for_run=is_chosen or self._mode.is_first())
                if self._settings.run.evaluate_every:
                    self.evaluate(step)

    def _evaluates(self, is_chosen: bool | None) -> bool:
        """Whether this worker evaluates and saves samples. If many share a model and a test set, a few suffice."""
        if self._settings.evaluates_once:
            return self._mode.is_first() if is_chosen is None else is_chosen
        is_replica = self._mode.is_shared and self._settings.splits_one_dataset and not self._mode.is_first()
        return not is_replica or self._workload.worker < MAX_REPLICAS

    def _is_first_in_folder(self) -> bool:
        """Whether no running worker with a lower number shares this run folder."""
        homes = worker_folders(self._run_folder).items()
        return not any(is_locked(home / "pid") for number, home in homes if number < self._workload.worker)

    def _is_due(self, step: int, every: int) -> bool:
        return every > 0 and (step % every == 0 or step == self._mode.length.last)

    def evaluate(self, step: int, is_candidate: bool = False) -> None:
        """Evaluate the model, and record its metrics.

        Args:
            is_candidate: whether this step may become the best round.
        """
        with self._evaluating():
            metrics, valid, nearest, confusion = self._workload.measure(is_candidate)
        if is_candidate:
            self._best.judge(step, valid)
        self._write_metrics(step, metrics)
        summaries = [f"{plain(one.name)} {one.value:.4g}" for one in metrics if is_custom(one.name)]
        if valid is not None and is_candidate:
            self._trackers.scalars(step, {f"validation/{plain(valid.name)}": valid.value})
            summaries.append(f"validation {kind_of(valid.name).word} {valid.value:.4g}")
        if summaries:
            self._log(f"{self._settings.unit} {step:,}: {', '.join(summaries)}")
        if figures := likeness.of_values({one.name: one.value for one in metrics if isinstance(one.value, float)}):
            self._log(f"{self._settings.unit} {step:,}: {' '.join(figures.sentences)}")

        if (value := score(metrics)) is not None and math.isfinite(value):
            self._score = {step: value}
        if nearest is not None:
            self._save_image(self._journal.folder / NEAREST, nearest, data_mode(self._settings))
        if confusion is not None:
            self._save_confusion(step, confusion)

    def record(self, step: int, metrics: list[Metric]) -> None:
        """Write the workload's own metrics, also after `tracking`. They do not select a checkpoint."""
        with contextlib.nullcontext() if self._is_tracking else self.tracking(step):
            self._write_metrics(step, metrics)

    def _write_metrics(self, step: int, metrics: list[Metric]) -> None:
        extra_fields = {} if self._best.choice.best is None else {"best_step": self._best.choice.best}
        if self._settings.data.folds:
            extra_fields[POOLED_CASES_KEY] = self._workload.found.in_folds
        for metric in metrics:
            name = plain(metric.name)
            seconds = round(metric.seconds, 3)
            drawn = self._workload.drawn
            self._journal.metric(
                step, drawn, name, metric.value, seconds, **as_fields(metric.name), **metric.details, **extra_fields
            )
        self._trackers.scalars(step, {metric.name: metric.value for metric in metrics})
        self._publish_newest(step)
        # Replace the dict instead of updating it, because the progress thread reads it.
        self._metrics = self._metrics | {one.name: one.value for one in metrics if isinstance(one.value, float)}

    def _save_confusion(self, step: int, counts: list[list[int]]) -> None:
        path = self._journal.folder / CONFUSION
        try:
            write_atomically(path, json.dumps({"step": step, "counts": counts}))
        except OSError as error:
            self._log(f"cannot write {path}: {error.strerror or error}; continuing without it")

    def score_at(self, step: int) -> float | None:
        """The score for the checkpoint of a step; None if this step has not been evaluated."""
        return self._score.get(step)

    # --- images -------------------------------------------------------------------------------

    def draw(self, step: int, is_for_run: bool) -> None:
        """Save the generator and its samples in the worker's folder; with `is_for_run` these also in the run's."""
        self._save_snapshot(step)
        image = self._workload.fakes()
        if image is None:
            return
        name = f"fakes-{step:06d}.png"
        if self._save_image(self._journal.folder / name, image):
            self._trackers.image(step, self._journal.folder / name)
        if is_for_run:
            self._save_image(self._run_folder / name, image)

    def save_early_samples(self, step: int, trained_s: float) -> None:
        """Show samples early if the first snapshot is far off. The training stays bitwise the same."""
        if step >= self._settings.run.snapshot_every or trained_s < self._next_grid_s:
            return
        self._next_grid_s = 2 * trained_s
        if self._mode.is_first():
            with self._workload.learner.preserving_rng(self._workload.origin.is_thread):
                self.draw(step, is_for_run=True)

    def _save_snapshot(self, step: int) -> None:
        snapshot = self._workload.snapshot(step) if self._keeps_snapshots else None
        if snapshot is None:
            return

        size_bytes = snapshot_file.size_bytes(snapshot)
        if size_bytes > self._snapshots.limit_bytes:
            self._keeps_snapshots = False
            self._log(
                f"the generator has {size_bytes / 10**6:,.1f} MB, so no snapshot keeps it; raise run.keep_snapshots_mb"
            )
            return
        add = partial(self._snapshots.add, step, size_bytes, partial(snapshot_file.write, snapshot))
        try:
            self._disk.write(Rank.SNAPSHOT, size_bytes, add)
        except OSError as error:
            self._report_failure("a snapshot", self._snapshots.folder, error)

    def _save_image(self, path: Path, image: np.ndarray, mode: int | None = None) -> bool:
        """Returns whether the image was saved."""
        try:
            # A PNG has about this size.
            size_bytes = len(zlib.compress(image.tobytes(), 1))
            self._disk.write(Rank.GRID, size_bytes, partial(save_png, path, image, mode))
        except OSError as error:
            self._report_failure("an image", path.parent, error)
            return False
        return True

    def _report_failure(self, what: str, folder: Path, error: OSError) -> None:
        self._disk.report(what, f"cannot save {what} in {folder}: {error.strerror or error}; continuing without it")
