"""The stages after the exchange: make images, train a student, compare. They need only the bundles.

    w2/bundles/      what was exchanged
    w2/pool/         the images
    w2/student/      the student, and results.json

Each stage saves its progress, can resume, and stops between two batches or epochs on request.
"""

import copy
import functools
import json
import math
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from degan.core.runtime.final_exchange.bundle import FOLDER as BUNDLES
from degan.core.runtime.final_exchange.bundle import Bundle, workers_in
from degan.data.base import to_floats
from degan.data.shard import Shard
from degan.errors import UsageError
from degan.features.one_shot.cooperation import Cooperation
from degan.features.one_shot.makers import GanSampler, ImageNormalisation, Inverter, SyntheticBatch
from degan.features.one_shot.parts import build_gan, bundle_sizes
from degan.features.one_shot.pool import ImagePool, pixels_of
from degan.features.one_shot.student import FOLDER, Student
from degan.features.one_shot.teachers import Teacher, TeacherEnsemble
from degan.metrics.copies import SourceCheck
from degan.metrics.task_evaluator import TaskEvaluator
from degan.models.evaluating import evaluating
from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.one_shot import Inversion, OneShot
from degan.storage.artifacts.image_grids import save_png
from degan.training.device import device_memory
from degan.training.learner.protocol import Learner
from degan.utils.atomic import write_atomically

RESULTS = "results.json"
# The number of images per class in the sample grid.
COLUMNS = 8
# How many images the weights of a learned ensemble are fitted to.
ENSEMBLE_FIT_IMAGES = 1024


def read_bundles(settings: Experiment, home: Path, learner: Learner) -> list[Bundle]:
    """Load the bundles in a worker's folder; `learner` has the teachers' architecture. Raises UsageError."""
    workers = workers_in(home / BUNDLES)
    own = int(home.name[1:]) if settings.mode_as(OneShot).student.own_data else None
    if len(workers) > 1 and own in workers:
        # The student has the real images instead of its own teacher.
        workers.remove(own)
    if not workers:
        raise UsageError(f"{home / BUNDLES} has no bundle; the worker writes them when its teacher finishes training")
    weights, rest = bundle_sizes(learner, build_gan(settings, learner, workers[0]))
    sizes = weights | rest
    shape = learner.sample_shape
    return [Bundle.read(home / BUNDLES, worker, sizes, learner.classes, shape[0]) for worker in workers]


