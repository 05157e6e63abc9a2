"""SGD, Adam, AdamW and SOAP on one vector, using torch.optim's functional API instead of its classes.

The classes load torch's compiler (`torch._dynamo`) with the first step, about 3 s of CPU time in every process,
although nothing is compiled here. The functions give bitwise equal results.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.optim.adam import adam
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

from degan.settings.schema.models import Optimiser
from degan.training.names import COPIED_COVARIANCES, MOMENTS, MOMENTUM, PRECONDITIONERS
from degan.training.preconditioner import REFRESH_EVERY, Preconditioner, Refresh, state_size
from degan.training.schedule import fade
from degan.training.transfers import copy_into

# The defaults of torch.optim.SGD and torch.optim.Adam.
SGD: dict[str, Any] = {"dampening": 0, "nesterov": False, "maximize": False}
ADAM_DEFAULTS: dict[str, Any] = {"eps": 1e-8, "amsgrad": False, "maximize": False}


class Descent:
    """SGD: values - rate * gradient.

    Args:
        values: float32 (parameters,); its `.grad` is the gradient.
        weight_decay, momentum: as in `torch.optim.SGD`.

    Attributes:
        moments: the optimiser state, float32 (parameters,), by name.
        steps: the count of steps on which the next step depends; always 0 here.
        decay_after: as `optimiser.decay_after`. The rate follows `steps`, because replicas that exchange gradients
            share that count with their moments.
    """

    moments: dict[str, torch.Tensor] = {}
    steps = 0
    decay_after = 0

    def __init__(self, values: nn.Parameter, rate: float, weight_decay: float = 0.0, momentum: float = 0.0):
        self._values, self.rate = values, rate
        self.weight_decay, self.momentum = weight_decay, momentum
        self.moments = {MOMENTUM: torch.zeros_like(values.data)} if momentum else {}

    @property
    def lr(self) -> float:
        """The learning rate of the next step."""
        return self._rate_in(self.steps + 1)

    def _rate_in(self, step: int) -> float:
        return self.rate * math.sqrt(fade(self.decay_after, step))

    @property
    def sizes(self) -> dict[str, int]:
        """The number of values of each vector of the state."""
        return {name: vector.numel() for name, vector in self.moments.items()}

    def read(self, moment: str) -> torch.Tensor:
        """A vector of the state; it may be the optimiser's own memory."""
        return self.moments[moment]

    def write(self, moment: str, values: torch.Tensor) -> None:
        """The inverse of `read`."""
        copy_into(self.moments[moment], values)

    @property
    def _gradient(self) -> torch.Tensor:
        assert self._values.grad is not None, "a step follows a gradient"
        return self._values.grad

    @torch.no_grad()
    def step(self) -> None:
        options = {"lr": self.rate, "weight_decay": self.weight_decay, "momentum": self.momentum, **SGD}
        sgd([self._values], [self._gradient], [self.moments.get(MOMENTUM)], **options)

    def trial_step(self, is_sum: bool = False) -> None:
        """A step that changes the values, but not the optimiser.

        Args:
            is_sum: whether the gradient is a sum that stands for several steps.
        """
        moments, steps = self.moments, self.steps
        self.moments = {name: vector.clone() for name, vector in moments.items()}
        self.step()
        self.moments, self.steps = moments, steps


class Adam(Descent):
    """Adam (Kingma and Ba, 2015), with the moments as vectors.

    Args:
        values, rate, weight_decay: as for `Descent`.
        betas: the decay of the mean and of the mean square of the gradients.
        is_decoupled: whether the decay is that of AdamW (Loshchilov and Hutter, 2019).
    """

    def __init__(
        self,
        values: nn.Parameter,
        rate: float,
        betas: tuple[float, float],
        weight_decay: float = 0.0,
        is_decoupled: bool = False,
    ):
        super().__init__(values, rate, weight_decay)
        self.betas, self.is_decoupled = betas, is_decoupled
        self.moments = {name: torch.zeros_like(values.data) for name in MOMENTS}
        self._step = torch.tensor(0.0)

    @property
    def steps(self) -> int:
        return int(self._step)

    @steps.setter
    def steps(self, steps: int) -> None:
        self._step.fill_(steps)

    @torch.no_grad()
    def step(self) -> None:
        mean, square = ([self.moments[name]] for name in MOMENTS)
        beta1, beta2 = self.betas
        options = {"lr": self.lr, "beta1": beta1, "beta2": beta2, "weight_decay": self.weight_decay, **ADAM_DEFAULTS}
        update = adamw if self.is_decoupled else adam
        update([self._values], [self._gradient], mean, square, [], [self._step], **options)

    def trial_step(self, is_sum: bool = False) -> None:
        """A sum is applied without momentum, which would spread its effect over later steps."""
        betas = self.betas
        if is_sum:
            self.betas = 0.0, betas[1]
        super().trial_step()
        self.betas = betas


