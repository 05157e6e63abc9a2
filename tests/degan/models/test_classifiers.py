"""The classifiers' networks: their layers by hand, and the samples that they refuse."""

import pytest
import torch
from torch import nn

from degan.errors import SettingsError
from degan.models import classifiers
from degan.settings.schema.models import Cnn, GnLenet, Logistic, MatrixFactorisation, MlpClassifier, Resnet


def built(settings, shape, classes=10, seed=1):
    torch.manual_seed(seed)
    return classifiers.build(settings, shape, classes)


def values(network):
    return sum(parameter.numel() for parameter in network.parameters())


def norms(network, kind):
    return [layer for layer in network.modules() if isinstance(layer, kind)]


def test_gn_lenet_is_that_of_the_paper_on_cifar():
    network = built(GnLenet(image_size=32), (3, 32, 32))
    convolutions = 3 * 32 * 25 + 32 + 32 * 32 * 25 + 32 + 32 * 64 * 25 + 64
    assert values(network) == convolutions + 2 * (32 + 32 + 64) + 64 * 4 * 4 * 10 + 10
    assert [(norm.num_groups, norm.num_channels) for norm in norms(network, nn.GroupNorm)] == [
        (2, 32),
        (2, 32),
        (2, 64),
    ]
    assert network(torch.zeros(2, 3, 32, 32)).shape == (2, 10)


def test_the_cnn_has_the_published_sizes():
    """1,663,370 values on MNIST (McMahan et al. 2017), 1,690,046 on FEMNIST (decentralizepy)."""
    assert values(built(Cnn(), (1, 28, 28))) == 1_663_370
    assert values(built(Cnn(), (1, 28, 28), 62)) == 1_690_046
    assert built(Cnn(image_size=5), (3, 5, 5), 4)(torch.zeros(2, 3, 5, 5)).shape == (2, 4)


@pytest.mark.slow
def test_resnet_18_is_that_of_the_paper_behind_a_small_convolution():
    network = built(Resnet(depth=18, width=64, norm="batch"), (3, 32, 32))
    # torchvision's has 11,689,512 values, with a 7 x 7 convolution and 1,000 classes.
    assert values(network) == 11_173_962 == 11_689_512 - 64 * 3 * (49 - 9) - 990 * 513
    assert sum(isinstance(layer, nn.BatchNorm2d) for layer in network.modules()) == 20
    assert network.body(torch.zeros(2, 64, 32, 32)).shape == (2, 512, 4, 4)
    assert built(Resnet(depth=18, width=8, norm="batch", image_size=9), (1, 9, 9))(torch.zeros(1, 1, 9, 9)).shape == (
        1,
        10,
    )


@pytest.mark.parametrize(("depth", "blocks"), [(10, [1, 1, 1, 1]), (34, [3, 4, 6, 3])])
def test_a_resnet_of_four_stages_has_its_blocks(depth, blocks):
    network = built(Resnet(depth=depth, width=8, norm="batch"), (3, 32, 32))
    found = [block.second.out_channels for block in network.body]
    assert found == [width for width, count in zip((8, 16, 32, 64), blocks, strict=True) for _ in range(count)]
    assert 2 * sum(blocks) + 2 == depth


def test_logistic_regression_is_one_dense_layer():
    network = built(Logistic(image_size=4), (1, 4, 4), 3)
    samples = torch.rand(2, 1, 4, 4)
    torch.testing.assert_close(network(samples), samples.flatten(1) @ network.head.weight.T + network.head.bias)
    assert values(network) == 16 * 3 + 3 and built(Logistic(), (2,), 8)(torch.zeros(4, 2)).shape == (4, 8)


def test_matrix_factorisation_by_hand():
    network = built(MatrixFactorisation(factors=2), (3, 4))
    assert values(network) == 1 + 3 * (1 + 2) + 4 * (1 + 2)
    assert network(torch.zeros(5, 2)).tolist() == pytest.approx([2.75] * 5, abs=0.01)
    with torch.no_grad():
        network.user_biases[2], network.film_biases[1] = 0.5, -0.25
        network.user_factors[2], network.film_factors[1] = torch.tensor([1.0, 2.0]), torch.tensor([0.5, -1.0])
    assert network(torch.tensor([[2.0, 1.0]])).tolist() == pytest.approx([2.75 + 0.5 - 0.25 + 0.5 - 2])


