"""A learner whose steps never wait for an accelerator, so that they can be recorded.

The guard's decision stays on the device, as a *mask*. If it is false, the gradient is zeroed, the running statistics
are restored, and the optimisers get neutral coefficients. So the step changes no weight, statistic or moment.

The host counts every step, and takes the count back when it hears of the skip (`uncount`).
"""

import contextlib
import functools
import logging
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import torch
from torch import nn

from degan.data.base import Batch
from degan.data.shard import Shard
from degan.training.device import device_memory
from degan.training.device.capture import Captures, StepFunction, has_user_code
from degan.training.device.cuda_graph import RECORDERS
from degan.training.device.host_inputs import scalars
from degan.training.device.random_generators import RNG_LOCK
from degan.training.learner.gradient_learner import EMA_STEPS, GradientLearner
from degan.training.learner.protocol import Counters, Section, State
from degan.training.optim.names import AVERAGE, LOCAL
from degan.training.optim.optimisers import Adam

log = logging.getLogger(__name__)


class MaskedLearner(GradientLearner):
    """See `GradientLearner`. A subclass passes all that its step needs from the host through `host_inputs`."""

    # The names of the optimisers that obey the mask in the current `apply`.
    _masked: Sequence[str] = ()

    @functools.cached_property
    def masks(self) -> bool:  # type: ignore[override]
        # The EMA of local tensors is a part of the step, and would count a skipped one.
        if self._is_on_cpu or self.is_personal:
            return False
        return all(isinstance(one, Adam) for one in self._optimisers.values())

    @functools.cached_property
    def _mask(self) -> torch.Tensor:
        """Whether the newest gradient is usable, bool ()."""
        return torch.ones((), dtype=torch.bool, device=self.device)

    @property
    def device_gradient(self) -> torch.Tensor:
        """The gradient of all networks as `gradients` returns it, float32 (size,)."""
        return self._gradient_of((0, self.size)).dense

    def restore_unless(self, is_usable: torch.Tensor, section: Section, snapshot: torch.Tensor) -> None:
        """As `restore`, if `is_usable`, bool (), is false; also zeroes the gradients. It becomes the mask."""
        self._mask.copy_(is_usable)
        self._load_snapshot(torch.where(is_usable, torch.as_tensor(self.snapshot()), snapshot))
        is_unusable = ~is_usable
        for gradient in (self._gradient_of(section).dense, *self.local_gradients()):
            gradient.masked_fill_(is_unusable, 0)

    def apply_masked(self, section: Section, masks_shared: bool = True) -> None:
        """As `apply` with the section's own gradient, if the mask allows it.

        Args:
            masks_shared: False if the gradient has the peers' too; then only the local tensors obey the mask.
        """
        self._masked = self._optimisers_of(section, masks_shared)
        try:
            self.apply(section, self._gradient_of(section).result)
        finally:
            self._masked = ()

    def uncount(self, section: Section, masks_shared: bool = True) -> None:
        """Correct the step counts after an `apply_masked` whose mask was false."""
        for name in self._optimisers_of(section, masks_shared):
            optimiser = self._optimisers[name]
            assert isinstance(optimiser, Adam), "only such an optimiser takes a mask"
            optimiser.uncount()

    def _optimisers_of(self, section: Section, with_shared: bool) -> list[str]:
        networks = self._networks_in(section)
        local = [f"{name}.{LOCAL}" for name in networks if f"{name}.{LOCAL}" in self._optimisers]
        return local + networks if with_shared else local

    def _step_optimiser(self, name: str) -> None:
        optimiser = self._optimisers[name]
        if isinstance(optimiser, Adam) and name in self._masked:
            optimiser.step(self._mask)
        else:
            optimiser.step()

    # --- recordings -------------------------------------------------------------------------------

    @functools.cached_property
    def captures(self) -> Captures:
        is_wanted = self.settings.capture is not False and self.device.type in RECORDERS
        if is_wanted and (why := self._why_not_captured()):
            log.info("the step is not captured, because %s", why)
            is_wanted = False
        return Captures(self, self.device, is_wanted)

    def _why_not_captured(self) -> str:
        """The reason; "" if there is none."""
        if self.settings.capture == "auto" and any(map(has_user_code, self.trained_modules.values())):
            return "a network runs custom code; if each of its passes takes the same path, set capture: true"
        return ""

    @property
    def _phase(self) -> Hashable:
        """What decides the operators of a step, and changes only a few times in a run."""
        return None

    @device_memory.in_training
    def run_step(self, key: Hashable, function: StepFunction, batches: Sequence[Batch] = ()) -> Any:
        """See `Captures.run`."""
        self.captures.enter(self._phase)
        pending = [flat.has_gradient for flat in self._trained.values() if not flat.local.is_empty]
        # A check rewinds torch's global generators, and a process can record only one step at a time.
        with RNG_LOCK:
            return self.captures.run((key, *pending), function, batches)

    def _update_average(self, weight: Callable[[], float]) -> None:
        # The power iterations of a spectral norm follow the weight.
        if not self.masks or self._flats[AVERAGE].spectral_layers:
            super()._update_average(weight)
            return
        self._next_average_weight = weight
        self.run_step(AVERAGE, self._average_step)

    def _average_step(self, batches: Sequence[Batch]) -> None:
        (weight,) = scalars(lambda: [self._next_average_weight()])
        self._flats[AVERAGE].ema_update(self._first, weight)

    def step_tensors(self) -> list[torch.Tensor]:
        """The tensors that a step changes, in place."""
        tensors = [self._gradient, self.device_gradient, self._mask, *self.passes.tensors]
        for flat in self._flats.values():
            tensors += [flat.values.data, flat.local.values.data, flat.local.gradient]
            tensors += [buffer.data for buffer in flat.module.buffers() if buffer.is_contiguous()]
        for optimiser in self._optimisers.values():
            assert isinstance(optimiser, Adam), "only such an optimiser takes a mask"
            tensors += [*optimiser.moments.values(), optimiser.unheard_skips]
        return tensors

    def step_counts(self) -> dict[str, int]:
        """The host's values that a step changes, other than the random generators."""
        counts = {name: optimiser.steps for name, optimiser in self._optimisers.items()}
        counts |= {f"{name}.has_gradient": int(flat.has_gradient) for name, flat in self._trained.items()}
        return counts | {EMA_STEPS: self._ema_steps, "open_steps": self._open_steps}

    def load_step_counts(self, counts: dict[str, int]) -> None:
        """The inverse of `step_counts`."""
        for name, optimiser in self._optimisers.items():
            optimiser.steps = counts[name]
        for name, flat in self._trained.items():
            flat.has_gradient = bool(counts[f"{name}.has_gradient"])
        self._ema_steps = counts[EMA_STEPS]
        self._open_steps = counts["open_steps"]

    # --- what replaces tensors that a recording uses ------------------------------------------------

    def _forget_recordings(self) -> None:
        if "captures" in vars(self):
            self.captures.forget()

    def adapt_to(self, shard: Shard) -> None:
        self._forget_recordings()

    def reset_optimisers(self) -> None:
        super().reset_optimisers()
        self._forget_recordings()

    def load_local_state(self, moments: State, counters: Counters) -> None:
        super().load_local_state(moments, counters)
        self._forget_recordings()

    @contextlib.contextmanager
    def lent(self, seed: int) -> Iterator[dict[str, nn.Module]]:
        self._forget_recordings()
        with super().lent(seed) as modules:
            yield modules

    def stash_state(self) -> Callable[[], None]:
        restore_networks = super().stash_state()

        def restore() -> None:
            restore_networks()
            self._forget_recordings()

        return restore
