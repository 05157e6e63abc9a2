"""Lets a worker save during its script's pass, which may last hours without a call of degan.

The script waits meanwhile: before its next iteration, or before the next step of any `torch.optim` optimiser. So the
weights and the optimiser's tensors are those of one step. All other state is that of the top of the pass.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

from torch.optim.optimizer import register_optimizer_step_pre_hook

from peers import activity

# Longer than an optimiser's step takes. A script that has not arrived by then does something that changes no weights.
MIN_ARRIVAL_S, ARRIVAL_S_PER_WEIGHT, MAX_ARRIVAL_S = 0.3, 4e-8, 5.0


class Pause:
    """The state of one script's pass, between its two threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._has_arrived = threading.Event()
        self._is_training = self._is_wanted = self._has_hook = False

    # --- from the script's thread -------------------------------------------------------------

    def begin_pass(self) -> None:
        self._has_arrived.clear()
        self._is_training = True

    def wait_if_wanted(self, *hook_arguments: object) -> None:
        if self._is_wanted:
            self._has_arrived.set()
            with self._lock:
                self._has_arrived.clear()

    def end_pass(self) -> None:
        self._has_arrived.set()
        with self._lock:
            self._is_training = False

    # --- from the worker's thread -------------------------------------------------------------

    def poll(self) -> None:
        """A safe point, unless the script is just taking or giving the weights."""
        with self._lock:
            if self._is_training:
                activity.safe_point()

    @contextlib.contextmanager
    def held(self, weight_count: int) -> Iterator[None]:
        """At a safe point: a context in which the script changes no weights."""
        if not self._is_training:
            yield
            return
        self._is_wanted = True
        if not self._has_hook:
            # It is never removed, because torch iterates over its hooks while the script waits in this one.
            register_optimizer_step_pre_hook(self.wait_if_wanted)
            self._has_hook = True
        try:
            self._has_arrived.wait(min(MAX_ARRIVAL_S, MIN_ARRIVAL_S + ARRIVAL_S_PER_WEIGHT * weight_count))
            yield
        finally:
            self._is_wanted = False
