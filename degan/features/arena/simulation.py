"""Simulates one cell within its budget.

The batches of a step are known from the rehearsal, and bytes and time only from a run. A run that exceeds its budget
ends there, and is rerun with the steps that fitted, so that a learning rate schedule has the right length.
"""

import gc
import math
import time
from collections import defaultdict
from collections.abc import Collection
from functools import cached_property, partial
from pathlib import Path

import msgspec
import numpy as np

from degan.core.runtime.task_check import check_task
from degan.data.base import Source
from degan.datasets import dataset
from degan.errors import DivergedError, UsageError
from degan.features.arena import provenance, variants, world
from degan.features.arena.cells import VALIDATION, ArenaCell, CellResult
from degan.features.arena.scores import Scorer, compute_metrics
from degan.features.arena.world.custom_state import CustomState, modules_of, reload_modules
from degan.features.arena.world.workers import OverBudget, World, printable
from degan.metrics.evaluators import create_evaluator
from degan.metrics.metric import primary_metric
from degan.settings import Experiment
from degan.storage.runs.metrics import UTILITY
from degan.training import build
from degan.training.device.choice import take_device

# How many workers' own models are measured; a GAN's metric costs far more.
MEASURED_WORKERS, GAN_MEASURED_WORKERS = 16, 2
# The reruns are limited: failures occur at fractions of a run, so a shorter run may exceed its time again, and `OnEnd`
# sends the same bytes at any length.
MAX_ATTEMPTS = 4


class Simulator:
    """Simulates cells of one task.

    Args:
        settings, source: the settings of any entry, and the training data.

    Attributes:
        learner: a learner on the CPU, only for its sizes.
    """

    def __init__(self, settings: Experiment, source: Source, valid: Source | None = None):
        self._source = source
        self._has_utility = UTILITY.setting in settings.run.metrics
        self.device = take_device(settings.device, 0)
        self._evaluator = create_evaluator(dataset, settings, None, self.device, source, valid)
        self._measured_workers = GAN_MEASURED_WORKERS if settings.classifier is None else MEASURED_WORKERS
        self.learner = build.on_cpu(settings, source)
        # Per `--code`, the digests of the files that any run has opened: a later run may use them from memory.
        self._reads: dict[str | None, dict[Path, str]] = defaultdict(dict)

    @cached_property
    def metric(self) -> str:
        """The name of the ranking metric. On first use the evaluator reads test data, and may train a classifier."""
        if self._has_utility:
            return UTILITY.key
        metric = primary_metric(compute_metrics(self.learner, self._evaluator))
        assert metric is not None, "each kind of learner has such a metric"
        return metric.name

    def run(self, cell: ArenaCell, files: Collection[Path]) -> CellResult:
        """Simulate a cell whose code is already loaded and depends on `files`. Raises UsageError."""
        if not files:
            return self._run_within_budget(cell, files)
        reads = self._reads[cell.code]
        began_ns = time.time_ns()
        while True:
            imported = modules_of({*files, *reads})
            opened = set[Path]()
            with provenance.recording(opened, by=files):
                result = self._run_within_budget(cell, {*files, *reads})
            for file in provenance.with_imports(opened) - reads.keys():
                reads[file] = provenance.code_digest([file])
            late_imports = [module for name, module in modules_of({*files, *reads}).items() if name not in imported]
            if not late_imports:
                break
            # All workers have shared a module that one of them imported during the run.
            reload_modules(late_imports)

        written = provenance.written_since(opened, began_ns)
        shared = [printable(file.name) for file in written]
        remarks = list(result.remarks)
        if shared:
            remarks.append(
                f"reads {shared[0] if len(shared) == 1 else f'{len(shared)} files such as {shared[0]}'}, written "
                "during the run. All simulated workers share files, unlike real ones, and no bytes are counted for it"
            )
        # A result is never reused if a file that it read changed during the run.
        digests = {provenance.encode_path(file): "" if file in written else digest for file, digest in reads.items()}
        return msgspec.structs.replace(result, remarks=remarks, shared=result.shared + shared, reads=digests)

    def _run_within_budget(self, cell: ArenaCell, files: Collection[Path]) -> CellResult:
        steps = cell.settings.run.steps
        metric = self.metric
        has_costly_end = False
        for _ in range(MAX_ATTEMPTS):
            # The workers of the previous run have reference cycles.
            gc.collect()
            try:
                with CustomState(files).isolated():
                    return self._simulate(cell, steps, files)
            except OverBudget as over:
                # If the last step exceeds the budget again, finishing has an extra cost, as in `OnEnd.finish`.
                is_last = over.step == steps
                steps = over.step - (over.excess_steps if is_last and has_costly_end else 1)
                has_costly_end = is_last
                if steps < 1:
                    break
        return CellResult(metric, [], "no result within the budget")

    def _simulate(self, cell: ArenaCell, steps: int, files: Collection[Path]) -> CellResult:
        settings = variants.with_steps(cell.settings, steps)
        periods = {"evaluate_every": math.ceil(steps / cell.points), "snapshot_every": 0, "checkpoint_every": 0}
        settings = msgspec.structs.replace(settings, run=msgspec.structs.replace(settings.run, **periods))
        simulated = World(settings, self._source, cell.conditions, cell.budget, files)
        with CustomState(files, simulated.learner.modules.values()).isolated():
            check_task(simulated.learner, simulated.workers[0].shard, self._evaluator)

        another_learner = partial(build.of_source, settings, self._source, 0, self.device)
        scorer = Scorer(simulated, self._evaluator, self._measured_workers, another_learner)
        simulated.look = scorer.look
        failure = ""
        with np.errstate(all="ignore"):
            try:
                world.play(simulated)
            except DivergedError:
                failure = "diverged"
            except UsageError as error:
                raise UsageError(f"{cell.label}: {error}") from None
            scores = scorer.by_step()
        valid = {
            step: {measure: values.pop(VALIDATION) for measure, values in measures.items() if VALIDATION in values}
            for step, measures in scores.items()
        }
        points = [
            msgspec.structs.replace(point, scores=scores[point.step], valid=valid[point.step])
            for point in simulated.moments()
            if point.step in scores
        ]
        if not failure and (not points or points[-1].step < steps):
            failure = "lost all of its leaders or workers"
        return CellResult(self.metric, points, failure, simulated.remarks(), simulated.shared())
