"""Builds one worker's data, shard, learner and evaluator from the settings."""

import contextlib
import copy
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch

import degan.settings
from degan import user_code
from degan.core.job import sample_grids
from degan.core.job.process import inherited
from degan.core.job.process.origin import OWN_PROCESS, ProcessContext
from degan.core.job.workload import Evaluation, ModeState, Workload
from degan.core.runtime import initial_model
from degan.core.runtime.context import Context
from degan.core.runtime.run_values import INITIAL_WEIGHTS
from degan.core.runtime.site_generator import CopyWatch, without_small_classes
from degan.core.runtime.task_check import check_task
from degan.data import readiness
from degan.data.base import Batch, Source
from degan.data.contents import comparable
from degan.data.data_set import Reader, reading_once
from degan.data.dataset_summary import DatasetSummary
from degan.data.history import History, run_of
from degan.data.pixels import WIDE_KINDS
from degan.data.shard import Shard
from degan.data.sharding import check_all_held, class_counts, split
from degan.errors import UsageError, os_errors
from degan.metrics import held_out
from degan.metrics.copies import SourceCheck
from degan.metrics.evaluate import Evaluator
from degan.metrics.evaluators import create_evaluator, measure_utility
from degan.metrics.metric import Metric, validation_metric
from degan.outgoing.initial_model import InitialModel, pack
from degan.outgoing.policy import Outgoing
from degan.outgoing.site_files import SHARED_ONLY_KEY
from degan.parsing.hook_names import HOOKS
from degan.settings.across_sites import check_model_given
from degan.settings.schema.data import Iid, Own, RunData
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import AnyOwn
from degan.storage.artifacts import learner_state
from degan.storage.artifacts.checkpoints import FROZEN_DIGEST_KEY, WORKER_COUNT_KEY, Checkpoint, data_identity
from degan.storage.artifacts.image_grids import is_drawable
from degan.storage.artifacts.tensor_file import write_tensors
from degan.storage.runs import class_gain, named_classes
from degan.storage.runs.initial_weights import COPY
from degan.storage.runs.named_classes import CLASS_NAMES
from degan.training.device.choice import pick_device
from degan.training.device.random_generators import RNG_LOCK, WorkerRandomState, seeded
from degan.training.gan import reach
from degan.training.init import class_digest, class_weights, initial_weights
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.learner.keep_local import local_tensors
from degan.training.loading.loader import Loader
from degan.training.optim.names import AVERAGE, GENERATOR, MIXTURE
from degan.utils.allocator import reuse_large_blocks
from degan.utils.atomic import write_atomically
from degan.utils.seeds import seed_libraries, spawn_seed
from peers.bus.interface import Bus
from peers.membership.comparison import INFERRED

if TYPE_CHECKING:
    from degan.metrics.task_evaluator import TaskEvaluator

log = logging.getLogger(__name__)

# The number of leading weights by which workers check that custom networks are initialised identically.
COMPARED_WEIGHTS = 1000


# Builds a worker's learner, from the settings, the data and its summary, the worker's number, its device and a log.
BuildLearner = Callable[[Experiment, Source, DatasetSummary, int, torch.device, Callable[[str], None]], GradientLearner]


class LoadedData(NamedTuple):
    """The loaded dataset.

    Attributes:
        source: the training set; the test set for a worker that only tests.
        generators: the process's random generators, if it has run user code.
        history, changes, valid: see `degan.data.data_set.DataSet`.
    """

    found: DatasetSummary
    source: Source
    generators: Sequence[Any] = ()
    history: History | None = None
    changes: str = ""
    valid: Source | None = None


def read(reader: Reader, settings: Experiment) -> LoadedData:
    """Read the data. Raises UsageError: the data is missing or not readable."""
    check_model_given(settings)
    data_set = reader(settings.data)
    summary = data_set.record(settings.data.name, with_contents=True)
    readiness.check(settings, summary, data_set.history)
    source = data_set.read("test" if settings.data.is_test_only else "train").resized(settings.image_size)
    has_user_code = _has_custom_networks(settings) or settings.data.name == "own"
    generators = inherited.generators(source, data_set, *map(user_code.optional_part, HOOKS)) if has_user_code else ()
    valid = None if data_set.valid is None else data_set.valid.resized(settings.image_size)
    return LoadedData(summary, source, generators, data_set.history, data_set.changes, valid)


