"""What a training step needs from the host: random numbers, rates, and the counts from which they follow.

A GPU replays a recorded step without running its Python code. So the step passes everything that concerns the host
to a function of this module, as a callable. A recording keeps the callables, and calls them in order at each replay.

| function | outside a `HostInputs` | in a replay |
| --- | --- | --- |
| `from_host`, `scalars` | computes the values | writes them into a fixed tensor before the replay |
| `on_host` | calls at once | calls before the replay |
| `after_step` | calls at once | calls after the replay; the callable may use the device |

Invariant: a callable reads the host's state when it is called, never a variable that the step has computed from it.
"""

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import torch

from degan.training.device.transfers import to_device, upload
from degan.utils.device_backend import ALIGNMENT_BYTES

# A number, or a 0-dimensional tensor on the device.
Scalar = Any


class HostInputs:
    """The host's part of one step on an accelerator.

    Args:
        size_bytes: for a step that is recorded, the `size_bytes` of an eager run of it; None for an eager step.
    """

    def __init__(self, device: torch.device, size_bytes: int | None = None):
        self.size_bytes = 0
        self._device = device
        self._is_recorded = size_bytes is not None
        if size_bytes is not None:
            self._on_host = torch.zeros(size_bytes, dtype=torch.uint8)
            self._on_device = torch.zeros(size_bytes, dtype=torch.uint8, device=device)
        # The callables, each with the memory for its result.
        self._before: list[tuple[Callable[[], Any], np.ndarray | None]] = []
        self._after: list[Callable[[], None]] = []

    @contextlib.contextmanager
    def collecting(self) -> Iterator[None]:
        _thread.inputs = self
        try:
            yield
        finally:
            _thread.inputs = None

    def add(self, compute: Callable[[], Any]) -> torch.Tensor:
        values = torch.as_tensor(compute())
        place = slice(self.size_bytes, self.size_bytes + values.nbytes)
        self.size_bytes += values.nbytes + -values.nbytes % ALIGNMENT_BYTES
        if not self._is_recorded:
            return to_device(values, self._device)

        self._before.append((compute, self._on_host[place].view(values.dtype).view(values.shape).numpy()))
        return self._on_device[place].view(values.dtype).view(values.shape)

    def before_replay(self) -> None:
        """Compute the next step's inputs, and send them to the device in one copy."""
        for compute, memory in self._before:
            values = compute()
            if memory is not None:
                memory[...] = values.numpy() if isinstance(values, torch.Tensor) else values
        upload(self._on_device, self._on_host)

    def finish(self) -> None:
        """Call the callables of `after_step`."""
        for function in self._after:
            function()


class _Thread(threading.local):
    inputs: HostInputs | None = None


_thread = _Thread()


def is_collecting() -> bool:
    """Whether this thread is in a step on an accelerator, which may be recorded."""
    return _thread.inputs is not None


def from_host(compute: Callable[[], torch.Tensor], device: torch.device) -> torch.Tensor:
    """The result of `compute` on the device. It is a CPU tensor whose type and shape are the same in each step."""
    if _thread.inputs is None:
        return to_device(compute(), device)
    return _thread.inputs.add(compute)


def scalars(compute: Callable[[], Sequence[float]]) -> Sequence[Scalar]:
    """The results of `compute`: numbers, or in a `HostInputs` float32 tensors."""
    if _thread.inputs is None:
        return compute()
    return _thread.inputs.add(lambda: np.array(compute(), np.float32)).unbind()


def chosen_scalars(compute: Callable[[], Sequence[Sequence[float]]], row: torch.Tensor) -> Sequence[torch.Tensor]:
    """As `scalars`, for alternatives of which the device chooses one. `row` is int64 ()."""
    table = from_host(lambda: torch.from_numpy(np.array(compute(), np.float32)), row.device)
    return table.index_select(0, row[None])[0].unbind()


def on_host(effect: Callable[[], object]) -> None:
    """Change the host's state in each step."""
    effect()
    if _thread.inputs is not None:
        _thread.inputs._before.append((effect, None))


def after_step[Value](read: Callable[[], Value], function: Callable[[Value], None]) -> None:
    """Do work that only some steps need. `function` gets what `read` returns at this point of the step."""
    if _thread.inputs is None:
        function(read())
        return
    newest: deque[Value] = deque(maxlen=1)
    on_host(lambda: newest.append(read()))
    _thread.inputs._after.append(lambda: function(newest[0]))
