"""Finds a `GradScaler` in a custom loss. degan takes the optimiser's step, so nothing would unscale its gradient."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

from torch.amp.grad_scaler import GradScaler

from degan.errors import UsageError
from degan.training.random_generators import TURN

REFUSAL = (
    "your loss uses a GradScaler, and degan takes the step, so the gradient would stay scaled; return the plain loss, "
    "and set optimiser.mixed_precision: float16"
)


@contextlib.contextmanager
def refused() -> Iterator[None]:
    """A context in which this thread raises UsageError where an enabled `GradScaler` scales something."""
    thread = threading.get_ident()
    with TURN:
        scale = GradScaler.scale

        def watched(self: GradScaler, outputs: Any) -> Any:
            if self.is_enabled() and threading.get_ident() == thread:
                raise UsageError(REFUSAL)
            return scale(self, outputs)

        GradScaler.scale = watched  # type: ignore[method-assign]
        try:
            yield
        finally:
            GradScaler.scale = scale  # type: ignore[method-assign]
