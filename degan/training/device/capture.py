"""Runs the steps of a learner on an accelerator: eagerly at first, and then by replaying a checked recording.

    eager steps -> record -> steps that run both ways, and are compared -> replays

A step is a function of batches. Its *key* names everything else that decides which operators it has, such as the warm
start or a stage. Each key has its own recording. `degan.training.device.host_inputs` supplies the values that change.

Invariant: the training continues from a replay only after the check has passed. A failure ends all capturing.
"""

import contextlib
import logging
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import torch
from torch import nn

from degan.data.base import Batch
from degan.training.device import device_memory
from degan.training.device.cuda_graph import RECORDERS, warming_up
from degan.training.device.host_inputs import HostInputs, from_host
from degan.utils.device_backend import cause_of

log = logging.getLogger(__name__)

# Libraries choose their kernels and allocate their workspaces in the first steps.
EAGER_STEPS = 3
# A host value that a recording has kept by mistake shows only in the second.
CHECKED_STEPS = 2
# A recording with fewer replays has cost more than it has saved.
MIN_REPLAYS = 50
# A replay may differ from an eager step by this share of the step, plus a multiple of what two eager steps differ by.
# A GPU adds in any order.
TOLERANCE, NOISE_FACTOR = 0.05, 4
# The rounding error of a tensor that hardly moves, as a share of its norm.
ROUNDING = 1e-5
# The packages whose layers keep no Python value that changes.
KNOWN_PACKAGES = frozenset({"torch", "degan", "builtins", "typing"})

StepFunction = Callable[[Sequence[Batch]], Any]


class Stateful(Protocol):
    """All that a step changes."""

    def step_tensors(self) -> list[torch.Tensor]: ...
    def step_counts(self) -> dict[str, int]: ...
    def load_step_counts(self, counts: dict[str, int]) -> None: ...
    def random_state(self) -> dict[str, torch.Tensor]: ...
    def load_random_state(self, state: dict[str, torch.Tensor]) -> None: ...


class _Copy(NamedTuple):
    """A copy of a `Stateful`."""

    tensors: list[torch.Tensor]
    counts: dict[str, int]
    generators: dict[str, torch.Tensor]

    @classmethod
    def of(cls, state: Stateful) -> _Copy:
        return cls([one.clone() for one in state.step_tensors()], state.step_counts(), state.random_state())

    def restore(self, state: Stateful) -> None:
        for tensor, saved in zip(state.step_tensors(), self.tensors, strict=True):
            tensor.copy_(saved)
        state.load_step_counts(self.counts)
        state.load_random_state(self.generators)


class _Recording:
    """A recorded step. Making one runs the function, so restore the state afterwards."""

    def __init__(self, function: StepFunction, batches: Sequence[Batch], device: torch.device, input_bytes: int):
        self.replays = 0
        self._samples = [batch.samples.to(device).clone() for batch in batches]
        self._labels = [batch.labels for batch in batches]
        self._inputs = HostInputs(device, input_bytes)

        def run() -> Any:
            with self._inputs.collecting():
                return function(_with_labels(self._samples, self._labels, device))

        self._result, self._replay = RECORDERS[device.type](run, device)

    def replay(self, batches: Sequence[Batch]) -> tuple[Any, HostInputs]:
        self.replays += 1
        for samples, batch in zip(self._samples, batches, strict=True):
            samples.copy_(batch.samples)
        self._labels[:] = [batch.labels for batch in batches]
        self._inputs.before_replay()
        self._replay()
        return self._result, self._inputs


def _with_labels(samples: Sequence[torch.Tensor], labels: list[torch.Tensor], device: torch.device) -> list[Batch]:
    """The batches, with the labels that the list has at the time of each step."""

    def on_device(index: int) -> torch.Tensor:
        return from_host(lambda: labels[index], device)

    return [Batch(one, on_device(index)) for index, one in enumerate(samples)]


@dataclass
class _Progress:
    """How far the steps of one key have come."""

    eager_steps: int = 0
    input_bytes: int = 0
    recording: _Recording | None = None


