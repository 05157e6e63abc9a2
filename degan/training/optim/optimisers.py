"""SGD, Adam, AdamW and SOAP on one vector. The first three give bitwise the results of torch.optim's classes.

Those classes load torch's compiler (`torch._dynamo`) with the first step, about 3 s of CPU time in every process.

A step of Adam or SOAP can be replayed: all that changes between steps is in its `Coefficients`. A *mask* makes them
neutral, so that the device can skip a step without asking the host. Until the host hears of that, its count is too
high. So it offers the coefficients of earlier counts too, and the device takes the right ones.
"""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.optim.sgd import sgd

from degan.settings.schema.models import Optimiser
from degan.training.device.host_inputs import Scalar, after_step, chosen_scalars, is_collecting, on_host
from degan.training.device.layout import Layout
from degan.training.device.transfers import copy_into
from degan.training.optim.names import COPIED_COVARIANCES, MOMENTS, MOMENTUM, PRECONDITIONERS
from degan.training.optim.preconditioner import Preconditioners, Refresh
from degan.training.optim.schedule import fade

# The defaults of torch.optim.SGD and torch.optim.Adam.
SGD: dict[str, Any] = {"dampening": 0, "nesterov": False, "maximize": False}
EPSILON = 1e-8
# The host reads a step's result a few steps later, so it has not heard of at most so many skips.
MAX_UNHEARD_SKIPS = 3


class Coefficients(NamedTuple):
    """The numbers in one step of Adam. With the defaults, a gradient of zeros changes nothing.

    Attributes:
        mean_weight, square_decay: 1 - beta1, and beta2.
        square_correction: the bias correction of the second moment's root.
        step_size: minus the learning rate, with the bias correction of the first moment.
        weight_decay, shrinkage: the decay of Adam, and the factor on the weights that AdamW has instead.
    """

    mean_weight: Scalar = 0.0
    square_decay: Scalar = 1.0
    square_correction: Scalar = 1.0
    step_size: Scalar = 0.0
    weight_decay: Scalar = 0.0
    shrinkage: Scalar = 1.0


class Descent:
    """SGD: values - rate * gradient.

    Args:
        values: float32 (parameters,); its `.grad` is the gradient.
        weight_decay, momentum: as in `torch.optim.SGD`.

    Attributes:
        moments: the optimiser state by name, with the padding of `values`.
        layout: that of `values`. `sizes`, `read` and `write` leave its padding out.
        steps: the count of steps on which the next step depends; always 0 here.
        decay_after: as `optimiser.decay_after`. The rate follows `steps`, because replicas that exchange gradients
            share that count with their moments.
    """

    moments: dict[str, torch.Tensor] = {}
    steps = 0
    decay_after = 0

    def __init__(self, values: nn.Parameter, rate: float, weight_decay: float = 0.0, momentum: float = 0.0):
        self._values, self.rate = values, rate
        self.layout = Layout([values.shape])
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
        return dict.fromkeys(self.moments, self.layout.size)

    def read(self, moment: str) -> torch.Tensor:
        """A vector of the state; it may be the optimiser's own memory."""
        return self.layout.dense(self.moments[moment]).read()

    def write(self, moment: str, values: torch.Tensor) -> None:
        """The inverse of `read`."""
        self.layout.dense(self.moments[moment]).write(values)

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

    Attributes:
        unheard_skips: the masked steps that `steps` still includes, int64 ().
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
        self.unheard_skips = torch.zeros((), dtype=torch.int64, device=values.device)

    def step(self, mask: torch.Tensor | None = None) -> None:
        """A step is counted even if `mask`, bool (), is false. Its gradient must then be zeros."""
        mean, square = (self.moments[name] for name in MOMENTS)
        self._move(mean, square, self.betas[0], mask, is_trial=False)
        on_host(self._count)

    def _count(self) -> None:
        self.steps += 1

    def uncount(self) -> None:
        """Take back the count of a step whose mask was false."""
        self.steps = max(0, self.steps - 1)
        self.unheard_skips.sub_(1).clamp_(min=0)

    def trial_step(self, is_sum: bool = False) -> None:
        """A sum is applied without momentum, which would spread its effect over later steps."""
        mean, square = (self.moments[name].clone() for name in MOMENTS)
        self._move(mean, square, 0.0 if is_sum else self.betas[0], None, is_trial=True)

    def _next_coefficients(self, beta1: float, mask: torch.Tensor | None) -> Coefficients:
        if not is_collecting():
            return self._coefficients(beta1)

        def alternatives() -> list[Coefficients]:
            return [Coefficients(), *(self._coefficients(beta1, skips) for skips in range(MAX_UNHEARD_SKIPS + 1))]

        row = 1 + self.unheard_skips.clamp(max=MAX_UNHEARD_SKIPS)
        if mask is not None:
            row *= mask
            self.unheard_skips.add_(~mask)
        return Coefficients(*chosen_scalars(alternatives, row))

    def _coefficients(self, beta1: float, skips: int = 0) -> Coefficients:
        """Those of the next step, if so many of the counted ones were skipped."""
        step = max(0, self.steps - skips) + 1
        rate, beta2 = self._rate_in(step), self.betas[1]
        return Coefficients(
            mean_weight=1 - beta1,
            square_decay=beta2,
            square_correction=(1 - beta2**step) ** 0.5,
            step_size=-rate / (1 - beta1**step),
            weight_decay=self.weight_decay,
            shrinkage=1 - rate * self.weight_decay,
        )

    @torch.no_grad()
    def _move(
        self, mean: torch.Tensor, square: torch.Tensor, beta1: float, mask: torch.Tensor | None, is_trial: bool
    ) -> None:
        """Update the values and these moments."""
        now = self._next_coefficients(beta1, mask)
        gradient = self._gradient
        if self.weight_decay and self.is_decoupled:
            self._values.mul_(now.shrinkage)
        elif self.weight_decay and torch.is_tensor(now.weight_decay):
            gradient = gradient.addcmul(self._values, now.weight_decay)
        elif self.weight_decay:
            gradient = gradient.add(self._values, alpha=now.weight_decay)

        mean.lerp_(gradient, now.mean_weight)
        self._values.addcdiv_(mean * now.step_size, self._denominator(square, gradient, now))

    def _denominator(self, square: torch.Tensor, gradient: torch.Tensor, now: Coefficients) -> torch.Tensor:
        """Update the second moment; returns its corrected root."""
        square.mul_(now.square_decay).addcmul_(gradient, gradient, value=1 - self.betas[1])
        return square.sqrt().div_(now.square_correction).add_(EPSILON)


