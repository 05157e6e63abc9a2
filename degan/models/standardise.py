"""`degan.Standardise`: a layer that scales its inputs by their mean and standard deviation over all sites."""

import numpy as np
import torch
from torch import nn

from degan.errors import UsageError

# A variance below this fraction of the mean square is rounding error of the float64 sums: the feature is constant.
MIN_RELATIVE_VARIANCE = 1e-14


class Standardise(nn.Module):
    """`(inputs - mean) / deviation`, with the statistics of all sites' training data.

    degan computes them before the first step, unless the layer already has statistics, as with `init_from`. They are
    frozen parameters, so every model file has them. As in scikit-learn's `StandardScaler`, NaN is left out of the
    statistics and stays NaN, and a constant feature has the deviation 1.

    Args:
        features: the size of the inputs' dimension `dim`; the statistics are taken over all other dimensions.
        dim: -1 for rows of a table or sequences, 1 for the channels of images.

    Attributes:
        count, mean, deviation: float32 (features,); the counts are 0 while there are no statistics.

    Raises:
        UsageError: `features` is not a positive integer.
    """

    def __init__(self, features: int, dim: int = -1):
        super().__init__()
        if not isinstance(features, int | np.integer) or features < 1:
            raise UsageError(f"degan.Standardise({features!r}): expected the number of features, such as 13")
        self.features = int(features)
        self.dim = dim
        self.count = nn.Parameter(torch.zeros(self.features), requires_grad=False)
        self.mean = nn.Parameter(torch.zeros(self.features), requires_grad=False)
        self.deviation = nn.Parameter(torch.ones(self.features), requires_grad=False)
        self._is_checked = False

    def extra_repr(self) -> str:
        return f"{self.features}, dim={self.dim}"

    @property
    def has_statistics(self) -> bool:
        """Whether the statistics have been computed or loaded."""
        return bool(self.count.any())

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the standardised inputs, in the same shape.

        Args:
            inputs: a tensor whose dimension `dim` has the size `features`.

        Raises:
            UsageError: the inputs have another shape, or the layer is trained without statistics. degan computes none
                for a GAN or for your own training loop.
        """
        if self.training and not self._is_checked:
            if not self.has_statistics:
                raise UsageError(
                    "degan.Standardise has no statistics: degan computes them for the model or the classifier of "
                    "degan.train and --code, and not for a GAN or your own loop; there, scale by constants"
                )
            self._is_checked = True
        self._check(inputs)
        shape = [1] * inputs.dim()
        shape[self.dim] = self.features
        return (inputs - self.mean.view(shape)) / self.deviation.view(shape)

    def _check(self, inputs: torch.Tensor) -> None:
        if not -inputs.dim() <= self.dim < inputs.dim() or inputs.shape[self.dim] != self.features:
            raise UsageError(
                f"degan.Standardise({self.extra_repr()}) gets inputs of {' x '.join(map(str, inputs.shape))}; give it "
                "the number of features, and their dimension as dim"
            )

    def sums_of(self, inputs: torch.Tensor) -> np.ndarray:
        """Return each feature's count, sum and sum of squares, float64 (3, features).

        Args:
            inputs: a batch, as for `forward`.

        Raises:
            UsageError: the inputs have another shape, or an infinite value.
        """
        self._check(inputs)
        columns = inputs.detach().cpu().double().movedim(self.dim, 0).reshape(self.features, -1)
        if columns.isinf().any():
            feature = int(columns.isinf().any(dim=1).nonzero()[0])
            raise UsageError(f"feature {feature} of degan.Standardise has an infinite value; correct the data")
        return torch.stack(
            [(~columns.isnan()).sum(dim=1), columns.nansum(dim=1), columns.square().nansum(dim=1)]
        ).numpy()

    @torch.no_grad()
    def take(self, sums: np.ndarray) -> None:
        """Set the statistics from the results of `sums_of`, summed over batches and sites.

        Args:
            sums: float64 (3, features).
        """
        count, total, squares = sums
        mean, square = total / np.maximum(count, 1), squares / np.maximum(count, 1)
        variance = square - mean**2
        deviation = np.sqrt(np.where(variance > MIN_RELATIVE_VARIANCE * square, variance, 1.0))
        for parameter, values in ((self.count, count), (self.mean, mean), (self.deviation, deviation)):
            parameter.copy_(torch.from_numpy(values).float())
