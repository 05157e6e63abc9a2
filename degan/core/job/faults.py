"""`DEGAN_FAULTS` in a worker: the points of a step at which the fault injector acts, outside of the bus.

Without the variable nothing is injected. `peers.chaos.faults` has the grammar, `peers.chaos.faulty_bus` the faults of
publishing. Attacks are applied where the message is built.
"""

import errno
import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from degan.errors import UsageError
from degan.settings.schema.experiment import Experiment
from degan.storage.artifacts.checkpoints import MANIFEST, MODEL
from peers.chaos.faults import BEGIN, ENV_VARIABLE, LASTING, SAVING, Fault, FaultPlan, Faults
from peers.chaos.faulty_bus import inject
from peers.errors import SetupError

# The learner's methods that first apply received data: parameters, a model or network, and discriminator feedback.
LOAD_METHODS = ("load_parameters", "load", "generator_gradient")
# The learner's methods that compute gradients: the ones that a worker sends, and its local discriminator's.
GRADIENT_METHODS = ("gradients", "feedback", "discriminator_gradient")


def parse(environment: Mapping[str, str], settings: Experiment) -> Faults:
    """Parse the faults in `DEGAN_FAULTS`; empty if the variable is not set.

    Raises:
        UsageError: they are invalid; the message quotes the bad item.
    """
    try:
        return Faults.parse(environment.get(ENV_VARIABLE, ""), settings.max_places)
    except SetupError as error:
        raise UsageError(str(error)) from None


class FaultInjector:
    """Injects a worker's faults: at the beginning of a step, before received data is applied, and during a save.

    Args:
        act: called with a fault that acts on the process.
        now_s: this thread's CPU time in seconds.
    """

    def __init__(
        self, plan: FaultPlan, act: Callable[[Fault], None] = inject, now_s: Callable[[], float] = time.thread_time
    ):
        self._plan = plan
        self._act = act
        self._now_s = now_s
        self._step = 0
        self._factor = 1.0
        self._is_poisoned = False
        self._is_torn = False
        # The disk stays full for the whole step, whatever is removed.
        self._full_in: int | None = None
        self._computed_s: float | None = None

    def begin(self, step: int) -> None:
        if not self._plan.faults:
            return
        if self._computed_s is not None and self._factor > 1:
            time.sleep((self._factor - 1) * (self._now_s() - self._computed_s))
        self._step = step
        self._is_poisoned = False
        for fault in self._plan.due(step, BEGIN):
            if fault.action == "slow":
                self._factor = fault.factor
            elif fault.action == "nan":
                self._is_poisoned = True
            elif fault.action not in LASTING:
                self._act(fault)
        self._computed_s = self._now_s()

    def saving(self, written: Path) -> None:
        """Inject the faults of a save; called after each file of a checkpoint, before its folder is renamed.

        Raises:
            OSError: the faults ask for a full disk.
        """
        for fault in self._plan.due(self._step, SAVING):
            if fault.action == "disk_full":
                self._full_in = self._step
            elif fault.action == "torn":
                self._is_torn = True
            else:
                self._act(fault)
        if self._full_in == self._step:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(written))
        # Truncate only after the manifest has recorded the checksum of the complete file.
        if self._is_torn and written.name == MANIFEST:
            model = written.with_name(MODEL)
            os.truncate(model, model.stat().st_size // 2)
            self._is_torn = False

    def hold(self, learner: object, settings: Experiment) -> None:
        is_parameters = not settings.mode.traits.exchanges_gradients
        for name in LOAD_METHODS if is_parameters else ("apply",):
            if hasattr(learner, name):
                self._inject_before(learner, name)
        for name in GRADIENT_METHODS:
            if hasattr(learner, name):
                self._poison(learner, name)

    def _inject_before(self, learner: object, name: str) -> None:
        original = getattr(learner, name)

        def wrapper(*arguments: Any, **kwargs: Any) -> Any:
            for fault in self._plan.due(self._step, "before_apply"):
                self._act(fault)
            return original(*arguments, **kwargs)

        setattr(learner, name, wrapper)

    def _poison(self, learner: object, name: str) -> None:
        original = getattr(learner, name)

        def wrapper(*arguments: Any) -> tuple[np.ndarray, Any]:
            gradient, losses = original(*arguments)
            if self._is_poisoned:
                gradient[...] = np.nan
            return gradient, losses

        setattr(learner, name, wrapper)
