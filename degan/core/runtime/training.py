"""The local side of an algorithm: its networks as vectors, its data, and its local steps.

`Training` serves every call of `degan.algorithms.Algorithm` that involves no other worker. Every gradient passes the
non-finite guard: a step without a usable gradient changes nothing.
"""

import contextlib
import functools
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any

import numpy as np
import torch

from degan import user_code
from degan.algorithms import Correct, Layer
from degan.core.runtime.device_steps import DeviceSteps
from degan.core.runtime.in_place_writes import NetworkVector, WriteTracker
from degan.core.runtime.variances import Variances
from degan.data.base import Batch
from degan.errors import SettingsError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import AnyOwn
from degan.settings.schema.modes import RoundSettings
from degan.settings.schema.modes.optional import optional_settings
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.device.device_vector import DeviceVector
from degan.training.device.transfers import any_nonzero, vector_to_device
from degan.training.learner.accumulation import with_accumulation
from degan.training.learner.buffers import TableWatch, places_of
from degan.training.learner.flat import to_numpy
from degan.training.learner.guard import MAX_MAGNITUDE, NonFiniteGuard
from degan.training.learner.masked import MaskedLearner
from degan.training.learner.protocol import (
    ALTERNATING_BY_TRIAL,
    DISCRIMINATOR_ONLY,
    Counters,
    Learner,
    Section,
    stepped,
)
from degan.training.optim import names
from peers.rules.remote import Remote
from peers.vectors.reduce import is_finite

TABLES_APART = (
    "each worker trains with its own, and if they are unrelated, as codebooks are, the model gets one of them"
)
TABLES_AVERAGED = (
    "each round averages it by position, so if the workers fill it in different orders, as a queue or a codebook that "
    "starts from a batch, name it in keep_local"
)


def empty_vector(size: int) -> np.ndarray:
    return np.empty(size, np.float32)