@pytest.mark.parametrize("size", [8, 28, 31])
def test_gn_lenet_has_the_size_of_the_samples(size):
    network = built(GnLenet(image_size=size), (1, size, size), classes=3)
    assert network.head.in_features == 64 * (size // 8) ** 2
    assert network(torch.zeros(2, 1, size, size)).shape == (2, 3)


@pytest.mark.parametrize(("depth", "width"), [(8, 16), (20, 8)])
def test_a_resnet_has_its_depth_and_width(depth, width):
    network = built(Resnet(depth=depth, width=width, image_size=16), (3, 16, 16))
    blocks = (depth - 2) // 6
    assert len(network.body) == 3 * blocks
    # Two convolutions a block, the first one and the dense layer are `depth` layers.
    counted = [layer for layer in network.modules() if isinstance(layer, nn.Conv2d) and layer.kernel_size == (3, 3)]
    assert len(counted) + 1 == depth
    assert [layer.out_channels for layer in counted] == [width] * (2 * blocks + 1) + [2 * width] * 2 * blocks + [
        4 * width
    ] * 2 * blocks
    assert network.head.in_features == 4 * width
    maps = network.body(torch.zeros(2, width, 16, 16))
    assert maps.shape == (2, 4 * width, 4, 4) and network(torch.zeros(2, 3, 16, 16)).shape == (2, 10)


def test_a_block_adds_its_shortcut():
    block = classifiers.Block(4, 4, 1, "group")
    for layer in (block.first, block.second):
        nn.init.zeros_(layer.weight)
    maps = torch.rand(2, 4, 5, 5)
    assert torch.equal(block(maps), maps)


@pytest.mark.parametrize(
    ("norm", "kind", "other"), [("group", nn.GroupNorm, nn.BatchNorm2d), ("batch", nn.BatchNorm2d, nn.GroupNorm)]
)
def test_a_resnet_has_the_normalisation_of_its_setting(norm, kind, other):
    network = built(Resnet(width=8, norm=norm, image_size=8), (1, 8, 8))
    assert len(norms(network, kind)) == 1 + 2 * 3 and not norms(network, other)


@pytest.mark.parametrize("depth", [8, 18])
def test_a_fused_network_answers_alike_without_its_batchnorm_layers(depth):
    network = built(Resnet(depth=depth, width=8, norm="batch", image_size=16), (1, 16, 16)).eval()
    for layer in norms(network, nn.BatchNorm2d):
        for values_of, low, high in ((layer.running_mean, -1, 1), (layer.running_var, 0.5, 2), (layer.bias, -1, 1)):
            nn.init.uniform_(values_of, low, high)
    images, count = torch.randn(4, 1, 16, 16), len(norms(network, nn.BatchNorm2d))
    fused = classifiers.fuse_batch_norm(network)
    torch.testing.assert_close(fused(images), network(images), rtol=1e-4, atol=1e-5)
    assert not norms(fused, nn.BatchNorm2d) and len(norms(network, nn.BatchNorm2d)) == count > 5


def test_the_groups_divide_the_maps():
    assert [classifiers._make_norm("group", maps).num_groups for maps in (3, 4, 12, 16, 64)] == [1, 4, 4, 8, 8]


def test_an_mlp_looks_at_images_and_at_points():
    assert values(built(MlpClassifier(hidden=5, image_size=4), (1, 4, 4), 3)) == 16 * 5 + 5 + 5 * 3 + 3
    assert built(MlpClassifier(hidden=5), (2,), 8)(torch.zeros(4, 2)).shape == (4, 8)


@pytest.mark.parametrize(
    ("settings", "shape", "classes", "line"),
    [
        (GnLenet(), (2,), 8, "classifier.name: gn_lenet needs images; for points, use mlp"),
        (Resnet(), (2,), 8, "classifier.name: resnet needs images; for points, use mlp"),
        (
            GnLenet(),
            (1, 7, 32),
            10,
            "classifier.name: gn_lenet needs images of at least 8 x 8, but the samples are 7 x 32",
        ),
        (
            Resnet(depth=18, image_size=8),
            (1, 8, 8),
            9,
            "classifier.image_size: depth 18 halves an image three times; use 9 or more",
        ),
        *(
            (
                *some,
                "classifier.name: {} does not fit the data: ratings need matrix_factorisation, which takes "
                "nothing else",
            )
            for some in ((MlpClassifier(), (5, 6), 10), (MatrixFactorisation(), (1, 8, 8), 10))
        ),
        (MlpClassifier(image_size=8), (1, 8, 8), 1, "classifier.name: mlp needs two or more classes; the data has 1"),
    ],
)
def test_samples_that_it_cannot_look_at(settings, shape, classes, line):
    with pytest.raises(SettingsError) as caught:
        classifiers.build(settings, shape, classes)
    assert str(caught.value) == line.format(settings.__struct_config__.tag)


@pytest.mark.slow
@pytest.mark.parametrize("size", [(8, 8), (9, 13), (100, 37)])
@pytest.mark.parametrize(
    "settings", [GnLenet(), Cnn(), Resnet(), Resnet(depth=10), MlpClassifier(hidden=4), Logistic()]
)
def test_images_of_any_size(settings, size):
    if settings == Resnet(depth=10) and size == (8, 8):
        size = (8, 9)
    found = built(settings, (3, *size), 4).train()(torch.zeros(2, 3, *size))
    assert found.shape == (2, 4)


@pytest.mark.parametrize("settings", [GnLenet(image_size=8), Resnet(image_size=8), MlpClassifier(image_size=8)])
def test_one_seed_gives_one_network(settings):
    one, same, other = (built(settings, (1, 8, 8), seed=seed).state_dict() for seed in (1, 1, 2))
    assert all(torch.equal(one[name], same[name]) for name in one)
    assert not torch.equal(one["head.weight"], other["head.weight"])
