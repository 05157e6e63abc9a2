"""Seeding of torch's global random generators, which all threads of a process share: one for the CPU, one per GPU.

Networks draw their initial weights from them, and dropout its masks. `seeded` is for the weights.
`WorkerRandomState` gives each worker its own state, so that its masks and checkpoints are the same in a thread as in a
process.

Invariant: among the threads that use `seeded` or `WorkerRandomState`, only one draws at a time.
"""

import contextlib
import functools
import inspect
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from degan.utils import device_backend

# The lock belongs to the process, as the generator does.
_LOCK = threading.RLock()
# The same lock, for other code that draws from the global generators.
RNG_LOCK = _LOCK


CPU = torch.device("cpu")


class _DeviceGenerator:
    """The global generator of an accelerator, through the functions that every backend of torch has."""

    def __init__(self, device: torch.device):
        self._device = device
        self._backend = torch.get_device_module(device)

    def get_state(self) -> torch.Tensor:
        state: torch.Tensor = self._backend.get_rng_state(self._device)
        return state

    def set_state(self, state: torch.Tensor) -> None:
        # A checkpoint may come from another kind of accelerator.
        if state.shape == self.get_state().shape:
            self._backend.set_rng_state(state, self._device)

    def manual_seed(self, seed: int) -> None:
        if not hasattr(self._backend, "manual_seed"):
            # The only seeding function that torch requires of a plug-in.
            self._backend.manual_seed_all(seed)
        else:
            with device_backend.current(self._device):
                self._backend.manual_seed(seed)


Generator = torch.Generator | _DeviceGenerator


def generators_of(device: torch.device) -> list[Generator]:
    """torch's global generators that networks on a device draw from: the CPU's, then the accelerator's, if any."""
    if device.type in ("cpu", "meta"):
        return [torch.default_generator]
    return [torch.default_generator, _DeviceGenerator(device)]


@contextlib.contextmanager
def seeded(seed: int, device: torch.device = CPU) -> Iterator[None]:
    """A context in which the generators are seeded; their states are restored afterwards.

    Args:
        device: the device of the networks that draw random numbers.
    """
    generators = generators_of(device)
    with _LOCK:
        before = swap_states(generators)
        for generator in generators:
            generator.manual_seed(seed)
        try:
            yield
        finally:
            swap_states(generators, before)


def swap_states(generators: Sequence[Generator], states: Sequence[torch.Tensor] = ()) -> list[torch.Tensor]:
    """Set the generators' states, if any are given; returns the previous states."""
    before = [generator.get_state() for generator in generators]
    for generator, state in zip(generators, states, strict=False):
        generator.set_state(state)
    return before


class WorkerRandomState:
    """A worker's own state of the global generators: the CPU's, and its GPU's if it has one.

    Args:
        seed: the seed of the initial state.
    """

    def __init__(self, seed: int, device: torch.device):
        self._generators = generators_of(device)
        with seeded(seed, device):
            self._states = swap_states(self._generators)
        self._is_in_use = False

    def hold(self, learner: Any) -> None:
        """Wrap a learner's public methods so that they draw from this state. Only one learner runs at a time."""
        for name, _ in inspect.getmembers(type(learner), inspect.isfunction):
            if not name.startswith("_"):
                setattr(learner, name, self._wrap(getattr(learner, name)))

    def _wrap(self, method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(*args: Any, **kwargs: Any) -> Any:
            with _LOCK:
                if self._is_in_use:  # A nested call.
                    return method(*args, **kwargs)
                previous = swap_states(self._generators, self._states)
                self._is_in_use = True
                try:
                    return method(*args, **kwargs)
                finally:
                    self._is_in_use = False
                    self._states = swap_states(self._generators, previous)

        return call
