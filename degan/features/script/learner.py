"""The learner whose training is one pass of the user's own loop.

    runtime <-> vectors, float32 <-> the script's tensors, of any type, device and memory format

The runtime sees only the vectors. All networks together are one vector, named `classifier` like a task's network.
The parameters are the pieces of that vector themselves (`SplitVector`), which the runtime changes between two passes.
Buffers and EMAs are copied out of the script's tensors only when the runtime reads them, and back only if it has
changed them. Tensors of float64 or complex numbers are copied after and before each pass. Either way a parameter keeps
its memory. During a pass the script's buffers are never read, so the runtime gets their latest copy.
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from degan.errors import UsageError
from degan.features.script.average_updates import AverageUpdates
from degan.features.script.split_vector import DTYPES, SplitVector
from degan.features.script.tensors import Layout, ScriptTensors, SharedTensor, Tensors
from degan.training.device.transfers import assign, fetch_scalars
from degan.training.learner.buffers import places_of
from degan.training.learner.protocol import Counters, Learner, LeftError, OwnPass, Place, Section, State, Vectors
from degan.training.optim.names import BUFFERS, CLASSIFIER
from peers.types import Slice

STATISTICS = f"{CLASSIFIER}.{BUFFERS}"
# On a CPU, so many weights are checked in a fraction of a millisecond.
MAX_CHEAP_VALUES = 2**20


class SharedWeights(Learner):
    """The shared tensors of a script without its networks, as the organiser of a study has them."""

    starts_alike = False
    losses = ()
    classes = 1
    sample_shape = ()
    device = torch.device("cpu")

    def __init__(self, layout: Layout, is_personal: bool = False):
        self.layout = layout
        self._is_personal = is_personal
        self.local_networks = []
        self._entries = {CLASSIFIER: layout.trained, STATISTICS: layout.statistics}
        self.sizes = {name: sum(one.size for one in entries) for name, entries in self._entries.items()}
        self.size = self.sizes[CLASSIFIER]
        # The pages of a tensor that is a piece of the vector itself are never touched, and so take no memory.
        self._vectors = {name: np.zeros(size, np.float32) for name, size in self.sizes.items()}
        self._split: SplitVector | None = None
        # Keyed by index, because the counters' names would not fit into a header.
        self._counts = dict.fromkeys(map(str, range(len(layout.counters))), 0)

    def _own_parts(self, name: str) -> list[torch.Tensor]:
        """The views of one of `_vectors`, in the shapes of its tensors; complex ones have a last dimension of 2."""
        entries = self._entries[name]
        parts = torch.from_numpy(self._vectors[name]).split([one.size for one in entries]) if entries else ()
        return [
            part.view(*entry.shape, 2) if entry.dtype.startswith("complex") else part.view(entry.shape)
            for entry, part in zip(entries, parts, strict=True)
        ]

    def _parts(self) -> Iterator[tuple[SharedTensor, torch.Tensor]]:
        """Each shared tensor that has a copy in `_vectors`, with those float32 values."""
        if self._split is None:
            yield from zip(self.layout.trained, self._own_parts(CLASSIFIER), strict=True)
        yield from zip(self.layout.statistics, self._own_parts(STATISTICS), strict=True)

    def fetch(self, will_change: bool = False) -> None:
        """Bring the statistics and the counters up to date, before any use of them."""

    @property
    def facts(self) -> dict[str, Any]:
        return {
            "model (number of values)": self.size,
            "model (digest of the layers)": self.layout.digest,
            "model (digest of the frozen parameters)": self.layout.frozen or "none",
        }

    @property
    def is_personal(self) -> bool:
        return self._is_personal

    @property
    def blueprint(self) -> bytes:
        return self.layout.packed()

    @property
    def layers(self) -> dict[str, tuple[int, ...]]:
        return {
            one.names[0]: (*one.shape, 2) if one.dtype.startswith("complex") else one.shape
            for one in self.layout.trained
        }

    @property
    def dtypes(self) -> Sequence[tuple[int, str]]:
        return [(one.size, one.dtype) for one in (*self.layout.trained, *self.layout.statistics)]

    def parameters(self, section: Section) -> np.ndarray:
        if self._split is not None:
            return self._split.gather(Slice(*section))
        return self._vectors[CLASSIFIER][section[0] : section[1]]

    def load_parameters(self, section: Section, values: np.ndarray) -> None:
        if self._split is not None:
            self._split.write(Slice(*section), values)
        else:
            self._vectors[CLASSIFIER][section[0] : section[1]] = values

    def remote_weights(self) -> SplitVector | None:
        return self._split

    def statistics(self) -> np.ndarray:
        self.fetch()
        return self._vectors[STATISTICS].copy()

    def load_statistics(self, values: np.ndarray | torch.Tensor) -> None:
        self.fetch(will_change=True)
        self._vectors[STATISTICS][:] = values

    def view(self, name: str) -> np.ndarray:
        if name == CLASSIFIER:
            return self.parameters((0, self.size))
        self.fetch()
        return self._vectors[name]

    def read(self, name: str, out: np.ndarray) -> None:
        if name == CLASSIFIER and self._split is not None:
            self._split.gather(Slice(0, self.size), out)
        else:
            out[:] = self.view(name)

    def all_counters(self) -> Counters:
        self.fetch()
        return dict(self._counts)

    def state(self, names: Iterable[str] | None = None) -> tuple[Vectors, Counters]:
        vectors = {name: np.empty(self.sizes[name], np.float32) for name in (self.sizes if names is None else names)}
        for name, vector in vectors.items():
            self.read(name, vector)
        return vectors, self.all_counters() if vectors else {}

    def load(self, vectors: Mapping[str, np.ndarray], counters: Counters) -> None:
        for name, values in vectors.items():
            if values.size != self.sizes.get(name):
                raise ValueError(f"expected {name} of {self.sizes.get(name, 0)} values, got {values.size}")
        if unknown := counters.keys() - self._counts.keys():
            raise ValueError(f"there is no counter {min(unknown)}")
        for name, values in vectors.items():
            if name == CLASSIFIER:
                self.load_parameters((0, self.size), values)
            else:
                self.load_statistics(values)
        if counters:
            self.fetch(will_change=True)
        self._counts |= {name: int(count) for name, count in counters.items()}

    def live_tensors(self, but: Iterable[str] = ()) -> State:
        """The shared tensors by name, in their own types."""
        self.fetch()
        state: State = {}
        pieces = () if self._split is None else zip(self.layout.trained, self._split.tensors(), strict=True)
        for entry, part in (*pieces, *self._parts()):
            values = torch.view_as_complex(part.clone()) if entry.dtype.startswith("complex") else part
            state |= dict.fromkeys(entry.names, values.to(getattr(torch, entry.dtype)))
        counts = zip(self.layout.counters, self._counts.values(), strict=True)
        state |= {name: torch.tensor(count) for name, count in counts}
        return {name: state[name] for name in state.keys() - set(but)}

    def shared_tensors(self, model: np.ndarray) -> State:
        """Other weights by name, with the running statistics that follow them, or else with this learner's."""
        other = SharedWeights(self.layout)
        statistics = model[self.size :] if model.size > self.size else self.statistics()
        other.load({CLASSIFIER: model[: self.size], STATISTICS: statistics}, self.all_counters())
        return other.live_tensors()


