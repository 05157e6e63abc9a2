"""Pretrained weights for tests: a random ResNet under a name of its own, and the real ones where they are to be had."""

import pytest
import safetensors.torch
import torchvision

from degan.errors import WeightsError
from degan.models import pretrained
from degan.training.random_generators import seeded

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


def need(*names):
    """Skip a test on a machine without these weights and without the hub."""
    try:
        for name in names:
            pretrained.fetch(name)
    except WeightsError as error:
        pytest.skip(str(error))
