"""Refuses a `GradScaler` in the trial run of a custom loss: degan takes the step, so gradients would stay scaled."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

from torch.amp.grad_scaler import GradScaler

from degan.errors import UsageError
from degan.training.device.random_generators import RNG_LOCK

GRAD_SCALER_ERROR = (
    "your loss uses a GradScaler, and degan takes the step, so the gradient would stay scaled; return the plain loss, "
    "and set optimiser.mixed_precision: float16"
)


@contextlib.contextmanager
def forbid_grad_scaler() -> Iterator[None]:
    """A context in which an enabled `GradScaler` raises UsageError in this thread."""
    thread = threading.get_ident()
    with RNG_LOCK:
        scale = GradScaler.scale

        def watched_scale(self: GradScaler, outputs: Any) -> Any:
            if self.is_enabled() and threading.get_ident() == thread:
                raise UsageError(GRAD_SCALER_ERROR)
            return scale(self, outputs)

        GradScaler.scale = watched_scale  # type: ignore[method-assign]
        try:
            yield
        finally:
            GradScaler.scale = scale  # type: ignore[method-assign]