class ScriptLearner(SharedWeights):
    """The networks of a running script.

    Args:
        tensors: the script's tensors; also an attribute.
        samples: the number of samples that it trains on.
        own_pass: lets the script take one pass, between `push` and `pull`.
        is_alone: whether the run has no other worker. Tensors more precise than float32 are then not rounded.

    Attributes:
        keep_initial: receives the shared tensors with which the run has begun.
        has_diverged: whether the script's optimisers must be reset before its next pass.
        failure: what `fetch` has raised since the latest pass.
        average_updates: which EMAs the script has updated.

    Raises:
        UsageError: a shared value is not finite.
    """

    def __init__(self, tensors: ScriptTensors, samples: int, own_pass: OwnPass, is_alone: bool = False):
        super().__init__(tensors.layout)
        self.tensors, self.samples, self.own_pass, self._is_alone = tensors, samples, own_pass, is_alone
        self.keep_initial: Callable[[State], None] = lambda tensors: None
        self.has_diverged = False
        self.failure: LeftError | None = None
        # The script's tensors, if their statistics are newer than the copy, and may be read.
        self._unfetched: Tensors | None = None
        self._is_changed = self._is_checked = False
        self.average_updates = AverageUpdates(tensors)
        self.pull()
        self.fetch()

    @property
    def facts(self) -> dict[str, Any]:
        return super().facts | (self.carried.facts if self.carried else {})

    @property
    def buffers(self) -> dict[str, Place]:
        """Without the weights of EMAs, which are among the statistics too."""
        places = places_of(
            (one.names[0], (*one.shape, 2) if one.dtype.startswith("complex") else one.shape)
            for one in self.layout.statistics
        )
        sources = self.tensors.networks.sources
        return {name: one for name, one in places.items() if places.keys() & sources.get(name, [name])}

    @property
    def averages(self) -> Sequence[Sequence[slice]]:
        return self.average_updates.spans

    def untrained_averages(self) -> int:
        if self.average_updates.untrained:
            self.fetch()
        return self.average_updates.untrained

    @torch.no_grad()
    def keep_own_averages(self, mask: int) -> None:
        """Between `pull` and `push`: undo the exchange for the EMAs with these bits."""
        if not mask:
            return
        self.fetch(will_change=True)
        names, tensors = self.average_updates.names_of(mask), self.tensors.now()
        for entry, part in self._parts():
            if entry.names[0] in names:
                assign(part, _as_real(tensors[entry.names[0]]))

    def note_diverged(self) -> None:
        self.has_diverged = True

    def note_initial(self) -> None:
        if not self._is_alone:
            self.keep_initial(super().live_tensors())

    @property
    def modules(self) -> dict[str, nn.Module]:
        return self.tensors.networks

    @property
    def is_costly_to_read(self) -> bool:
        """Whether a step would notice if all shared tensors were read."""
        return self._is_on_device or sum(self.sizes.values()) > MAX_CHEAP_VALUES

    def pull(self, checks: bool = True) -> None:
        """Let the vectors stand for the script's tensors, until `push`. Raises UsageError: they cannot be shared.

        Args:
            checks: False leaves the search for NaN to `fetch`, unless the previous exchange has seen one.
        """
        tensors = self.tensors.now()
        weights = [tensors[entry.names[0]] for entry in self.layout.trained]
        checks |= self.failure is not None or (self._split is not None and self._split.has_seen_nan)
        self.failure = None
        self._split = SplitVector(weights) if weights and all(one.dtype in DTYPES for one in weights) else None
        self._is_on_device = not all(one.is_cpu for one in weights)
        self._unfetched, self._is_changed, self._is_checked = tensors, False, False

        if self._split is None or any(tensors[one.names[0]].dtype not in DTYPES for one in self.layout.statistics):
            # Each round rounds such tensors to float32.
            self.fetch(will_change=True)
        elif checks or not self._split.is_plain:
            self._check_weights()
            statistics = SplitVector([tensors[entry.names[0]] for entry in self.layout.statistics])
            _require_finite(zip(self.layout.statistics, statistics.norms(), strict=True))
            self._is_checked = True

    def _check_weights(self) -> None:
        if self._split is not None:
            _require_finite(zip(self.layout.trained, self._split.norms(), strict=True))

    def _check_copies(self) -> None:
        parts = [(entry, part) for entry, part in self._parts() if part.numel()]
        try:
            self._check_weights()
            _require_finite((entry, float(bound)) for entry, part in parts for bound in part.aminmax())
        except UsageError as error:
            # The worker says goodbye, as after an error in the script's own thread.
            self.failure = LeftError(str(error))
            raise self.failure from None

    @torch.no_grad()
    def fetch(self, will_change: bool = False) -> None:
        """Raises LeftError: a shared value is not finite. So no checkpoint, joiner or final model gets one."""
        if (tensors := self._unfetched) is not None:
            for entry, part in self._parts():
                assign(part, _as_real(tensors[entry.names[0]]))
            counts = fetch_scalars([tensors[name].reshape(()).long() for name in self.layout.counters])
            self._counts = {str(number): count for number, count in enumerate(counts)}
            if not self._is_checked:
                self._check_copies()
            self.average_updates.note(tensors)
            self._unfetched = None
        self._is_changed |= will_change

    def weight_norm(self) -> float | None:
        return None if self._split is None else math.hypot(*self._split.norms())

    def stage(self) -> None:
        """Let the next `push` write all tensors that do not change in place."""
        self.fetch(will_change=True)
        if self._split is not None:
            self._split.stage()

    def detach(self) -> None:
        """Copy the weights into memory of their own, before the script may change its parameters for good."""
        self.fetch(will_change=True)
        if self._split is not None:
            self._split.gather(Slice(0, self.size), self._vectors[CLASSIFIER])
            self._split = None

    @contextlib.contextmanager
    def restoring(self, names: Iterable[str]) -> Iterator[None]:
        # On a copy, because the script may be in a forward pass.
        self.fetch()
        before = self._vectors, self._counts, self._split, self._is_changed
        self._vectors, self._counts = self.state()
        self._split = None
        try:
            yield
        finally:
            self._vectors, self._counts, self._split, self._is_changed = before

    @torch.no_grad()
    def push(self) -> None:
        """Copy what has changed into the script's tensors. Raises UsageError: their shapes have changed."""
        self._unfetched = None
        if self._split is not None:
            self._split.flush()
        is_written = self._is_changed or self._split is None
        if not is_written and self.average_updates.has_baseline and not self.tensors.mirrors:
            return
        tensors = self.tensors.now()
        if is_written:
            self._write_copies(tensors)
        if is_written or not self.average_updates.has_baseline:
            self.average_updates.set_baseline(tensors, self._vectors[STATISTICS])
        if not self._is_alone:
            for name, source in self.tensors.mirrors.items():
                assign(tensors[name], tensors[source])

    def _write_copies(self, tensors: Tensors) -> None:
        for entry, part in self._parts():
            tensor = _as_real(tensors[entry.names[0]])
            if not self.tensors.is_constant(entry.names[0], tensor, part) and not self._has_more_precision(
                tensor, part
            ):
                assign(tensor, part)
        for name, count in zip(self.layout.counters, self._counts.values(), strict=True):
            tensors[name].fill_(count)

    def _has_more_precision(self, tensor: torch.Tensor, part: torch.Tensor) -> bool:
        """Whether this is the only worker, and the tensor equals its slice of the vector at a higher precision."""
        return self._is_alone and tensor.element_size() > 4 and torch.equal(tensor.cpu().float(), part)

    def live_tensors(self, but: Iterable[str] = ()) -> State:
        """All tensors but the frozen parameters, as the next pass would find them."""
        tensors = self.tensors.now()
        state = super().live_tensors(but)
        for entry, part in self._parts():
            if self._has_more_precision(_as_real(tensors[entry.names[0]].detach()), part):
                state = {name: one for name, one in state.items() if name not in entry.names}
        local = tensors.keys() - state.keys() - {*self.tensors.frozen, *but}
        return state | {name: tensors[name].detach() for name in local}

    @property
    def is_rounded(self) -> bool:
        """Whether `model_tensors` has a lower precision than the vectors."""
        entries = (*self.layout.trained, *self.layout.statistics)
        return any(one.dtype not in ("float32", "float64", "complex64", "complex128") for one in entries)

    def load_tensors(self, saved: Tensors) -> None:
        """The inverse of `model_tensors`. Raises UsageError: the tensors belong to different networks."""
        self.average_updates.forget_baseline()
        copy_into(self.tensors.now(), saved, optional=self.tensors.frozen)
        self.pull()
        self.fetch()


@torch.no_grad()
def copy_into(tensors: Tensors, saved: Tensors, optional: Sequence[str] = ()) -> None:
    """Copy the saved values into the tensors by name, all or nothing.

    Raises:
        UsageError: a tensor is missing, unknown, or has a different shape.
    """
    for name in sorted(saved.keys() | (tensors.keys() - set(optional))):
        model_shape, saved_shape = (tuple(one[name].shape) if name in one else "missing" for one in (tensors, saved))
        if model_shape != saved_shape:
            raise UsageError(
                f"{name} is {model_shape} in your model and {saved_shape} in the checkpoint; use the same layers"
            )
    for name, values in saved.items():
        assign(tensors[name], values)


def _require_finite(sizes: Iterable[tuple[SharedTensor, float]]) -> None:
    for entry, size in sizes:
        if not math.isfinite(size):
            raise UsageError(
                f"{entry.names[0]} has NaN or infinite values, which are not sent; check the data and the learning rate"
            )


def _as_real(tensor: torch.Tensor) -> torch.Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor
