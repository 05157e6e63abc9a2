"""A pretrained ResNet-18 with a dense layer on the pooled outputs of its four stages.

Each BatchNorm layer is folded into its convolution. So the network has no running statistics, and behaves the same in
training and in evaluation, even when it is fine-tuned at sites whose images differ.

Source: He et al., "Deep Residual Learning for Image Recognition" (CVPR 2016). Departure: the dense layer reads all four
stages, because the early ones transfer better to images that are unlike ImageNet's.
"""

import copy

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.fusion import fuse_conv_bn_weights

from degan.errors import WeightsError
from degan.models import pretrained
from degan.models.feature_cache import FeatureCache
from degan.utils.device_backend import in_image_format

WIDTHS = 64, 128, 256, 512
FEATURES = sum(WIDTHS)


class FoldedBlock(nn.Module):
    """Maps (batch, before, n, n) to (batch, after, n, n), or to half the side if the number of channels changes."""

    def __init__(self, before: int, after: int):
        super().__init__()
        stride = 1 if before == after else 2
        self.conv1 = nn.Conv2d(before, after, 3, stride, 1)
        self.conv2 = nn.Conv2d(after, after, 3, 1, 1)
        self.downsample = nn.Identity() if before == after else nn.Conv2d(before, after, 1, stride)

    def forward(self, maps: torch.Tensor) -> torch.Tensor:
        return torch.relu_(self.conv2(torch.relu_(self.conv1(maps))) + self.downsample(maps))


class Backbone(nn.Module):
    """Images (batch, 1 or 3, height, width) in [-1, 1] to features (batch, FEATURES)."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(3, WIDTHS[0], 7, 2, 3)
        widths = zip((WIDTHS[0], *WIDTHS), WIDTHS, strict=False)
        self.stages = nn.ModuleList(
            nn.Sequential(FoldedBlock(before, after), FoldedBlock(after, after)) for before, after in widths
        )

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        maps = in_image_format(pretrained.normalise(images))
        maps = F.max_pool2d(F.relu(self.conv1(maps)), 3, 2, 1)
        pooled = []
        for stage in self.stages:
            maps = stage(maps)
            pooled.append(maps.mean(dim=(2, 3)))
        return torch.cat(pooled, dim=1)

    def read(self, name: str) -> str:
        """Load the named weights from the hub, and return the SHA-256 of their file. Raises WeightsError."""
        tensors, digest = pretrained.load(name)
        self.load_folded(tensors, f"classifier.features: {name}")
        return digest

    def load_folded(self, tensors: dict[str, torch.Tensor], source: str) -> None:
        """Load the tensors of a ResNet-18 with BatchNorm. Raises WeightsError, which names their `source`."""
        error = WeightsError(f"{source} is not a ResNet-18 with torchvision's parameter names; choose one")
        if "layer1.2.conv1.weight" in tensors:
            raise error

        for path, layer in self.named_modules():
            if isinstance(layer, nn.Conv2d):
                try:
                    weight, bias = _fold_batch_norm(tensors, path)
                except KeyError:
                    raise error from None
                if weight.shape != layer.weight.shape:
                    raise error
                layer.load_state_dict({"weight": weight, "bias": bias})


def _fold_batch_norm(tensors: dict[str, torch.Tensor], path: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Fold torchvision's BatchNorm into the convolution at `path`, and return its weight and bias. Raises KeyError."""
    if path.startswith("stages."):
        _, stage, rest = path.split(".", 2)
        path = f"layer{int(stage) + 1}.{rest}"
    layer, norm = (f"{path}.0", f"{path}.1") if path.endswith("downsample") else (path, path.replace("conv", "bn"))
    mean, variance, scale, shift = (
        tensors[f"{norm}.{key}"] for key in ("running_mean", "running_var", "weight", "bias")
    )
    return fuse_conv_bn_weights(tensors[f"{layer}.weight"], None, mean, variance, 1e-5, scale, shift)


class PretrainedNetwork(nn.Module):
    """Images (batch, 1 or 3, height, width) in [-1, 1] to logits (batch, classes). The head starts at zero.

    Attributes:
        digest: the hash of the pretrained weights; "" before `read`.
        is_frozen: whether the backbone keeps its pretrained weights.
        uses_cache: whether a frozen backbone's features come from `degan.models.feature_cache`, which cannot be traced.
    """

    def __init__(self, classes: int, fine_tune: bool):
        super().__init__()
        self.backbone = Backbone().requires_grad_(fine_tune)
        self.head = nn.Linear(FEATURES, classes)
        nn.init.zeros_(self.head.weight)
        nn.init.zeros_(self.head.bias)
        self.digest = ""
        self.is_frozen = not fine_tune
        self.uses_cache = False
        self._cache = FeatureCache()

    def read(self, name: str) -> PretrainedNetwork:
        """Load the named pretrained weights from the hub, and return this network. Raises WeightsError."""
        self.digest = self.backbone.read(name)
        return self

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        is_cached = self.is_frozen and self.uses_cache and not images.requires_grad
        logits: torch.Tensor = self.head(self.pretrained_features(images) if is_cached else self.backbone(images))
        return logits

    @torch.no_grad()
    def pretrained_features(self, images: torch.Tensor) -> torch.Tensor:
        """Return the backbone's cached features (batch, FEATURES); valid only while the backbone is unchanged."""
        return self._cache.features_of(images, self.backbone)

    def with_head(self, weight: torch.Tensor, bias: torch.Tensor) -> PretrainedNetwork:
        """Return a copy with a different head, which shares this network's backbone."""
        other = copy.deepcopy(self, {id(self.backbone): self.backbone})
        other.head.load_state_dict({"weight": weight, "bias": bias})
        return other
