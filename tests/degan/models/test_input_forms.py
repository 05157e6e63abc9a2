"""Custom pairs as people write them: with labels in `forward`, and with the latents of the DCGAN tutorial."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import degan
import degan.settings
from degan import models, user_code
from degan.cli import export, generate
from degan.errors import UsageError

SHAPE, CLASSES = (1, 8, 8), 4
LABELS = torch.arange(200) % CLASSES
# A class is a brightness.
IMAGES = TensorDataset((LABELS / 2 - 0.75)[:, None, None, None].expand(-1, *SHAPE).clone(), LABELS)


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


def tutorial_generator():
    return nn.Sequential(nn.ConvTranspose2d(100, 8, 4), nn.BatchNorm2d(8), nn.ConvTranspose2d(8, 1, 2, 2), nn.Tanh())


def tutorial_discriminator():
    return nn.Sequential(nn.Conv2d(1, 4, 4, 4), nn.LeakyReLU(0.2), nn.Conv2d(4, 1, 2), nn.Sigmoid())


class Generator(nn.Module):
    def __init__(self, classes=CLASSES):
        super().__init__()
        self.embedding, self.out = nn.Embedding(classes, 6), nn.Linear(20 + 6, 64)

    def forward(self, z, labels):
        return self.out(torch.cat([z, self.embedding(labels)], 1)).tanh().view(-1, *SHAPE)


class Discriminator(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.out = nn.Embedding(CLASSES, 64), nn.Linear(64, 1)

    def forward(self, images, labels):
        return self.out(images.flatten(1) * self.embedding(labels)).sigmoid()


class Joined(nn.Module):
    """Concatenates its input and one-hot labels."""

    def __init__(self, *layers):
        super().__init__()
        self.layers = nn.Sequential(*layers)

    def forward(self, inputs, y):
        self.seen = y
        return self.layers(torch.cat([inputs, y], 1))


def pair(generator, discriminator, **more):
    user_code.give({"generator": generator, "discriminator": discriminator})
    values = {"name": "own", "peers": 1, "model": {"name": "own"}, "data": {"name": "digits"}, "conditional": True}
    return models.pair_of(degan.settings.build(values | more), SHAPE, CLASSES)


def test_networks_that_take_labels_get_them_and_no_more_parameters():
    mine = Generator(), Discriminator()
    generator, discriminator = pair(*mine)
    latents, labels = torch.randn(3, 20), torch.tensor([3, 0, 2])
    images = generator(latents, labels)
    assert torch.equal(images, mine[0](latents, labels))
    torch.testing.assert_close(discriminator(images, labels).sigmoid(), mine[1](images, labels).flatten())
    assert [len(list(one.parameters())) for one in (generator, discriminator)] == [3, 3]


@pytest.mark.parametrize(
    "layers", [(nn.Linear(30 + CLASSES, 64), nn.Unflatten(1, SHAPE)), (nn.ConvTranspose2d(30 + CLASSES, 1, 8),)]
)
def test_labels_may_be_one_hot_vectors_or_maps(layers):
    generator, discriminator = pair(Joined(*layers), Joined(nn.Conv2d(1 + CLASSES, 1, 8)))
    labels = torch.tensor([3, 0, 2])
    assert discriminator(generator(torch.randn(3, 30), labels), labels).shape == (3,)
    one_hot = F.one_hot(labels, CLASSES).float()
    assert torch.equal(generator.network.seen.flatten(1), one_hot)
    assert torch.equal(discriminator.network.seen[:, :, 5, 7], one_hot)


def test_one_network_may_take_labels_and_the_other_none():
    for networks, latent in ((Generator, tutorial_discriminator), 20), ((tutorial_generator, Discriminator), 100):
        generator, discriminator = pair(*networks)
        assert discriminator(generator(torch.randn(3, latent), LABELS[:3]), LABELS[:3]).shape == (3,)


class Broken(Generator):
    def forward(self, z, labels):
        raise KeyError("mine")


@pytest.mark.parametrize(
    ("generator", "settings", "line"),
    [
        (Generator, {"conditional": False}, "`labels`; set conditional: true"),
        (Generator, {"model": {"name": "own", "latent": 32}}, "model.latent is 32; set it to 20"),
        (lambda: Generator(classes=3), {}, "your generator for the last of the data's 4 classes fails: IndexError"),
        (Broken, {}, "your generator .* KeyError: 'mine'"),
    ],
)
def test_a_pair_that_does_not_fit_is_told_what_to_change(generator, settings, line):
    with pytest.raises(UsageError, match=line):
        pair(generator, Discriminator, **settings)


def test_optional_labels_keep_the_tensors_of_stored_runs_and_are_named(caplog):
    class Optional(nn.Linear):
        def forward(self, z, labels=None):
            return super().forward(z).view(-1, *SHAPE)

    generator, _ = pair(Optional(64, 64), Discriminator)
    assert "places.weight" in generator.state_dict() and "gets no `labels`" in caplog.text


@pytest.mark.costly
@pytest.mark.parametrize(
    ("generator", "discriminator", "inputs"),
    [
        (tutorial_generator, tutorial_discriminator, (torch.randn(3, 100, 1, 1),)),
        (Generator, Discriminator, (torch.randn(3, 20), LABELS[:3])),
    ],
)
def test_such_a_pair_trains_resumes_generates_and_exports(generator, discriminator, inputs, tmp_path):
    def trained(out, steps, resume=False):
        run = {"steps": steps, "evaluate_every": 0, "snapshot_every": 0}
        settings = {"peers": 1, "mode": {"name": "local"}, "conditional": len(inputs) > 1, "run": run}
        parts = {"generator": generator, "discriminator": discriminator, "data": IMAGES}
        return degan.train(settings, **parts, out=tmp_path / out, resume=resume, processes=False).network()(*inputs)

    short, resumed, whole = trained("run", 2), trained("run", 4, resume=True), trained("whole", 4)
    assert torch.equal(resumed, whole) and not torch.equal(short, whole)
    assert generate.main([str(tmp_path / "run"), "--count", "4", "--out", str(tmp_path / "samples.npz")]) == 0
    assert len(next(iter(np.load(tmp_path / "samples.npz").values()))) == 4
    assert export.main([str(tmp_path / "run"), "--out", str(tmp_path / "generator.safetensors")]) == 0