class Training:
    """The local steps of one worker.

    Args:
        settings: the experiment; its mode has `updates` or `order`, and may have `local_steps`.
        steps: local steps of one `train`; None for the configured number.
        allocate: returns memory that the runner reuses, for the vectors of a `zero_copy` algorithm.

    Attributes:
        steps, time_s: how many local steps one `train` takes or, if `time_s` is not None, for how long it trains.
        overtime: whether it takes another step although that time is over.
        total_steps: the local steps of all calls of `train`.
        vectors: in rounds, the names of the learner's vectors that `model` has; else None.
        size, samples, sample_shape: the learner's attributes of these names.
        on_repeat: called when a batch is used again, which the arena (the simulator) counts as work.
        pending: for `own: lookahead`, the gradients by which `gradient` looks ahead; else None.
        guard: counts the gradients that could not be used.
        losses: the metrics of this step by name; a value from `Algorithm.note` replaces the training metric of the same
            name.
        noted: the names of all notes so far.
        optimiser_steps: how many each section has taken in this step of the algorithm.
        work: the batches of this step of the algorithm, or their samples if the workers' batch sizes may differ; for a
            script, what its pass returns.
        has_usable_gradient: whether this worker's newest gradient was usable; then a zero gradient is applied too.
        may_lag: whether a step of the algorithm may end before an accelerator has reported on it. Its `losses` are then
            those of a slightly earlier step.
        is_in_pass: whether the user's training loop (`Learner.own_pass`) is running.
        counters: the step counts to load with a `model` that includes the optimiser state.
        copies: whether arrays are copied on their way to and from the algorithm; False for a `zero_copy` class.
        is_loading: whether `load` and `load_model` change the networks; False while `start` runs again at a resume.
        loads: how many times they have changed the networks.
        variances: checks the running variances that were loaded.
        writes: loads what the algorithm writes into its copies of the networks.
    """

    def __init__(
        self,
        settings: Experiment,
        learner: Learner,
        log: Callable[[str], None],
        steps: int | None = None,
        allocate: Callable[[int], np.ndarray] = empty_vector,
    ):
        mode = settings.mode
        self.learner = learner
        self.guard = NonFiniteGuard(learner, log)
        self.size, self.sample_shape = learner.size, learner.sample_shape
        self.samples = learner.samples
        self.on_repeat: Callable[[], None] = lambda: None
        self.pending: np.ndarray | None = None
        self._batch: Batch | None = None
        self._full_section = 0, learner.size
        self.vectors: list[str] | None = None
        if isinstance(mode, RoundSettings):
            self.vectors = names.model_vectors(learner.sizes, has_moments=mode.optimiser_state == "average")
        options = optional_settings(mode)
        self._updates = options.local_updates
        self._alternates_by_trial = isinstance(mode, PartialExchange) and mode.alternates_by_trial
        self._lookahead_scale = mode.lookahead_scale if isinstance(mode, PartialExchange) else 1.0
        self.steps: int = steps or options.local_steps
        self.time_s = options.local_time_s
        self.overtime: Callable[[], bool] = lambda: False
        self.total_steps = 0
        self.copies = True
        self._allocate = allocate
        self.is_loading, self.loads = True, 0
        self.variances = Variances(mode, learner, log)
        self.writes = WriteTracker(log)
        self._next_batch: Callable[[], Batch] | None = None
        self.losses: dict[str, float] = {}
        self._accumulate = settings.optimiser.accumulate
        self._discriminator_steps = settings.discriminator_steps
        self._has_local_discriminator = settings.has_local_discriminator
        self.noted: set[str] = set()
        self._notes: dict[str, float] = {}
        self.optimiser_steps: Counter[Section] = Counter()
        self.has_usable_gradient = self.is_in_pass = False
        self.may_lag = False
        self._device_steps: DeviceSteps | None = None
        if isinstance(learner, MaskedLearner) and learner.masks:
            self._device_steps = DeviceSteps(learner, self.guard, self._accumulate, self.optimiser_steps)
        self.counters: Counters = {}
        self.work = 0
        self._batch_work = settings.data.batch_size if settings.has_own_batch_size else 1
        self._tables = None
        is_custom = settings.is_script or isinstance(settings.model or settings.classifier, AnyOwn)
        if is_custom and settings.max_workers > 1 and mode.traits.averages:
            consequence = TABLES_APART if isinstance(mode, PartialExchange) else TABLES_AVERAGED
            self._tables = TableWatch(learner, settings.keep_local, consequence, user_code.announce)

    def begin(self, next_batch: Callable[[], Batch] | None) -> None:
        """Begin a step of the algorithm; without a function for the next batch it has no data."""
        # Before the first step, the networks may still be replaced by a peer's.
        if self._tables is not None and next_batch is not None:
            self._tables.begin_step()
        self._next_batch = with_accumulation(next_batch, self._accumulate, not self.sample_shape)
        self._batch = None
        self.losses = {}
        self.has_usable_gradient = False
        self.optimiser_steps.clear()
        self.work = 0
        self._notes = {}

    def note(self, figures: Mapping[str, float]) -> None:
        """As `Algorithm.note`. Raises ValueError, TypeError: a value is not a number."""
        for name, value in figures.items():
            if isinstance(value, str | complex | np.complexfloating) or np.ndim(value):
                raise ValueError(f"{name} is a {type(value).__name__}; expected a number")
            self.losses[name] = self._notes[name] = float(value)
            self.noted.add(name)

    # --- the networks as vectors --------------------------------------------------------------

    def allocate(self, size: int) -> np.ndarray:
        """Memory for a vector that the algorithm reads."""
        if (spare := self.writes.spare(size)) is not None:
            return spare
        return empty_vector(size) if self.copies else self._allocate(size)

    def model(self, caller: FrameType | None = None) -> np.ndarray:
        """As `Algorithm.model`, float32 (values,); `caller` is the frame of user code, which may write into it."""
        if caller is not None:
            return self.writes.watched(self.model(), NetworkVector(self._pieces, self.load_model), caller)
        if self.vectors is not None:
            model = self.allocate(names.size_of(self.learner.sizes, self.vectors))
            for name, piece in names.split(model, self.learner.sizes, self.vectors).items():
                self.learner.read(name, piece)
            return model
        weights, statistics = self._pieces()
        return np.concatenate([weights, statistics], out=self.writes.spare(weights.size + statistics.size))

    def _pieces(self) -> list[np.ndarray]:
        """The values of `model`; the weights may be a view."""
        if self.vectors is not None:
            return [self.learner.view(name) for name in self.vectors]
        return [self.learner.parameters(self._full_section), self.learner.statistics()]

    def load_model(self, values: np.ndarray) -> None:
        """The inverse of `model`. Raises ValueError: the vector has another type or size."""
        check_vector(values)
        if not self._begin_load(values):
            return
        if self.vectors is not None:
            vectors = names.split(_writable(values), self.learner.sizes, self.vectors)
            self.learner.load(vectors, self.counters)
            return
        size, statistics = self.learner.size, self._statistics_size
        if values.shape != (size + statistics,):
            raise ValueError(f"expected a model of {size + statistics:,} values, got shape {values.shape}")
        self.learner.load_parameters(self._full_section, _writable(values[:size]))
        if statistics:
            self.learner.load_statistics(values[size:])

    @functools.cached_property
    def _statistics_size(self) -> int:
        return self.learner.statistics().size

    @contextlib.contextmanager
    def weights_in_place(self) -> Iterator[np.ndarray | Remote]:
        """The parameters, for the caller to change within this context."""
        if self.learner.is_on_accelerator:
            on_device = stepped(self.learner).weights(self._full_section)
            yield DeviceVector(on_device)
            stepped(self.learner).load_parameters(self._full_section, on_device)
        elif (remote := self.learner.remote_weights()) is not None:
            yield remote
        else:
            weights = self.learner.parameters(self._full_section)
            yield weights
            self.learner.load_parameters(self._full_section, weights)

    def to_device(self, values: np.ndarray) -> Any:
        """As `Algorithm.to_device`. Raises ValueError: this is not a vector."""
        check_vector(values)
        return vector_to_device(values, self.learner.device) if self.learner.is_on_accelerator else values.copy()

    def to_host(self, values: Any) -> np.ndarray:
        """As `Algorithm.to_host`."""
        return values.detach().to("cpu", copy=True).numpy() if isinstance(values, torch.Tensor) else np.array(values)

    @contextlib.contextmanager
    def with_optimiser_steps(self, steps: int) -> Iterator[None]:
        """Within this context, loading a `model` with optimiser state sets the optimisers' step counts to `steps`."""
        self.counters = {names.network_of(name): steps for name in self.vectors or () if names.is_moment(name)}
        if names.DISCRIMINATOR in self.counters:
            self.counters[names.DISCRIMINATOR] *= self._discriminator_steps
        try:
            yield
        finally:
            self.counters = {}

    @property
    def networks(self) -> list[str]:
        """As `Algorithm.networks`."""
        return list(dict.fromkeys(map(names.network_of, self.learner.sizes)))

    @property
    def layers(self) -> dict[str, Layer]:
        """As `Algorithm.layers`."""
        return {name: Layer(*place) for name, place in places_of(self.learner.layers.items()).items()}

    @property
    def lr(self) -> float:
        """As `Algorithm.lr`."""
        return stepped(self.learner).rate

    def network(self, name: str, caller: FrameType | None = None) -> np.ndarray:
        """As `Algorithm.network`; `caller` as for `model`. Raises ValueError: there is no such network."""
        if caller is not None:
            vector = NetworkVector(
                lambda: list(map(self.learner.view, self._vector_names(name))), functools.partial(self.load, name)
            )
            return self.writes.watched(self.network(name), vector, caller)
        return names.concatenate(self.learner.state(self._vector_names(name))[0])

    def load(self, name: str, values: np.ndarray) -> None:
        """As `Algorithm.load`. Raises ValueError: there is no such network, or it has another type or size."""
        check_vector(values)
        if self._begin_load(values):
            self.learner.load(names.split(_writable(values), self.learner.sizes, self._vector_names(name)), {})

    def _begin_load(self, values: np.ndarray) -> bool:
        self.writes.before_change(values)
        if self.is_loading:
            self.loads += 1
            self.variances.note_load()
        return self.is_loading

    def _vector_names(self, name: str) -> list[str]:
        vectors = names.network_vectors(self.learner.sizes, name, has_moments=False)
        if not vectors:
            raise ValueError(f"there is no network {name!r}; this run has {', '.join(self.networks)}")
        return vectors

    # --- local steps --------------------------------------------------------------------------

    def data(self, batches: int) -> Iterator[Batch]:
        """As `Algorithm.data`; samples are moved to the CPU, unless the algorithm is `zero_copy`."""
        for batch in self._batches(batches):
            is_on_device = self.copies and self.sample_shape and not batch.samples.is_cpu
            yield Batch(batch.samples.cpu(), batch.labels) if is_on_device else batch

    def _batches(self, batches: int) -> Iterator[Batch]:
        stepped(self.learner)
        if self._next_batch is not None:
            for _ in range(batches):
                self._batch = self._next_batch()
                self.work += self._batch_work
                yield self._batch

    def _data_for(self, seconds: float) -> Iterator[Batch]:
        """The next batches, until `seconds` have passed; at least one."""
        started_s = time.monotonic()
        yield from self._batches(1)
        while time.monotonic() - started_s < seconds or self.overtime():
            yield from self._batches(1)

    def train(self, correct: Correct | None = None, on_device: bool = False) -> int:
        """As `Algorithm.train`; the losses are the means over the steps."""
        if self._next_batch is None:
            return 0
        self.writes.before_change()
        if self.learner.own_pass is not None and correct is None:
            self.is_in_pass = True
            figures, work = self.learner.own_pass(self.time_s, self.overtime)
            self.losses.update(figures | self._notes)
            self.is_in_pass = False
            self.work += work
            self.total_steps += work
            return work
        learner = stepped(self.learner)
        if correct is not None:
            self._check_one_gradient_a_step("corrects")
        sections = learner.sections(self._updates)
        batches = self._batches(self.steps) if self.time_s is None else self._data_for(self.time_s)
        # A correction is the algorithm's own code, which needs the guard's decision.
        if self._device_steps is not None and correct is None:
            return self._train_on_device(self._device_steps, sections, batches)

        sums: dict[str, float] = {}
        steps = skipped = 0
        for batch in batches:
            steps += 1
            batch = self._train_discriminator_ahead(batch)
            for section in sections:
                gradient, losses, is_usable = self.guard.gradients(section, batch)
                if is_usable and correct is not None and on_device and isinstance(gradient, torch.Tensor):
                    gradient = self._correct_on_device(correct, gradient, section)
                elif is_usable and correct is not None:
                    weights = self.isolated(self.learner.parameters(section))
                    gradient = correct(self.isolated(to_numpy(gradient)), weights, slice(*section))
                    check_vector(gradient, "the corrected gradient")
                    is_usable = self.guard.allows(gradient)
                if is_usable:
                    learner.apply(section, gradient)
                    self.optimiser_steps[section] += 1
                elif learner.has_skipped:
                    learner.skip_step()
                    skipped += 1
                for name, value in losses.items():
                    sums[name] = sums.get(name, 0.0) + value / self.steps
        if self.time_s is not None or skipped:
            sums = {name: total * self.steps / (steps - skipped) for name, total in sums.items()}
        self.losses.update(sums | self._notes)
        self.total_steps += steps
        return steps

    def _train_on_device(self, device_steps: DeviceSteps, sections: list[Section], batches: Iterator[Batch]) -> int:
        """The same steps, without waiting for the guard."""
        steps = 0
        for batch in batches:
            steps += 1
            device_steps.train(sections, [batch, *self._batches(self._discriminator_steps - 1)])
        # Any other algorithm may replace the optimisers' counts, which a late report would then correct.
        self.losses.update(device_steps.losses(self.may_lag and not self.copies), **self._notes)
        self.total_steps += steps
        return steps

    def settle(self) -> None:
        """Wait for an accelerator's reports on all steps, so that the step counts are exact. Raises as the guard."""
        if self._device_steps is not None:
            self._device_steps.settle()

    def _train_discriminator_ahead(self, batch: Batch) -> Batch:
        """Take all but the last of the discriminator's steps, each on its own batch; returns the last one's batch."""
        learner = stepped(self.learner)
        for _ in range(self._discriminator_steps - 1):
            (section,) = learner.sections(DISCRIMINATOR_ONLY)
            gradient, _, is_usable = self.guard.gradients(section, batch)
            if is_usable:
                learner.apply(section, gradient)
            (batch,) = self._batches(1)
        return batch

    def _check_one_gradient_a_step(self, verb: str) -> None:
        if self._discriminator_steps > 1 and not self._has_local_discriminator:
            raise SettingsError(
                f"discriminator_steps: this algorithm {verb} one gradient of both networks in each step; "
                "set keep_local: [discriminator], leave it out, or choose an algorithm that only averages weights"
            )

    def _correct_on_device(self, correct: Callable[..., Any], gradient: torch.Tensor, section: Section) -> torch.Tensor:
        """Apply `correct`. Raises ValueError: the result differs from the gradient in type, shape or device."""
        weights = stepped(self.learner).weights(section)
        if self.copies:
            gradient, weights = gradient.clone(), weights.clone()
        corrected = correct(gradient, weights, slice(*section))
        if not isinstance(corrected, torch.Tensor) or _describe_tensor(corrected) != _describe_tensor(gradient):
            actual = (
                _describe_tensor(corrected) if isinstance(corrected, torch.Tensor) else f"a {type(corrected).__name__}"
            )
            raise ValueError(
                f"the corrected gradient is {actual}; expected {_describe_tensor(gradient)}, as from self.to_device"
            )
        return self.guard.zero_unless_usable(corrected)

    def gradient(self, same_batch: bool = False) -> np.ndarray:
        """As `Algorithm.gradient`; zeros if there is no data, or if the gradient cannot be used."""
        stepped(self.learner)
        if self._next_batch is None:
            return np.zeros(self.learner.size, np.float32)
        # The gradient leaves the GPU only here, where peers need it.
        return self.isolated(to_numpy(self._gradient(same_batch)))

    def _gradient(self, same_batch: bool = False, may_lag: bool = False) -> np.ndarray | torch.Tensor:
        assert self._next_batch is not None, "this step has data"
        self._check_one_gradient_a_step("takes")
        self.writes.before_change()
        if not same_batch:
            self._batch = self._next_batch()
            self.work += self._batch_work
        elif self._batch is None:
            raise ValueError("this step has had no batch yet; call gradient() before gradient(same_batch=True)")
        else:
            self.on_repeat()
        section = self._full_section
        if self._alternates_by_trial:
            (section,) = stepped(self.learner).sections(ALTERNATING_BY_TRIAL)
        looks_ahead = self._load_pending()

        if (device_steps := self._device_steps) is not None:
            further = self._batches(0 if same_batch else self._discriminator_steps - 1)
            on_device = device_steps.gradient(section, [self._batch, *further], looks_ahead)
            self.losses.update(device_steps.losses(may_lag), **self._notes)
            self.has_usable_gradient = not device_steps.is_known_unusable
            if not self.has_usable_gradient:
                stepped(self.learner).discard_local_gradients()
            return on_device

        with stepped(self.learner).looking_ahead() if looks_ahead else contextlib.nullcontext():
            if not same_batch:
                self._batch = self._train_discriminator_ahead(self._batch)
            gradient, losses, self.has_usable_gradient = self.guard.gradients(section, self._batch)
        self.losses.update(losses, **self._notes)
        return gradient

    def _load_pending(self) -> bool:
        """Give the learner the gradients by which it looks ahead; returns whether there are any."""
        # A step with zeros would still apply momentum and weight decay.
        if self.pending is None or not any_nonzero(self.pending) or not is_finite(self.pending):
            return False
        stepped(self.learner).load_gradient(self.pending, self._lookahead_scale)
        return True

    @property
    def can_step_on_device(self) -> bool:
        """Whether there is an accelerator, and this step has data."""
        return self.learner.is_on_accelerator and self._next_batch is not None

    @contextlib.contextmanager
    def step_on_device(self) -> Iterator[Remote]:
        """Compute a gradient on the device, for the caller to change within this context, and then apply it."""
        gradient = self._gradient(may_lag=self.may_lag)
        assert isinstance(gradient, torch.Tensor), "it is on the accelerator"
        # A masked gradient adds nothing to the bound. It is below `MAX_MAGNITUDE`, and 1.5 times that can be squared.
        vector = DeviceVector(gradient, self.guard.largest)
        yield vector
        assert vector.bound is not None, "it had one before"
        # Synchronise with the device only if the bound is inconclusive.
        is_usable = vector.bound < MAX_MAGNITUDE / 2 or self.guard.allows_combined(gradient)
        if not is_usable or not (self.has_usable_gradient or vector.bound):
            return
        if self._device_steps is not None:
            self._device_steps.apply(is_own=not vector.bound)
        else:
            stepped(self.learner).apply(self._full_section, gradient)
            self.optimiser_steps[self._full_section] += 1

    def isolated(self, values: np.ndarray) -> np.ndarray:
        """Copy an array to or from the algorithm, unless that is `zero_copy`. The rehearsal refuses other types."""
        return values.copy() if self.copies and isinstance(values, np.ndarray) else values

    def apply(self, gradient: np.ndarray) -> None:
        """As `Algorithm.apply`. Zeros cause no step, unless they are this worker's own gradient."""
        learner = stepped(self.learner)
        check_vector(gradient)
        self.writes.before_change(gradient)
        if self.guard.allows_combined(gradient) and (self.has_usable_gradient or any_nonzero(gradient)):
            learner.apply(self._full_section, _writable(gradient))
            self.optimiser_steps[self._full_section] += 1

    def end(self) -> None:
        """Update the EMA after the steps that were taken. Raises as `Variances.check`."""
        for section, steps in self.optimiser_steps.items():
            if steps > 0:
                self.learner.average(section, steps)
        self.variances.check()


def check_vector(vector: object, name: str = "this") -> None:
    """Refuse anything but a float32 array of one dimension. Raises ValueError."""
    if isinstance(vector, np.ndarray) and vector.dtype == np.float32 and vector.ndim == 1:
        return
    actual = f"{vector.dtype} {vector.shape}" if isinstance(vector, np.ndarray) else f"a {type(vector).__name__}"
    raise ValueError(f"{name} is {actual}; expected a float32 array of one dimension")


def _describe_tensor(values: torch.Tensor) -> str:
    return f"{values.dtype} {tuple(values.shape)} on {values.device}"


def _writable(values: np.ndarray) -> np.ndarray:
    """Copy a read-only array, about which torch would warn; return any other array unchanged."""
    return values if values.flags.writeable else values.copy()
