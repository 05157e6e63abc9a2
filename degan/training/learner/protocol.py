"""The interface of a learner: get the shared tensors, set them, train once, evaluate, and save its state.

| learner | trains once by |
| --- | --- |
| a `SteppedLearner`: a GAN, a classifier, a custom model | `gradients` and `apply`, which the runtime calls |
| a `Learner` with the user's own loop | `own_pass` |

`degan.training.optim.names` has the names of the vectors.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, cast

import numpy as np
import torch
from torch import nn

from degan.data.base import Batch
from degan.errors import UsageError
from degan.training.learner.frozen import Frozen
from degan.training.learner.total import Summed

# float32, one-dimensional, by name.
Vectors = dict[str, np.ndarray]
# Steps of an optimiser by network, batches that a BatchNorm layer has seen, steps of the EMA.
Counters = dict[str, int]
State = dict[str, torch.Tensor]
# The slice of the vector that a local step updates: the index of its first value, and one past its last.
Section = tuple[int, int]
# A gradient, float32 (section's size,), and the losses by name. On a CPU these are an array and numbers. On a GPU they
# are device tensors, so that nothing synchronises until `degan.training.learner.guard` fetches a step's values at once.
Step = tuple[np.ndarray | torch.Tensor, dict[str, Any]]
# Runs one pass of the user's loop: for so many seconds if they are given, and then while the function returns True.
# Returns its losses and its work: the steps of a pass by the clock, else 1. Raises `LeftError`.
OwnPass = Callable[[float | None, Callable[[], bool]], tuple[dict[str, float], int]]

# For `SteppedLearner.sections`: the further steps of `discriminator_steps`.
DISCRIMINATOR_ONLY = "discriminator_only"
# For `SteppedLearner.sections`: alternating updates as one gradient, by a trial step of the discriminator.
ALTERNATING_BY_TRIAL = "alternating_by_trial"


class LeftError(UsageError):
    """The user's training loop has ended without finishing its pass, so the worker leaves the run."""


class Place(NamedTuple):
    """Where a tensor lies in a vector."""

    span: slice
    shape: tuple[int, ...]


class ConditionalSampler(NamedTuple):
    """A conditional generator: a function of latents and labels, the latent size, and the classes it knows."""

    sample: Callable[..., torch.Tensor]
    latent: int
    classes: list[int]


class UserOptimiser(Protocol):
    """What the runtime and the checkpoints use of `degan.training.tasks.custom_optimiser.CustomOptimiser`."""

    taken: int
    needs_closure: bool
    needs_backward: bool

    @property
    def sizes(self) -> dict[str, int]: ...
    def undoes_means(self) -> bool: ...
    def saved(self) -> State: ...
    def restore(self, tensors: State) -> None: ...


class Carried(Protocol):
    """State of the user's own loop that a joiner takes from its helper, in at most `max_bytes`."""

    max_bytes: int
    facts: dict[str, str]

    def pack(self) -> np.ndarray:
        """A copy of the state: bytes, viewed as float32."""

    def receive(self, packed: np.ndarray) -> None:
        """Begin the next pass with another worker's state. Raises KeyError, TypeError, ValueError."""