class Captures:
    """The recordings of one learner.

    Attributes:
        is_enabled: whether steps are recorded.
        replays: the number of steps that were only replayed.
    """

    def __init__(self, state: Stateful, device: torch.device, is_wanted: bool):
        self.is_enabled = is_wanted and device.type in RECORDERS
        self.replays = 0
        self._state = state
        self._device = device
        self._steps: dict[Hashable, _Progress] = {}
        self._phase: Hashable = None
        self._eager_steps = EAGER_STEPS

    def forget(self) -> None:
        """Drop the recordings, because a tensor that they use has been replaced."""
        recordings = [one.recording for one in self._steps.values() if one.recording is not None]
        if recordings and max(one.replays for one in recordings) < MIN_REPLAYS:
            self._eager_steps *= 2
        self._steps = {}

    def disable(self) -> None:
        """Take all further steps eagerly."""
        self.is_enabled = False
        self._steps = {}

    def enter(self, phase: Hashable) -> None:
        """Free the memory of an earlier phase's recordings."""
        if phase != self._phase:
            self._phase = phase
            self._steps = {}

    def run(self, key: Hashable, function: StepFunction, batches: Sequence[Batch]) -> Any:
        """Take a step. The tensors in its result are valid until the next one."""
        progress = self._steps.setdefault((key, *(batch.samples.shape for batch in batches)), _Progress())
        if progress.recording is not None and progress.recording.replays >= CHECKED_STEPS:
            result, inputs = progress.recording.replay(batches)
            self.replays += 1
            if self.replays == 1:
                log.info("the step is captured: its replays equal eager steps")
        elif self.is_enabled and progress.eager_steps >= self._eager_steps:
            result, inputs = self._checked(progress, function, batches)
        else:
            with warming_up(self._device) if self.is_enabled else contextlib.nullcontext():
                result, inputs = self._eager(function, batches)
            progress.eager_steps += 1
            progress.input_bytes = inputs.size_bytes
        inputs.finish()
        return result

    def _eager(self, function: StepFunction, batches: Sequence[Batch]) -> tuple[Any, HostInputs]:
        inputs = HostInputs(self._device)
        samples = [batch.samples.to(self._device) for batch in batches]
        with inputs.collecting():
            return function(_with_labels(samples, [batch.labels for batch in batches], self._device)), inputs

    def _checked(self, progress: _Progress, function: StepFunction, batches: Sequence[Batch]) -> tuple[Any, HostInputs]:
        """Take an eager step, after comparing a replay from the same state with it."""
        try:
            problem = self._problem(progress, function, batches)
        except Exception as error:  # If the step itself is at fault, the eager one raises the error again.
            problem = cause_of(_first_error(error))

        if problem:
            self.disable()
            progress.recording = None
            device_memory.release()
            text = f"warning: the step cannot be captured ({problem}), so it runs eagerly; capture: false skips the try"
            log.warning("%s", text, extra={"is_announced": True})
        return self._eager(function, batches)

    def _problem(self, progress: _Progress, function: StepFunction, batches: Sequence[Batch]) -> str:
        """Why the recording cannot be used; "" if it can. The state is as before afterwards."""
        before = _Copy.of(self._state)

        def after(step: Callable[[], object]) -> _Copy:
            before.restore(self._state)
            step()
            return _Copy.of(self._state)

        try:
            recording = progress.recording or _Recording(function, batches, self._device, progress.input_bytes)
            progress.recording = recording
            replayed = after(lambda: recording.replay(batches))
            first = after(lambda: self._eager(function, batches))
            second = after(lambda: self._eager(function, batches))
        finally:
            before.restore(self._state)
        return _difference(before, replayed, first, second)


def _first_error(error: BaseException) -> BaseException:
    """The end of a failed capture raises an error of its own, which hides the cause."""
    while isinstance(error.__context__, RuntimeError):
        error = error.__context__
    return error


def _difference(before: _Copy, replayed: _Copy, first: _Copy, second: _Copy) -> str:
    """How a replay differs from two eager steps; "" if it does not."""
    if replayed.counts != first.counts:
        return "a replay counts differently"
    if not all(torch.equal(replayed.generators[name], state) for name, state in first.generators.items()):
        return "it draws random numbers on the CPU"

    def distance(one: torch.Tensor, other: torch.Tensor) -> torch.Tensor:
        return torch.dist(one.float().nan_to_num(0, 0, 0), other.float().nan_to_num(0, 0, 0))

    agreements = []
    for start, found, expected, again in zip(
        before.tensors, replayed.tensors, first.tensors, second.tensors, strict=True
    ):
        limit = TOLERANCE * distance(expected, start) + NOISE_FACTOR * distance(expected, again)
        limit += ROUNDING * distance(expected, torch.zeros_like(expected))
        agreements.append(distance(found, expected) <= limit)
    if not torch.stack(agreements).all():
        return "a replay differs from an eager step"
    return ""


def has_user_code(network: nn.Module) -> bool:
    """Whether a pass runs code that may read a changing Python value, such as a count of its calls.

    No check can find such a value, because it may have an effect only much later.
    """
    for layer in network.modules():
        hooks = layer._forward_pre_hooks | layer._forward_hooks | layer._backward_pre_hooks | layer._backward_hooks
        functions = [one for one in vars(layer).values() if callable(one)]
        for code in (*type(layer).__mro__, *hooks.values(), *functions):
            if str(getattr(code, "__module__", None)).partition(".")[0] not in KNOWN_PACKAGES:
                return True
    return False