class Soap(Adam):
    """AdamW in the bases of `degan.training.optim.preconditioner`. The first moment stays in the weights' own basis.

    Args:
        shapes: of the tensors in `values`.
        refresh_every: the steps between two copies of the covariances.
        refresh_delay: the steps from such a copy to using its eigenvectors; below `refresh_every`.
    """

    def __init__(
        self,
        values: nn.Parameter,
        shapes: Sequence[Sequence[int]],
        rate: float,
        betas: tuple[float, float],
        weight_decay: float = 0.0,
        refresh_delay: int = 0,
        refresh_every: int = Optimiser().refresh_every,
    ):
        super().__init__(values, rate, betas, weight_decay, is_decoupled=True)
        self._preconditioners = Preconditioners(shapes, values.device)
        self.moments[PRECONDITIONERS] = self._preconditioners.memory

        self._refresh_delay = refresh_delay
        self._refresh_every = refresh_every
        self._refresh = Refresh(self._preconditioners, is_late=refresh_delay > 0)
        if refresh_delay:
            self.moments[COPIED_COVARIANCES] = self._refresh.copied

    @property
    def sizes(self) -> dict[str, int]:
        own = {PRECONDITIONERS: self._preconditioners.size, COPIED_COVARIANCES: len(self._refresh.copied)}
        return {name: own.get(name, size) for name, size in super().sizes.items()}

    def read(self, moment: str) -> torch.Tensor:
        if moment == PRECONDITIONERS:
            return self._preconditioners.read()
        if moment == COPIED_COVARIANCES:
            return self._refresh.copied
        return super().read(moment)

    def write(self, moment: str, values: torch.Tensor) -> None:
        if moment == PRECONDITIONERS:
            self._preconditioners.write(values)
        elif moment == COPIED_COVARIANCES:
            copy_into(self._refresh.copied, values)
            self._refresh.note_loaded()
        else:
            super().write(moment, values)

    def step(self, mask: torch.Tensor | None = None) -> None:
        super().step(mask)
        after_step(lambda: self.steps, self._refresh_if_due)

    def _refresh_if_due(self, step: int) -> None:
        if step % self._refresh_every == 0:
            self._refresh.begin()
        if step >= self._refresh_every and step % self._refresh_every == self._refresh_delay:
            self._refresh.end(self.moments[MOMENTS[1]])

    @torch.no_grad()
    def _move(
        self, mean: torch.Tensor, square: torch.Tensor, beta1: float, mask: torch.Tensor | None, is_trial: bool
    ) -> None:
        now = self._next_coefficients(beta1, mask)
        mean.lerp_(self._gradient, now.mean_weight)
        bases = self._preconditioners.of_moving(mean)

        gradient = bases.rotate(self._gradient, accumulates=not is_trial)
        update = bases.rotate(mean) if beta1 else gradient
        update = bases.rotate_back(update.div_(self._denominator(square, gradient, now)))

        if self.weight_decay:
            self._values.mul_(now.shrinkage)
        self._values.add_(update.mul_(now.step_size))


def optimiser_of(settings: Optimiser, values: nn.Parameter, layout: Layout, rate: float) -> Descent:
    optimiser: Descent
    if settings.algorithm == "soap":
        delay, every = settings.refresh_delay, settings.refresh_every
        optimiser = Soap(values, layout.padded_shapes, rate, settings.betas, settings.decay, delay, every)
    elif settings.algorithm == "sgd":
        optimiser = Descent(values, rate, settings.decay, settings.momentum)
    else:
        optimiser = Adam(values, rate, settings.betas, settings.decay, is_decoupled=settings.algorithm == "adamw")
    optimiser.layout = layout
    return optimiser