class Learner:
    """All that a worker trains, as tensors that it shares and saves.

    Attributes:
        size: the number of values in the vector: all trainable parameters that are not local.
        sizes: the number of values by vector: parameters, running statistics, optimiser state, then the EMA.
        local_networks: the names of the networks that are entirely local.
        losses: the names of the losses of each step.
        classes, sample_shape: the data's class count and sample shape; 1 and () if degan does not read the data.
        samples: the size of its worker's shard; set by the shard's owner.
        latent: the size of its generator's input; 0 without one.
        starts_alike: whether all workers build the same initial weights; otherwise one worker sends its weights.
        own_pass: None if the runtime takes the steps.
        summed: the part of the network that is computed from sums over the data.
        frozen: the parameters that its checkpoints leave out.
        carried: what a joiner takes besides the vectors.
        has_quick_passes: whether its passes are too quick to read all weights after each.
    """

    size: int
    sizes: dict[str, int]
    local_networks: list[str]
    losses: tuple[str, ...]
    classes: int
    sample_shape: tuple[int, ...]
    device: torch.device
    samples = 1
    latent = 0
    starts_alike = True
    own_pass: OwnPass | None = None
    summed: Summed | None = None
    frozen: Frozen | None = None
    carried: Carried | None = None
    has_quick_passes = False

    def wrap(self, wrapper: Callable[[Any], None]) -> None:
        wrapper(self)

    # --- the shared tensors -----------------------------------------------------------------------

    @property
    def facts(self) -> dict[str, Any]:
        """Values other than settings on which all workers must agree."""
        raise NotImplementedError

    @property
    def blueprint(self) -> bytes:
        """What the organiser needs to name the tensors of the final model; empty if the settings suffice."""
        return b""

    @property
    def layers(self) -> dict[str, tuple[int, ...]]:
        """The shapes of the tensors of the vector, in its order, by their names in a checkpoint."""
        raise NotImplementedError

    @property
    def buffers(self) -> dict[str, Place]:
        """The buffers in `statistics`, by their names in a checkpoint."""
        return {}

    @property
    def averages(self) -> Sequence[Sequence[slice]]:
        """The spans in `statistics` of the EMAs that user code updates, in groups."""
        return ()

    def untrained_averages(self) -> int:
        """A mask with a bit for each group of `averages` that this worker has never updated."""
        return 0

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """As `layers`, without the names."""
        return list(self.layers.values())

    @property
    def dtypes(self) -> Sequence[tuple[int, str]]:
        """The size and dtype name of each tensor in `model`; empty if all workers' tensors are always float32."""
        return ()

    @property
    def fixed_sizes(self) -> dict[str, int]:
        """As `sizes`, for the vectors that belong to the final model but are never exchanged."""
        return {}

    @property
    def is_midway(self) -> bool:
        """Whether the weights are those of a trial step, or of an unfinished step of the optimisers."""
        return False

    @property
    def is_personal(self) -> bool:
        """Whether the run's main network has local tensors, so that it differs between workers."""
        return False

    def parameters(self, section: Section) -> np.ndarray:
        """The weights of a section, float32 (section's size,); on the CPU it may be their own memory."""
        raise NotImplementedError

    def load_parameters(self, section: Section, values: np.ndarray) -> None:
        """The inverse of `parameters`."""
        raise NotImplementedError

    @property
    def is_on_accelerator(self) -> bool:
        """Whether it is a `SteppedLearner` whose vectors are on an accelerator."""
        return False

    def remote_weights(self) -> Any:
        """The weights as a `peers.rules.remote.Remote`, if they are not one array or tensor; else None."""
        return None

    def statistics(self) -> np.ndarray:
        """The running statistics of all networks, float32 (buffers,); a copy."""
        raise NotImplementedError

    def load_statistics(self, values: np.ndarray | torch.Tensor) -> None:
        """The inverse of `statistics`."""
        raise NotImplementedError

    def view(self, name: str) -> np.ndarray:
        """A vector of `sizes`, read-only."""
        raise NotImplementedError

    def read(self, name: str, out: np.ndarray) -> None:
        """Copy a vector of `sizes` into `out`, float32 (its size,); unlike `view`, without a temporary copy."""
        out[:] = self.view(name)

    def all_counters(self) -> Counters:
        """The counters of `state`, without copying the vectors."""
        return self.state()[1]

    def state(self, names: Iterable[str] | None = None) -> tuple[Vectors, Counters]:
        """Copies of the named vectors (without names: all), and the counters of their networks."""
        raise NotImplementedError

    def load(self, vectors: Mapping[str, np.ndarray], counters: Counters) -> None:
        """Load the given vectors and counters only. Raises ValueError: a name is unknown, or a size is wrong."""
        raise NotImplementedError

    @contextlib.contextmanager
    def restoring(self, names: Iterable[str]) -> Iterator[None]:
        """A context after which these vectors and their counters are as before."""
        before = self.state(names)
        try:
            yield
        finally:
            self.load(*before)

    def weight_norm(self) -> float | None:
        """The norm of the exchanged weights, if the learner has a quicker way than reading all of them."""
        return None

    def note_initial(self) -> None:
        """Called when the learner holds the initial weights that it has got from a peer (see `starts_alike`)."""

    def average(self, section: Section, steps: int = 1) -> None:
        """Update the EMA, if there is one, after `steps` steps of a section."""

    # --- evaluation -------------------------------------------------------------------------------

    @property
    def modules(self) -> dict[str, nn.Module]:
        return {}

    @property
    def trained_modules(self) -> dict[str, nn.Module]:
        """The networks whose tensors are the vectors themselves, without the EMA."""
        return {}

    def preserving_rng(self, is_thread: bool = False) -> contextlib.AbstractContextManager[None]:
        """A context for evaluation and sampling that leaves training unaffected."""
        return contextlib.nullcontext()

    def lent(self, seed: int) -> contextlib.AbstractContextManager[dict[str, nn.Module]]:
        """A context with the networks, for the user's callback."""
        return contextlib.nullcontext(self.modules)

    # --- the state, for a checkpoint --------------------------------------------------------------

    def model_tensors(self, but: Iterable[str] = ()) -> State:
        """The tensors of the networks as NETWORK.TENSOR, copied to the CPU; excluding the names in `but`."""
        tensors = self.live_tensors(but)
        return {name: one.cpu().clone(memory_format=torch.contiguous_format) for name, one in tensors.items()}

    def live_tensors(self, but: Iterable[str] = ()) -> State:
        """Like `model_tensors`, but may return the tensors themselves, on any device; valid until the next change."""
        raise NotImplementedError

    @property
    def custom_optimiser(self) -> UserOptimiser | None:
        """The user's optimiser, if the runtime takes its steps."""
        return None

    def local_state(self) -> tuple[State, Counters]:
        """The optimiser state of the local tensors, on the CPU, and their counters."""
        return {}, {}

    def load_local_state(self, moments: State, counters: Counters) -> None:
        """The inverse of `local_state`. Raises KeyError: a tensor or a counter is missing."""

    def random_state(self) -> State:
        """The random generators that the runtime saves for this learner, as uint8 tensors by name."""
        return {}

    def load_random_state(self, state: State) -> None:
        """The inverse of `random_state`."""

    def note_diverged(self) -> None:
        """Called if an update was left out for its size. A script resets its optimisers before its next pass."""


