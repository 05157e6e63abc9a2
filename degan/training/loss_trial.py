"""Watches the trial of a custom loss for the parts of a training loop that would make degan's own step wrong."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import torch
from torch.amp.grad_scaler import GradScaler

from degan.errors import UsageError
from degan.training.learner import GradientLearner
from degan.training.random_generators import TURN

SCALED = (
    "your loss uses a GradScaler, and degan takes the step, so the gradient would stay scaled; return the plain loss, "
    "and set optimiser.mixed_precision: float16"
)
TWICE = "your loss calls backward on the value that it returns, and degan does that too; remove the call"


@contextlib.contextmanager
def watched(learner: GradientLearner) -> Iterator[None]:
    """A context in which this thread raises UsageError at a `GradScaler`, and at a second `backward` of one tensor."""
    thread, roots = threading.get_ident(), list[torch.Tensor]()
    with TURN:
        scale, backward = GradScaler.scale, torch.autograd.backward

        def watched_scale(self: GradScaler, outputs: Any) -> Any:
            if self.is_enabled() and threading.get_ident() == thread:
                raise UsageError(SCALED)
            return scale(self, outputs)

        def watched_backward(tensors: Any, *arguments: Any, **named: Any) -> None:
            # With `inputs` a pass may be for something else than the weights.
            is_whole = isinstance(tensors, torch.Tensor) and tensors.numel() == 1 and named.get("inputs") is None
            if is_whole and threading.get_ident() == thread:
                # After `zero_grad` there is no gradient to count twice.
                if any(tensors is one for one in roots) and _has_gradient(learner):
                    raise UsageError(TWICE)
                roots.append(tensors)
            backward(tensors, *arguments, **named)

        GradScaler.scale, torch.autograd.backward = watched_scale, watched_backward  # type: ignore[method-assign]
        try:
            yield
        finally:
            GradScaler.scale, torch.autograd.backward = scale, backward  # type: ignore[method-assign]


def _has_gradient(learner: GradientLearner) -> bool:
    parameters = (one for module in learner.trained_modules.values() for one in module.parameters())
    return any(one.grad is not None and bool(one.grad.any()) for one in parameters)