@dataclass
class Setup(Workload):
    """The workload whose data, learner and evaluator degan builds.

    Attributes:
        sample_reals: returns k training samples for reals.png, float32 (k, *sample_shape); the same ones for the same
            data. None for samples that cannot be plotted, such as ratings.
        generators: the random generators of `LoadedData` that this worker seeds; None if it seeds none.
        left_out: a line that names the classes which are too small for a site to train on.
    """

    settings: Experiment
    worker: int
    outgoing: Outgoing
    shard: Shard
    learner: GradientLearner
    evaluator: Evaluator | TaskEvaluator
    classes: tuple[str, ...]
    counts: list[list[int]]
    facts: dict[str, Any]
    found: DatasetSummary
    sample_reals: Callable[[int], torch.Tensor] | None
    origin: ProcessContext = OWN_PROCESS
    generators: Sequence[Any] | None = None
    history: History | None = None
    changes: str = ""
    parts: Sequence[np.ndarray] = ()
    left_out: str = ""
    copy_watch: CopyWatch = field(default_factory=CopyWatch)

    @classmethod
    def build(
        cls,
        settings: Experiment,
        worker: int,
        outgoing: Outgoing,
        origin: ProcessContext,
        order_seed: int,
        reader: Reader,
        build_learner: BuildLearner,
        inception: Path | None,
    ) -> Setup:
        """Load the data, select the shard, build the networks; `degan.assemble.build_setup` has the arguments.

        Args:
            order_seed: decides the order of the batches.

        Raises:
            UsageError: the data or the initial weights are missing, or the device does not exist.
        """
        device = pick_device(settings.device, settings.local_rank(worker))
        log.info("starting: reading the data")
        # Threads share one custom dataset, which may hold an open file with a shared position, so they read it in turn.
        is_serialised = origin.is_thread and settings.data.name == "own"
        with seeded(settings.seed) if is_serialised else contextlib.nullcontext():
            summary, source, generators, history, changes, valid = origin.data or read(reader, settings)
        if is_serialised:
            source = copy.copy(source)
        parts = split(settings.data.split, source.labels, settings.places, settings.seed, source.people)
        check_classes(settings, source, parts)
        # A worker that was not planned has its own data, or else another worker's shard; see `Coverage`.
        parts = [parts[number % len(parts)] for number in range(max(len(parts), worker + 1))]
        trains = not settings.data.is_test_only
        with seeded(settings.seed) if is_serialised else contextlib.nullcontext():
            parts[worker], left_out = without_small_classes(settings, worker, source, parts[worker])
        shard = Shard(source, parts[worker], order_seed, worker, settings.data.batch_size, settings.data.flip)
        if trains and len(shard) < settings.data.batch_size:
            log.info(
                "data: %d samples do not fill a batch of %d, so they are repeated", len(shard), settings.data.batch_size
            )
        log.info("starting: building the networks")
        learner = build_learner(settings, source, summary, worker, device, log.info)
        if trains:
            with seeded(settings.seed) if is_serialised else contextlib.nullcontext():
                reach.check(settings, learner.modules, source)
                learner.adapt_to(shard)
        learner.samples = len(shard)
        evaluator = create_evaluator(reader, settings, inception, device, source, valid, generators or ())
        if trains and origin.data is None:
            # The fork server has already run this check.
            with seeded(settings.seed):
                check_task(learner, shard, evaluator)
        shared_classes = class_weights.shared_classes(learner, settings, source)
        # Dropout uses torch's global generator, and user code may use any.
        seed = spawn_seed(settings.seed, "global", worker)
        if origin.is_thread:
            generator = WorkerRandomState(seed, device)
            learner.wrap(generator.hold)
            if is_serialised:
                generator.hold(source)
        else:
            torch.manual_seed(seed)
        if origin.is_thread and origin.data is None:
            # Threads in the user's program take turns on that program's own generators.
            generators = None
        else:
            # The lock prevents reseeding during another thread's batch, which uses the same generators.
            with RNG_LOCK:
                seed_libraries(seed, generators)
        shard.reader = Loader(settings, worker, source, device, generators or ())
        if device.type == "cpu":
            reuse_large_blocks()

        counts = class_counts(source.labels, parts, len(source.classes)).tolist()
        if isinstance(settings.data.split, Own):
            # Only the other hosts know their own shards.
            counts = [row if number == worker and trains else [] for number, row in enumerate(counts)]

        def sample_reals(size: int) -> torch.Tensor:
            random = np.random.default_rng(spawn_seed(settings.seed, "reals"))
            return source.take(random.choice(len(source), min(size, len(source)), replace=False))

        return cls(
            settings=settings,
            worker=worker,
            outgoing=outgoing,
            shard=shard,
            learner=learner,
            evaluator=evaluator,
            classes=tuple(source.classes),
            counts=counts,
            facts=_facts(settings, summary, source, learner, shared_classes),
            found=summary,
            sample_reals=sample_reals if trains and is_drawable(source.sample_shape) else None,
            origin=origin,
            generators=generators,
            history=history,
            changes=changes,
            parts=parts[: settings.workers] if settings.splits_one_dataset else (),
            left_out=left_out,
        )

    @property
    def peer_info(self) -> dict[str, Any]:
        inferred = readiness.inferred(self.settings, self.history)
        return super().peer_info | ({INFERRED: inferred} if inferred else {})

    @property
    def samples(self) -> int:
        return len(self.shard)

    @property
    def patients(self) -> int:
        return len(np.unique(self.shard.groups))

    @property
    def drawn(self) -> int:
        return self.shard.drawn

    @property
    def wait_s(self) -> float:
        return self.shard.wait_s

    @property
    def shares_cores(self) -> bool:
        # Workers that are threads compute one at a time.
        return not self.origin.is_thread

    def check(self) -> list[str]:
        return [] if self.settings.data.is_test_only else [*super().check(), *filter(None, [self.left_out])]

    @property
    def local_names(self) -> set[str]:
        local = local_tensors(self.settings.keep_local, self.learner.trained_modules)
        local[AVERAGE] = local.get(GENERATOR, frozenset())
        return {f"{network}.{name}" for network, names in local.items() for name in names}

    def keep_initial_weights(self, home: Path) -> None:
        if not initial_weights.needs_copy(self.settings, self.worker, home):
            return
        metadata = named_classes.as_metadata(self.shard.source.class_names)
        metadata |= class_gain.as_metadata(degan.settings.agreed(self.settings))
        tensors = self.learner.live_tensors()
        with os_errors(f"cannot write to {home}"):
            write_atomically(home / COPY, lambda path: write_tensors(path, tensors, metadata), is_durable=True)

    def context(self, log: Callable[[str], None]) -> Context:
        samples = comparable(self.found.contents) if self.settings.data.name == "own" else None
        context = super().context(log)._replace(evaluator=self.evaluator, shard=self.shard, samples=samples)
        return context._replace(pack_initial=self._pack_initial)

    def _pack_initial(self) -> InitialModel | None:
        data = self.settings.data
        # The workers of a fork server have one disk.
        if self.origin.data is not None or not self.outgoing.sends(initial_model.KIND):
            return None
        return pack(self.settings, run_of(Path(data.history)) if isinstance(data, RunData) and data.history else None)

    def begin_step(self, step: int, rate_share: float) -> None:
        optimiser = self.settings.optimiser
        if optimiser.schedule or optimiser.warm_up:
            self.learner.scale_rates(rate_share)
        if isinstance(self.evaluator, Evaluator) and self.settings.run.evaluate_every:
            self.evaluator.prepare_in_background()

    def use_part(self, number: int, more: Sequence[np.ndarray] = ()) -> None:
        indices = np.concatenate([self.parts[number], *more])
        if np.array_equal(indices, self.shard.indices):
            return
        self.shard.replace_samples(indices)
        # A classifier's statistics are the sum over all shards by now.
        if self.settings.classifier is None:
            self.learner.adapt_to(self.shard)

    def end_step(self, step: int, bus: Bus) -> None:
        self.copy_watch.after_step(self.settings, self.learner, self.drawn / self.samples, self._copy_check)

    def _copy_check(self) -> SourceCheck | None:
        # With differential privacy, nothing but the training may depend on the images.
        if not isinstance(self.evaluator, Evaluator) or self.settings.has_epsilon:
            return None
        return self.evaluator.copy_check

    def next_batch(self) -> Batch:
        return self.shard.next_batch()

    @reading_once()
    def measure(self, validates: bool) -> Evaluation:
        learner = self.learner
        evaluator = self.evaluator
        metrics = []
        if held_out.has_enough_test_samples(self.settings, self.found):
            metrics = [*learner.measure(evaluator.evaluate), *measure_utility(learner, evaluator, self.shard)]
        if not isinstance(evaluator, Evaluator):
            valid = learner.measure(evaluator.validate) if validates else None
            return Evaluation(metrics, valid, confusion=evaluator.newest_confusion)
        pairs = evaluator.nearest
        nearest = None if pairs is None else sample_grids.in_proportion(pairs, len(pairs) // 2, self.found.aspect)
        return Evaluation(metrics, validation_metric(metrics), nearest)

    def measure_snapshot(self) -> list[Metric]:
        has_tests = held_out.has_enough_test_samples(self.settings, self.found)
        return self.learner.measure(self.evaluator.evaluate) if has_tests else []

    def fakes(self) -> np.ndarray | None:
        return sample_grids.fakes(self.settings, self.learner, self.classes, self._copy_check(), self.found.aspect)

    def reals(self) -> np.ndarray | None:
        sample = self.sample_reals
        return (
            None if sample is None else sample_grids.reals(self.settings, self.shard.source, sample, self.found.aspect)
        )

    def close(self) -> None:
        self.shard.close()
        if isinstance(self.evaluator, Evaluator):
            self.evaluator.close()

    def checkpoint(self, step: int, mode_state: ModeState, **values: Any) -> Checkpoint:
        arrays, mode_values = mode_state
        optimiser = {
            **learner_state.optimiser_tensors(self.learner),
            **{f"mode.{name}": torch.from_numpy(array) for name, array in arrays.items()},
        }
        all_values = {
            "counters": learner_state.counters(self.learner),
            "data": self.shard.state(),
            **data_identity(self.found),
            "mode": mode_values,
            **self._model_values(),
            **values,
        }
        frozen = learner_state.frozen_tensors(self.learner)
        saved_once = {}
        if frozen and self.learner.frozen is not None:
            all_values[FROZEN_DIGEST_KEY] = self.learner.frozen.digest(frozen)
            saved_once = frozen if self.learner.frozen.is_saved_once else {}
        model = learner_state.model_tensors(self.learner, frozen)
        return Checkpoint(step, model, optimiser, all_values, degan.settings.agreed(self.settings), saved_once)

    def snapshot(self, step: int) -> Checkpoint | None:
        if self.settings.model is None:
            return None
        tensors = learner_state.model_tensors(self.learner)
        generator = {name: one for name, one in tensors.items() if name.startswith((f"{AVERAGE}.", f"{MIXTURE}."))}
        # The file may be passed on as a model, and no noise protects a description of the data.
        identity = {} if self.settings.has_noise else data_identity(self.found)
        return Checkpoint(step, generator, {}, self._model_values() | identity, {})

    def _model_values(self) -> dict[str, Any]:
        """What it takes besides the settings to build a stored network."""
        values: dict[str, Any] = {"sample_shape": list(self.learner.sample_shape)}
        if self.settings.classifier or self.settings.conditional:
            values |= {"classes": len(self.classes), CLASS_NAMES: list(self.shard.source.class_names)}
        return values

    def _has_same_shard(self, checkpoint: Checkpoint) -> bool:
        previous_workers = checkpoint.agreed.get(WORKER_COUNT_KEY, self.settings.workers)
        is_same_split = previous_workers == self.settings.workers and not checkpoint.is_regrouped
        return is_same_split or not self.settings.splits_one_dataset

    def restore(self, checkpoint: Checkpoint) -> ModeState:
        try:
            counters = checkpoint.values["counters"]
            model = checkpoint.with_frozen(next(iter(self.learner.modules.values())))
            optimiser = checkpoint.optimiser
            if SHARED_ONLY_KEY in checkpoint.values:
                user_code.warn("the keep_local tensors have stayed on the earlier host, and begin again")
                built = self.learner.live_tensors()
                model = {name: built[name] for name in self.local_names & built.keys()} | model
                optimiser = learner_state.optimiser_tensors(self.learner) | optimiser
                counters = counters | self.learner.local_state()[1]
            learner_state.load(self.learner, model, optimiser, counters)
            # After a change of the data or the number of workers, the shard has different samples and a new order.
            # A newcomer may have saved with any shard, and a survivor with a part of an absent worker's.
            has_other_data = checkpoint.values.get("data_digest", self.found.digest) != self.found.digest
            may_differ = self.left_out or (isinstance(self.settings.data.split, Iid) and len(self.parts) > 1)
            has_other_data |= bool(may_differ) and checkpoint.values["data"]["samples"] != self.samples
            if has_other_data or (self.parts and self.worker >= len(self.parts)):
                self.shard.continue_after(checkpoint.values["data"])
            elif self._has_same_shard(checkpoint):
                self.shard.load_state(checkpoint.values["data"])
            if self.generators is not None:
                # The checkpoint restores torch's generator; without reseeding, the other generators would repeat the
                # first steps' numbers.
                seed = spawn_seed(self.settings.seed, "global", self.worker, checkpoint.step)
                with RNG_LOCK:
                    seed_libraries(seed, self.generators)
        except (ValueError, KeyError) as error:
            which = f"{self.settings.unit} {checkpoint.step}"
            fix = "resume with the run's own settings and code, or choose another --out"
            raise UsageError(f"the checkpoint of {which} does not fit: {error}; {fix}") from None
        arrays = {n.removeprefix("mode."): t.numpy() for n, t in checkpoint.optimiser.items() if n.startswith("mode.")}
        return arrays, checkpoint.values["mode"]


def check_classes(settings: Experiment, source: Source, parts: Sequence[np.ndarray]) -> None:
    """Refuse a class that no worker holds, in a run whose result is a generator of all classes. Raises DataError."""
    is_drawing_recipe = settings.conditional and settings.recipe == "drawings"
    needs_all = settings.tracks_classes or is_drawing_recipe or "utility" in settings.run.metrics
    if settings.splits_one_dataset and needs_all:
        check_all_held(class_counts(source.labels, parts, len(source.classes)), source.classes)


def _has_custom_networks(settings: Experiment) -> bool:
    return isinstance(settings.model or settings.classifier, AnyOwn)


def _data_facts(settings: Experiment, found: DatasetSummary, source: Source, classes: Sequence[str]) -> dict[str, Any]:
    """The data properties that must match across workers. Each value names the setting that fixes a mismatch."""
    has_own_data = isinstance(settings.data.split, Own)
    facts = class_digest.as_fact(classes, has_own_data)
    if not has_own_data:
        return facts | {"data (samples)": len(source), "data (digest)": found.digest}

    facts["data (channels)"] = f"{found.channels} (declare them in data.channels)"
    if not settings.data.is_declared:
        fix = "declare data.window, or data.channels to scale by bit depth"
        facts |= {f"data (range of {kind})": f"{found.scales.get(kind, 'none')} ({fix})" for kind in WIDE_KINDS}
    return facts


def _facts(
    settings: Experiment, found: DatasetSummary, source: Source, learner: GradientLearner, classes: Sequence[str]
) -> dict[str, Any]:
    """The values other than settings on which all workers must agree; they must stay small."""
    facts = _data_facts(settings, found, source, classes)
    if settings.init_from:
        facts[INITIAL_WEIGHTS] = initial_weights.digest(learner)
    facts |= user_code.code_metadata()
    if _has_custom_networks(settings):
        # Custom networks may be initialised differently on each host. Rounding errors are ignored.
        first = learner.parameters((0, min(learner.size, COMPARED_WEIGHTS)))
        facts["model (sum of the first weights)"] = round(float(first.sum(dtype=np.float64)), 4)
        facts |= learner.untrained_metadata()
    return facts
