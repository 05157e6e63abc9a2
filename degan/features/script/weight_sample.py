"""Recognises a copy of the weights that a site had at the end of a pass, before the round replaced them."""

from collections import deque
from collections.abc import Callable

import torch

SAMPLED_VALUES, KEPT_PASSES = 64, 10_000


def sample_of(tensor: torch.Tensor) -> torch.Tensor:
    """A copy of a few values, on the CPU."""
    values = tensor.detach().reshape(-1)
    return values[:: len(values) // SAMPLED_VALUES | 1].to("cpu", copy=True)


class OwnWeights:
    """Samples of one shared parameter, which the function returns; None records nothing."""

    def __init__(self, weight: Callable[[], torch.Tensor] | None = None):
        self._weight = weight
        self._samples: deque[tuple[int, torch.Tensor]] = deque(maxlen=KEPT_PASSES)
        self._pending: tuple[int, torch.Tensor] | None = None
        self._shared: torch.Tensor | None = None

    def end_pass(self, step: int) -> None:
        if self._weight is not None and self._shared is not None:
            sample = sample_of(self._weight())
            # A parameter that the pass has not changed still has joint values.
            self._pending = None if torch.equal(sample, self._shared) else (step, sample)

    def end_round(self) -> None:
        """When the model has the shared weights. The mean of a single worker differs from its own by rounding."""
        if self._weight is None:
            return
        self._shared = sample_of(self._weight())
        if self._pending is not None and not torch.allclose(self._pending[1], self._shared, rtol=1e-5, atol=1e-7):
            self._samples.append(self._pending)
        self._pending = None

    def pass_of(self, tensor: torch.Tensor) -> int | None:
        """The pass at whose end the parameter had these values, unless it has joint values equal to them."""
        if self._weight is None or not self._samples or tensor.is_meta or tensor.layout != torch.strided:
            return None
        weight = self._weight()
        if (tensor.shape, tensor.dtype) != (weight.shape, weight.dtype):
            return None
        sample = sample_of(tensor)
        # Few values may recur by chance.
        if len(sample.unique()) < SAMPLED_VALUES // 8 or (
            self._shared is not None and torch.equal(sample, self._shared)
        ):
            return None
        return next((step for step, own in self._samples if torch.equal(own, sample)), None)