class Stages:
    """The stages of one student.

    Args:
        home: the folder of its worker in the run folder.
        bundles: the bundles of all available teachers.
        own: this worker's shard.
        evaluator: computes test metrics, which are only reported.
        tell: called with a progress message.
        is_leaving: returns whether a stop has been requested.
        others: the students with which this one makes the images; None to make them all.

    Raises:
        UsageError: the files belong to another experiment, or a setting does not fit the bundles.
    """

    def __init__(
        self,
        settings: Experiment,
        home: Path,
        bundles: Sequence[Bundle],
        shape: tuple[int, ...],
        own: Shard | None,
        evaluator: TaskEvaluator,
        device: torch.device,
        log: Callable[[str], None],
        tell: Callable[[str], None] = lambda stage: None,
        is_leaving: Callable[[], bool] = lambda: False,
        others: Cooperation | None = None,
    ):
        self._settings = settings
        self._mode = settings.mode_as(OneShot)
        self._rules = self._mode.student
        self._home, self._evaluator, self._device = home, evaluator, device
        self._log, self._report, self._is_leaving, self._cooperation = log, tell, is_leaving, others
        self._teachers = [Teacher(settings, bundle, shape, device) for bundle in bundles]
        self._ensemble = TeacherEnsemble(self._teachers, self._rules.ensemble)
        classes = len(bundles[0].counts)
        self._user_images = own.source if own is not None and settings.data.name in SITE_DATASETS else None
        own = own if self._rules.own_data else None
        self._check_weights(classes, own)
        self._pool = ImagePool(home, self._rules.batch, shape, classes)
        self._student = Student(settings, home, shape, classes, own, device)
        if isinstance(self._mode.by, Inversion):
            scale = ImageNormalisation(bundles, device)
            self._maker: Inverter | GanSampler = Inverter(self._mode, self._teachers, scale, shape, settings.seed)
        else:
            self._maker = GanSampler(self._mode, self._teachers, settings.seed)
        self._load_moments()

    def _check_weights(self, classes: int, own: Shard | None) -> None:
        weights = self._rules.class_weights
        if weights is None:
            return
        if len(weights) != classes:
            raise UsageError(
                f"mode.student.class_weights: {len(weights)} weights, but the data has {classes} classes; "
                "give one for each"
            )
        known = self._ensemble.known.cpu().numpy()
        is_present = known if own is None else known | own.holds(classes)
        missing = [label for label, weight in enumerate(weights) if weight not in (0, 1) and not is_present[label]]
        if missing:
            raise UsageError(f"mode.student.class_weights: no worker has class {missing[0]}; give it the weight 1")

    @device_memory.explain_oom("distilling", "lower mode.student.batch, or set optimiser.mixed_precision")
    def run(self, stage: str | None = None) -> bool:
        """Run one stage, or all; returns whether they have finished."""
        if stage in (None, "synthesise") and not self._synthesise(self._rules.first_batches):
            return False
        if stage in (None, "student") and not self._train_student():
            return False
        if stage in (None, "evaluate"):
            self._evaluate()
        return True

    # --- making images ----------------------------------------------------------------------

    def _synthesise(self, batches: int) -> bool:
        """Fill the pool up to a number of batches, against the current student."""
        with evaluating(self._student.network) as network:
            network.requires_grad_(False)
            while len(self._pool.lines) < batches:
                batch = self._next(batches, network)
                if batch is None:
                    return False
                logits = None
                if self._rules.labels == "soft":
                    # Use the quantised images, as the pool stores them, so that the logits do not depend on the maker.
                    logits = self._ensemble.logits(to_floats(pixels_of(batch.images)).to(self._device))
                self._save_moments(len(self._pool.lines) + 1)
                self._pool.add(batch, logits)
                self._moments_path(len(self._pool.lines) - 1).unlink(missing_ok=True)
                speed = len(batch.images) / max(1e-9, batch.figures["seconds"])
                self._report(f"images: batch {len(self._pool.lines)} of {batches}, {speed:,.1f} per second")
        return True

    def _next(self, batches: int, network: nn.Module) -> SyntheticBatch | None:
        """The next of `batches` batches; None if this worker is asked to end."""

        make = functools.partial(self._maker.make, student=network)
        number = len(self._pool.lines)
        if self._cooperation is not None:
            return self._cooperation.take(number, batches, make, self._report, self._is_leaving)
        return None if self._is_leaving() else make(number)

    def _moments_path(self, batches: int) -> Path:
        """The file of Adam's moments after `batches` batches; the previous one stays until the next is complete."""
        return self._pool.folder / f"moments-{batches}.safetensors"

    def _save_moments(self, batches: int) -> None:
        if self._maker.moments is not None:
            first, second, steps = self._maker.moments
            tensors = {"exp_avg": first, "exp_avg_sq": second, "steps": torch.tensor(steps)}
            save_file(tensors, self._moments_path(batches))

    def _load_moments(self) -> None:
        path = self._moments_path(len(self._pool.lines))
        if path.exists():
            saved = load_file(path, device=str(self._device))
            self._maker.moments = saved["exp_avg"], saved["exp_avg_sq"], int(saved["steps"])

    # --- the student --------------------------------------------------------------------------

    def _train_student(self) -> bool:
        student = self._rules
        if not self._synthesise(student.first_batches):
            return False
        if student.ensemble == "learned":
            self._fit(self._ensemble)
        while self._student.epoch < student.epochs:
            batches = student.first_batches + student.new_batches * (self._student.epoch + 1)
            if not self._synthesise(batches) or self._is_leaving():
                return False
            line = self._student.train(self._pool, self._ensemble)
            self._report(
                f"student: epoch {line['epoch']} of {student.epochs}, loss {line['loss']:.3f}, "
                f"{line['held_out']:.1%} of the held-out images, {line['pictures']:,} images",
            )
        return True

    def _fit(self, ensemble: TeacherEnsemble) -> None:
        """Fit the weights of an ensemble to the first images, which stay the same."""
        if len(self._pool):
            images, labels = self._pool.take(
                np.arange(min(ENSEMBLE_FIT_IMAGES, len(self._pool), self._rules.first_batches * self._rules.batch))
            )
            ensemble.learn(images.to(self._device), labels.to(self._device))

    # --- the comparison -----------------------------------------------------------------------

    def _evaluate(self) -> None:
        """Measure teachers, ensembles, the mean of the weights and the student on the test samples."""
        rows: list[dict[str, Any]] = []
        if not len(self._evaluator.test):
            return
        for teacher in self._teachers:
            rows.append({"who": f"teacher {teacher.worker}", **self._test_metrics(teacher.network)})
        if len(self._teachers) > 1:
            rows.append({"who": "mean of the teachers' weights", **self._test_metrics(self._mean_network())})
            for kind in ("uniform", "counts", "learned"):
                ensemble = TeacherEnsemble(self._teachers, kind)
                if kind == "learned":
                    self._fit(ensemble)
                rows.append({"who": f"ensemble, {kind}", **self._test_metrics(ensemble.logits)})
        confusion: list[list[int]] = []
        if self._student.epoch:
            rows.append({"who": "student, last", **self._test_metrics(self._student.network.eval())})
            best = self._student.best()
            rows.append({"who": "student, best held-out", **self._test_metrics(best)})
            confusion = self._evaluator.newest_confusion or []
        results = {"rows": rows, "confusion": confusion, "epochs": self._student.lines, "batches": self._pool.lines}
        write_atomically(self._home / FOLDER / RESULTS, json.dumps(results) + "\n")
        if len(self._pool):
            check = None if self._user_images is None else SourceCheck(self._user_images, self._device)
            save_png(self._home / f"fakes-{self._settings.run.steps:06d}.png", self._pool.overview(COLUMNS, check))
        for row in rows:
            self._log(f"{row['who']}: accuracy {row['accuracy']:.1%}")

    def _test_metrics(self, network: Callable[[torch.Tensor], torch.Tensor]) -> dict[str, Any]:
        def logits(samples: torch.Tensor) -> torch.Tensor:
            with torch.no_grad():
                return network(samples.to(self._device)).cpu()

        metrics = {metric.name: metric.value for metric in self._evaluator.evaluate(logits)}
        return {name: _json_safe(metrics[name]) for name in ("accuracy", "loss", "accuracy_by_class")}

    def _mean_network(self) -> nn.Module:
        """The network with the mean of the teachers' weights, weighted by their sample counts."""
        totals = torch.stack([teacher.counts.sum() for teacher in self._teachers])
        shares = (totals / totals.sum()).tolist()
        states = [teacher.network.state_dict() for teacher in self._teachers]
        mean = copy.deepcopy(self._teachers[0].network)
        for name, tensor in mean.state_dict().items():
            if tensor.is_floating_point():
                terms = [share * state[name].cpu().double() for share, state in zip(shares, states, strict=True)]
                tensor.copy_(sum(terms[1:], terms[0]).to(tensor.dtype))
        return mean.eval()


def _json_safe(value: Any) -> Any:
    """A metric for JSON, which has no NaN."""
    if isinstance(value, list):
        return [_json_safe(one) for one in value]
    return value if value is None or math.isfinite(value) else None
