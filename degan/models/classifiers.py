"""Classifiers, selected by the tag of their settings: samples (batch, *sample_shape) -> logits (batch, classes).

Only `matrix_factorisation` differs: cells of a table of ratings (batch, 2) -> stars (batch,).

Layers are named and initialised in a fixed order, so the same seed gives the same weights.

* `gn_lenet`: three 5 x 5 convolutions (32, 32, 64 channels), each with GroupNorm of two groups, ReLU and 2 x 2 pooling,
  then one dense layer. Source: Hsieh et al., "The Non-IID Data Quagmire of Decentralized Machine Learning" (ICML 2020),
  whose GN-LeNet decentralizepy uses; departure: the dense layer's size follows from the samples.
* `cnn`: two 5 x 5 convolutions (32 and 64 channels), each with ReLU and 2 x 2 pooling, then dense layers with 512 units
  and with one unit for each of the classes. Source: McMahan et al., "Communication-Efficient Learning of Deep Networks
  from Decentralized Data" (AISTATS 2017), section 3; LEAF's network for FEMNIST, of which decentralizepy takes this
  size.
* `resnet`: a residual network for small images: a 3 x 3 convolution, three stages of `(depth - 2) / 6` blocks with
  `width`, 2 and 4 times `width` channels, global average pooling, one dense layer. Source: He et al., "Deep Residual
  Learning for Image Recognition" (CVPR 2016), section 4.2; departures: a strided 1 x 1 convolution where a block
  changes its shape, and `norm: group` (Wu and He, "Group Normalization", ECCV 2018), which keeps no statistics of a
  worker's own data. Depths 10, 18 and 34 are their networks of four stages, whose shortcuts are normalised too, after
  the same 3 x 3 convolution.
* `pretrained`: see `degan.models.backbone`.
* `mlp`: two dense layers with ReLU between them; also for points.
* `logistic`: one dense layer; also for points.
* `matrix_factorisation`: the mean, the biases of a user and of a film, and the product of their factors, in stars.
  Source: Koren, Bell and Volinsky, "Matrix Factorization Techniques for Recommender Systems" (Computer, 2009),
  equation 4. The factors start as in decentralizepy, whose network has no mean and no biases.
"""

import copy
import itertools
import math

import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.fusion import fuse_conv_bn_eval

from degan.errors import SettingsError
from degan.models import custom, size
from degan.models.backbone import PretrainedNetwork
from degan.models.private_classifier import PrivateNetwork
from degan.models.weights import init_uniform
from degan.settings.schema.models import (
    AnyClassifier,
    Cnn,
    GnLenet,
    Logistic,
    MatrixFactorisation,
    MlpClassifier,
    OwnClassifier,
    OwnTask,
    Pretrained,
    PrivateClassifier,
    Resnet,
)
from degan.utils.device_backend import image_format

GROUPS = 2
# The maximum number of GroupNorm groups; fewer if this does not divide the number of channels.
RESNET_GROUPS = 8
# The blocks in each of the four stages, by depth; the other depths have three equal stages.
FOUR_STAGES = {10: (1, 1, 1, 1), 18: (2, 2, 2, 2), 34: (3, 4, 6, 3)}
# Pooling would reduce smaller images to zero pixels.
MIN_SIDE = {"gn_lenet": 8, "cnn": 4}
# The middle of the scale from half a star to five, where the mean starts.
INITIAL_MEAN_RATING = 2.75