class SteppedLearner(Learner):
    """A learner whose steps and evaluations the runtime takes.

    Attributes:
        has_skipped: whether the user's code has skipped the newest batch, whose gradient is then zeros.
        masks: whether it is a GAN that takes its steps without waiting for its device.
    """

    has_skipped = False
    masks = False

    def extend[Part](self, build: Callable[[Any], Part]) -> Part:
        """Build an object of a mode that computes with this learner's networks, wrapped as the learner is."""
        raise NotImplementedError

    def sections(self, updates: str) -> list[Section]:
        """The sections that one local step updates, in order, for `mode.updates` or a constant above."""
        return [(0, self.size)]

    def weights(self, section: Section) -> torch.Tensor:
        """As `parameters`, on the learner's device."""
        raise NotImplementedError

    def load_parameters(self, section: Section, values: np.ndarray | torch.Tensor) -> None:
        """The inverse of `parameters` and of `weights`."""
        raise NotImplementedError

    def gradients(self, section: Section, batch: Batch | None) -> Step:
        """The gradient of a section on a batch, and the losses."""
        raise NotImplementedError

    def apply(self, section: Section, gradient: np.ndarray | torch.Tensor) -> None:
        """One step of the optimisers with a gradient of a section."""
        raise NotImplementedError

    def load_gradient(self, gradient: np.ndarray, scale: float) -> None:
        """Set the gradient of all networks to `scale` times a vector, float32 (size,)."""
        raise NotImplementedError

    def looking_ahead(self) -> contextlib.AbstractContextManager[None]:
        """A context in which the weights have taken a trial step with the gradient of `load_gradient`."""
        raise NotImplementedError

    def skip_step(self) -> None:
        """Called instead of `apply` after a skipped batch, which still counts for a schedule."""

    def local_gradients(self) -> list[torch.Tensor]:
        """The gradients of the local parameters that the next `apply` would use."""
        return []

    def discard_local_gradients(self) -> None:
        """Let the next `apply` leave the local parameters alone."""

    def snapshot(self) -> np.ndarray | torch.Tensor:
        """Everything that `gradients` changes other than the gradient."""
        raise NotImplementedError

    def restore(self, snapshot: np.ndarray | torch.Tensor) -> None:
        """Undo `gradients`."""
        raise NotImplementedError

    @property
    def rate(self) -> float:
        """The current learning rate of the first network; NaN if degan does not know it."""
        return float("nan")

    def scale_rates(self, share: float) -> None:
        """Scale the configured learning rates by this factor from now on."""
        raise NotImplementedError

    def set_progress(self, progress: float) -> None:
        """Before a step: the share of the run that is done, for a learner that trains in stages."""

    def set_rate(self, network: str, rate: float) -> None:
        """Set the learning rate of a network's next steps."""
        raise NotImplementedError

    def reset_optimisers(self) -> None:
        """Reset the optimisers to their state before the first step."""
        raise NotImplementedError

    def measure[Metrics](self, evaluate: Callable[[Callable[[Any], torch.Tensor]], Metrics]) -> Metrics:
        """An evaluator's metrics of this learner."""
        raise NotImplementedError

    def show(self, count: int) -> torch.Tensor | None:
        """`count` samples, float32 (count, *sample_shape) in [-1, 1]; None if the learner has no generator."""
        return None

    def mix(self, generators: Sequence[Vectors], weights: Sequence[float]) -> None:
        """From now on draw from a mixture of EMA generators. Raises ValueError: it has no generator."""
        raise ValueError("only a GAN can draw from a mixture of generators")

    def by_class(self) -> ConditionalSampler | None:
        """Its generator, if it is conditional."""
        return None


def stepped(learner: Learner) -> SteppedLearner:
    """The learner, for an algorithm that needs single steps. Raises ValueError: it runs whole passes."""
    if learner.own_pass is not None:
        raise ValueError("a script provides only weights after each train(), not gradients, batches or a learning rate")
    return cast(SteppedLearner, learner)