class Soap(Adam):
    """AdamW in the bases of `degan.training.preconditioner`. The first moment stays in the weights' own basis.

    Args:
        shapes: of the tensors in `values`.
        refresh_delay: the steps from copying the covariances to using their eigenvectors; below `REFRESH_EVERY`.
    """

    def __init__(
        self,
        values: nn.Parameter,
        shapes: Sequence[Sequence[int]],
        rate: float,
        betas: tuple[float, float],
        weight_decay: float = 0.0,
        refresh_delay: int = 0,
    ):
        super().__init__(values, rate, betas, weight_decay, is_decoupled=True)
        sizes = [state_size(shape) for shape in shapes]
        self.moments[PRECONDITIONERS] = values.data.new_zeros(sum(sizes))
        self._tensors: list[tuple[slice, Preconditioner]] = []
        start = 0
        for shape, state in zip(shapes, self.moments[PRECONDITIONERS].split(sizes), strict=True):
            stop = start + math.prod(shape)
            if state.numel():
                self._tensors.append((slice(start, stop), Preconditioner(shape, state)))
            start = stop

        self.refresh_delay = refresh_delay
        self._refresh = Refresh(self._tensors, values.device, is_late=refresh_delay > 0)
        if refresh_delay:
            self.moments[COPIED_COVARIANCES] = self._refresh.copied

    def write(self, moment: str, values: torch.Tensor) -> None:
        super().write(moment, values)
        if moment == COPIED_COVARIANCES:
            self._refresh.note_loaded()
        if moment == PRECONDITIONERS:
            for _, preconditioner in self._tensors:
                preconditioner.note_loaded()

    def step(self) -> None:
        mean, square = (self.moments[name] for name in MOMENTS)
        self._step += 1
        self._move(mean, square, self.betas[0], self.steps, accumulates=True)
        if self.steps % REFRESH_EVERY == 0:
            self._refresh.begin()
        if self.steps >= REFRESH_EVERY and self.steps % REFRESH_EVERY == self.refresh_delay:
            self._refresh.end(square)

    def trial_step(self, is_sum: bool = False) -> None:
        mean, square = (self.moments[name].clone() for name in MOMENTS)
        beta1 = 0.0 if is_sum else self.betas[0]
        self._move(mean, square, beta1, self.steps + 1, accumulates=False)

    @torch.no_grad()
    def _move(self, mean: torch.Tensor, square: torch.Tensor, beta1: float, step: int, accumulates: bool) -> None:
        """Update the values and these moments."""
        beta2 = self.betas[1]
        mean.lerp_(self._gradient, 1 - beta1)
        # A resting stage, or a tensor outside the part that has arrived, does not move. A GPU would wait for the test.
        moving = [(place, one) for place, one in self._tensors if not mean.is_cpu or mean[place].dot(mean[place])]

        gradient = self._gradient.clone()
        update = mean.clone() if beta1 else gradient
        for place, preconditioner in moving:
            gradient[place] = preconditioner.rotate(gradient[place], accumulates)
            if beta1:
                update[place] = preconditioner.rotate(mean[place])

        square.mul_(beta2).addcmul_(gradient, gradient, value=1 - beta2)
        update /= (square / (1 - beta2**step)).sqrt_().add_(ADAM_DEFAULTS["eps"])
        for place, preconditioner in moving:
            update[place] = preconditioner.rotate_back(update[place])

        rate = self._rate_in(step)
        if self.weight_decay:
            self._values.mul_(1 - rate * self.weight_decay)
        self._values.sub_(update, alpha=rate / (1 - beta1**step))


def optimiser_of(settings: Optimiser, values: nn.Parameter, shapes: Sequence[Sequence[int]], rate: float) -> Descent:
    if settings.algorithm == "soap":
        return Soap(values, shapes, rate, settings.betas, settings.decay, settings.refresh_delay)
    if settings.algorithm == "sgd":
        return Descent(values, rate, settings.decay, settings.momentum)
    return Adam(values, rate, settings.betas, settings.decay, is_decoupled=settings.algorithm == "adamw")