class GnLenetNetwork(nn.Module):
    """Images (batch, channels, height, width) to logits (batch, classes)."""

    def __init__(self, sample_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        widths = [sample_shape[0], 32, 32, 64]
        layers: list[nn.Module] = []
        for before, after in zip(widths, widths[1:], strict=False):
            layers += [nn.Conv2d(before, after, 5, padding=2), nn.GroupNorm(GROUPS, after), nn.ReLU(), nn.MaxPool2d(2)]
        self.body = nn.Sequential(*layers)
        self.head = nn.Linear(64 * (sample_shape[1] // 8) * (sample_shape[2] // 8), classes)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(self.body(images).flatten(1))
        return logits


class CnnNetwork(nn.Module):
    """Images (batch, channels, height, width) to logits (batch, classes)."""

    def __init__(self, sample_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        for before, after in ((sample_shape[0], 32), (32, 64)):
            layers += [nn.Conv2d(before, after, 5, padding=2), nn.ReLU(), nn.MaxPool2d(2)]
        inputs = 64 * (sample_shape[1] // 4) * (sample_shape[2] // 4)
        self.body = nn.Sequential(*layers, nn.Flatten(), nn.Linear(inputs, 512), nn.ReLU())
        self.head = nn.Linear(512, classes)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(self.body(images))
        return logits


class Block(nn.Module):
    """Two 3 x 3 convolutions with a shortcut: (batch, before, n, n) to (batch, after, n / stride, n / stride)."""

    normed = (("first", "first_norm"), ("second", "second_norm"))

    def __init__(self, before: int, after: int, stride: int, norm: str, has_normed_shortcut: bool = False) -> None:
        super().__init__()
        self.first = nn.Conv2d(before, after, 3, stride=stride, padding=1, bias=False)
        self.first_norm = _make_norm(norm, after)
        self.second = nn.Conv2d(after, after, 3, padding=1, bias=False)
        self.second_norm = _make_norm(norm, after)
        self.shortcut: nn.Module = nn.Identity()
        if before != after:
            self.shortcut = nn.Conv2d(before, after, 1, stride=stride, bias=False)
        if before != after and has_normed_shortcut:
            self.shortcut = nn.Sequential(self.shortcut, _make_norm(norm, after))

    def forward(self, maps: torch.Tensor) -> torch.Tensor:
        residual = F.relu(self.first_norm(self.first(maps)))
        return F.relu(self.second_norm(self.second(residual)) + self.shortcut(maps))


class ResnetNetwork(nn.Module):
    """Images (batch, channels, height, width) to logits (batch, classes)."""

    normed = (("stem", "stem_norm"),)

    def __init__(self, settings: Resnet, channels: int, classes: int) -> None:
        super().__init__()
        width = settings.width
        stages = FOUR_STAGES.get(settings.depth) or ((settings.depth - 2) // 6,) * 3
        self.stem = nn.Conv2d(channels, width, 3, padding=1, bias=False)
        self.stem_norm = _make_norm(settings.norm, width)
        layers = []
        before = width
        for stage, blocks in enumerate(stages):
            for index in range(blocks):
                after = width * 2**stage
                stride = 2 if stage and not index else 1
                layers.append(Block(before, after, stride, settings.norm, len(stages) == 4))
                before = after
        self.body = nn.Sequential(*layers)
        self.head = nn.Linear(before, classes)

    def forward(self, images: torch.Tensor) -> torch.Tensor:
        maps = self.body(F.relu(self.stem_norm(self.stem(images))))
        logits: torch.Tensor = self.head(maps.mean(dim=(2, 3)))
        return logits


class MlpNetwork(nn.Module):
    """Samples (batch, *sample_shape) to logits (batch, classes)."""

    def __init__(self, settings: MlpClassifier, sample_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.body = nn.Linear(math.prod(sample_shape), settings.hidden)
        self.head = nn.Linear(settings.hidden, classes)

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(F.relu(self.body(samples.flatten(1))))
        return logits


class LogisticNetwork(nn.Module):
    """Samples (batch, *sample_shape) to logits (batch, classes)."""

    def __init__(self, sample_shape: tuple[int, ...], classes: int) -> None:
        super().__init__()
        self.head = nn.Linear(math.prod(sample_shape), classes)

    def forward(self, samples: torch.Tensor) -> torch.Tensor:
        logits: torch.Tensor = self.head(samples.flatten(1))
        return logits


class FactorisationNetwork(nn.Module):
    """The cells of a table of ratings, float32 (batch, 2), a user's row and a film's column, to stars (batch,)."""

    def __init__(self, factors: int, users: int, films: int) -> None:
        super().__init__()
        self.mean = nn.Parameter(torch.tensor(INITIAL_MEAN_RATING))
        self.user_biases = nn.Parameter(torch.zeros(users, 1))
        self.user_factors = nn.Parameter(torch.empty(users, factors).uniform_(-0.05, 0.05))
        self.film_biases = nn.Parameter(torch.zeros(films, 1))
        self.film_factors = nn.Parameter(torch.empty(films, factors).uniform_(-0.05, 0.05))

    def forward(self, cells: torch.Tensor) -> torch.Tensor:
        users, films = cells.long().unbind(dim=1)
        biases = F.embedding(users, self.user_biases) + F.embedding(films, self.film_biases)
        products = F.embedding(users, self.user_factors) * F.embedding(films, self.film_factors)
        return self.mean + biases.squeeze(1) + products.sum(dim=1)


def _make_norm(name: str, maps: int) -> nn.Module:
    return nn.BatchNorm2d(maps) if name == "batch" else nn.GroupNorm(math.gcd(RESNET_GROUPS, maps), maps)


def fuse_batch_norm(network: nn.Module) -> nn.Module:
    """Return a faster, channels-last copy of a network in evaluation mode, with the same outputs.

    Each BatchNorm layer is folded into the preceding convolution, if both are in a `Sequential` or a module lists them
    in `normed`. (`torch.fx` would find all such pairs, but no other thread may call a network while it traces.)
    """
    fused_network = copy.deepcopy(network)
    for module in list(fused_network.modules()):
        names = [name for name, _ in module.named_children()]
        pairs = itertools.pairwise(names) if isinstance(module, nn.Sequential) else getattr(module, "normed", ())
        for first, second in pairs:
            layer, norm = getattr(module, first), getattr(module, second)
            if isinstance(layer, nn.Conv2d) and isinstance(norm, nn.BatchNorm2d):
                setattr(module, first, fuse_conv_bn_eval(layer, norm))
                setattr(module, second, nn.Identity())
    return fused_network.to(memory_format=image_format(next(network.parameters(), torch.empty(0)).device))


def build(settings: AnyClassifier, sample_shape: tuple[int, ...], classes: int, is_empty: bool = False) -> nn.Module:
    """Create a classifier in training mode, on the CPU; convolutions and dense layers are initialised uniformly.

    Weights are float32, and come from torch's global generator: seed it with `torch.manual_seed` before the call.

    Args:
        settings: the classifier block of an experiment; its tag picks the network.
        sample_shape: (channels, height, width), whatever `settings.image_size` is, because a custom dataset has its own
            size; (values,) for points (`mlp` and `logistic`); (users, films) for ratings (`matrix_factorisation`).
        classes: number of classes, at least 2.
        is_empty: whether the caller loads every tensor, so no pretrained weights are read.

    Raises:
        SettingsError: the classifier does not support samples of this shape, or there is only one class.
        UsageError: a custom network fails, or returns the wrong shape.
        WeightsError: the pretrained weights are not available.
    """
    name = str(settings.__struct_config__.tag)
    shape = tuple(sample_shape)
    if isinstance(settings, OwnTask) or (isinstance(settings, OwnClassifier) and not shape):
        return custom.build_model("model" if isinstance(settings, OwnTask) else "classifier")
    if not shape:
        raise SettingsError(f"classifier.name: {name} cannot read the batches of your model; leave it out")
    if classes < 2:
        raise SettingsError(f"classifier.name: {name} needs two or more classes; the data has {classes}")
    if isinstance(settings, OwnClassifier):
        return custom.build_classifier(shape, classes)
    if (len(shape) == 2) != isinstance(settings, MatrixFactorisation):
        raise SettingsError(
            f"classifier.name: {name} does not fit the data: ratings need matrix_factorisation, which takes "
            "nothing else"
        )
    if len(shape) == 1 and name not in ("mlp", "logistic"):
        raise SettingsError(f"classifier.name: {name} needs images; for points, use mlp")
    min_side = MIN_SIDE.get(name, 1)
    if len(shape) == 3 and min(shape[1:]) < min_side:
        samples = f"the samples are {shape[1]} x {shape[2]}"
        raise SettingsError(f"classifier.name: {name} needs images of at least {min_side} x {min_side}, but {samples}")
    if isinstance(settings, Resnet) and settings.depth in FOUR_STAGES and max(shape[1:]) < 9:
        # 8 pixels shrink to one, and BatchNorm then has no variance in a batch of one.
        raise SettingsError(f"classifier.image_size: depth {settings.depth} halves an image three times; use 9 or more")
    if isinstance(settings, Pretrained | PrivateClassifier):
        if shape[0] not in (1, 3):
            raise SettingsError(
                f"classifier.name: {name} needs grey or colour images, but these have {shape[0]} channels"
            )
        if isinstance(settings, PrivateClassifier):
            return PrivateNetwork(classes, None if is_empty else settings.features)
        pretrained = PretrainedNetwork(classes, settings.fine_tune)
        return pretrained if is_empty else pretrained.read(settings.features)
    if len(shape) == 3:
        size.check(lambda: [_build_network(settings, shape, classes)], shape, f"classifier.name: {name}")
    network = _build_network(settings, shape, classes)
    for layer in network.modules():
        if isinstance(layer, nn.Linear | nn.Conv2d):
            init_uniform(layer)
    return network


def _build_network(settings: AnyClassifier, shape: tuple[int, ...], classes: int) -> nn.Module:
    """Create the network that the settings specify, with torch's default initialisation."""
    match settings:
        case GnLenet():
            return GnLenetNetwork(shape, classes)
        case Cnn():
            return CnnNetwork(shape, classes)
        case Resnet():
            return ResnetNetwork(settings, shape[0], classes)
        case Logistic():
            return LogisticNetwork(shape, classes)
        case MatrixFactorisation():
            return FactorisationNetwork(settings.factors, *shape)
        case MlpClassifier():
            return MlpNetwork(settings, shape, classes)
    raise AssertionError("a custom network is built elsewhere")
