"""The network of the private classifier: a linear layer on frozen features that are centred and L2-normalised."""

import math

import torch
import torch.nn.functional as F
from torch import nn

from degan.models.backbone import WIDTHS, Backbone

# The noise grows with the number of features, and the last stage adds more noise than information.
STAGES = 3
FEATURES = sum(WIDTHS[:STAGES])
# During training, the bias is treated as the weight of an extra, constant feature with this value.
BIAS_FEATURE = 0.1


class PrivateNetwork(nn.Module):
    """Images (batch, 1 or 3, height, width) in [-1, 1] to logits (batch, classes).

    Args:
        features: the name of the pretrained weights on the hub; None if all tensors will be loaded from a file.

    Attributes:
        digest: the hash of the pretrained weights.

    Raises:
        WeightsError: the pretrained weights cannot be read.
    """

    def __init__(self, classes: int, features: str | None):
        super().__init__()
        self.backbone = Backbone().requires_grad_(False)
        del self.backbone.stages[STAGES:]
        self.digest = "" if features is None else self.backbone.read(features)
        self.centre = nn.Parameter(torch.zeros(FEATURES))
        self.head = nn.Linear(FEATURES, classes)
        nn.init.zeros_(self.head.weight)
        nn.init.zeros_(self.head.bias)

    def features(self, images: torch.Tensor) -> torch.Tensor:
        """Return unit-norm features (batch, FEATURES), to which all stages contribute equally."""
        stages = self.backbone(images).split(list(WIDTHS[:STAGES]), dim=1)
        return torch.cat([F.normalize(stage) for stage in stages], dim=1) / math.sqrt(STAGES)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(F.normalize(self.features(images) - self.centre))
        return logits
