"""Pretrained weights for tests: a random ResNet under a name of its own, and the real ones where they are to be had."""

import pytest
import safetensors.torch
import torch
import torchvision

from degan.errors import WeightsError
from degan.models import pretrained
from degan.models.features.efficientnet import FrozenEfficientnet
from degan.training.device.random_generators import seeded

RANDOM = "tests/resnet"


def random_resnet(cache, seed=1, below="layer3"):
    """Put the weights `RANDOM`, up to a layer, into a cache folder; returns the network."""
    with seeded(seed):
        network = torchvision.models.resnet18().eval()
        tensors = {name: one for name, one in network.state_dict().items() if name < below and "fc" not in name}
        for name, tensor in tensors.items():
            if "running" in name:
                tensor.uniform_(0.2, 1.2)
    (cache / "weights").mkdir(parents=True, exist_ok=True)
    safetensors.torch.save_file(tensors, cache / "weights/tests--resnet.safetensors")
    return network


class SmallEfficientnet(FrozenEfficientnet):
    """Two random convolutions in place of the Frechet loss's network."""

    channels = 3, 5
    strides = 8, 16

    def __init__(self):
        super().__init__()
        with seeded(0):
            layers = torch.nn.ModuleList([torch.nn.Conv2d(3, 3, 8, 8), torch.nn.Conv2d(3, 5, 2, 2)])
        self._loaded = layers.requires_grad_(False), "small"

    def _maps(self, layers, images):
        first = layers[0](images)
        return [first, layers[1](first).tanh()]


def small_efficientnet(monkeypatch):
    monkeypatch.setattr("degan.training.gan.frechet_loss.FrozenEfficientnet", SmallEfficientnet)


def need(*names):
    """Skip a test on a machine without these weights and without the hub."""
    try:
        for name in names:
            pretrained.fetch(name)
    except WeightsError as error:
        pytest.skip(str(error))
