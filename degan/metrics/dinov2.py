"""DINOv2-small as a feature network: the class token of a vision transformer, after its last norm.

Sources: Oquab et al., "DINOv2", 2023 (the network); Stein et al., "Exposing flaws of generative model evaluation
metrics", NeurIPS 2023 (its use for distances). Departures, for speed on CPUs: the small network and not the large one,
and small images at half the resolution. So the values are comparable with each other, and not with those of papers.
"""

import torch
import torch.nn.functional as F

from degan.models import pretrained
from degan.settings.schema.models import DINOV2
from degan.training.device.transfers import to_device
from degan.utils.advancing import advance

PATCH_SIZE, WIDTH, HEADS, LAYERS = 14, 384, 6, 12
# The input sides of `fd_dinov2` and `dinov2`. Images up to `MAX_SMALL_SIDE` pixels get half, in a quarter of the time.
INPUT_SIDE, FAST_INPUT_SIDE, MAX_SMALL_SIDE = 224, 140, 64
# The side of the learned position embeddings, in patches.
POSITION_GRID_SIDE = 37


class Dinov2:
    """The network on a device. Raises WeightsError if its weights are not available.

    Attributes:
        key: identifies the features in a cache.
    """

    def __init__(self, device: torch.device, input_side: int = INPUT_SIDE):
        tensors, sha256 = pretrained.load(DINOV2)
        self.key = sha256 if input_side == INPUT_SIDE else f"{sha256} {input_side}"
        self._tensors = {name: tensor.to(device) for name, tensor in tensors.items()}
        self._device, self._side = device, input_side

    @torch.no_grad()
    def features(self, images: torch.Tensor) -> torch.Tensor:
        """Images (batch, 1 or 3, height, width) in [-1, 1] to float32 (batch, WIDTH) on the CPU."""
        side = self._side // 2 if max(images.shape[2:]) <= MAX_SMALL_SIDE else self._side
        images = F.interpolate(
            to_device(images, self._device, torch.float32), (side, side), mode="bicubic", antialias=True
        )
        tokens = self._embed(pretrained.normalise(images.clamp(-1, 1)))
        for layer in range(LAYERS):
            advance()
            tokens = self._block(f"encoder.layer.{layer}", tokens)
        return self._norm("layernorm", tokens[:, 0]).cpu()

    def _embed(self, images: torch.Tensor) -> torch.Tensor:
        """Embed the class token and the patches, and add the position embeddings: (batch, tokens, WIDTH)."""
        weight, bias = self._weight_and_bias("embeddings.patch_embeddings.projection")
        patches = F.conv2d(images, weight, bias, PATCH_SIZE)
        positions = self._tensors["embeddings.position_embeddings"]
        grid = positions[:, 1:].reshape(1, POSITION_GRID_SIDE, POSITION_GRID_SIDE, WIDTH).permute(0, 3, 1, 2)
        patches += F.interpolate(grid, patches.shape[2:], mode="bicubic")
        cls_token = self._tensors["embeddings.cls_token"] + positions[:, :1]
        return torch.cat([cls_token.expand(len(images), 1, WIDTH), patches.flatten(2).transpose(1, 2)], dim=1)

    def _block(self, name: str, tokens: torch.Tensor) -> torch.Tensor:
        normed = self._norm(f"{name}.norm1", tokens)
        query, key, value = (
            self._dense(f"{name}.attention.attention.{part}", normed).unflatten(2, (HEADS, -1)).transpose(1, 2)
            for part in ("query", "key", "value")
        )
        attended = F.scaled_dot_product_attention(query, key, value).transpose(1, 2).flatten(2)
        attended = self._dense(f"{name}.attention.output.dense", attended)
        tokens = tokens + self._tensors[f"{name}.layer_scale1.lambda1"] * attended

        hidden = F.gelu(self._dense(f"{name}.mlp.fc1", self._norm(f"{name}.norm2", tokens)))
        return tokens + self._tensors[f"{name}.layer_scale2.lambda1"] * self._dense(f"{name}.mlp.fc2", hidden)

    def _weight_and_bias(self, name: str) -> tuple[torch.Tensor, torch.Tensor]:
        return self._tensors[f"{name}.weight"], self._tensors[f"{name}.bias"]

    def _dense(self, name: str, tokens: torch.Tensor) -> torch.Tensor:
        weight, bias = self._weight_and_bias(name)
        return F.linear(tokens, weight, bias)

    def _norm(self, name: str, tokens: torch.Tensor) -> torch.Tensor:
        weight, bias = self._weight_and_bias(name)
        return F.layer_norm(tokens, (WIDTH,), weight, bias, 1e-6)
