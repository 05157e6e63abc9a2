"""A GAN's options drawn together: each step against plain autograd, and each sample against an uncached network."""

import copy
import itertools
import random

import numpy as np
import pytest
import torch

import degan.settings
from degan.data.base import ImageSource
from degan.data.shard import Shard
from degan.models.class_mixture import ClassMixture, prepare_for_sampling
from degan.models.colour import amplify_chroma
from degan.training.gan.augment import augment
from degan.training.gan.encoder import Encoder
from degan.training.gan.gan_pair import GanPair
from degan.training.learner.accumulation import Batches
from degan.training.optim.names import AVERAGE
from tests.support import plain_gan
from tests.support.plain_gan import LATENT, flat, input_gradients, seed_of
from tests.support.pretrained import RANDOM, random_resnet

pytestmark = pytest.mark.slow

CPU = torch.device("cpu")
BATCH, CLASSES, WORKER = 2, 2, 1
MLP = {"name": "mlp", "hidden": 8, "image_size": 8}
DCGAN = {"name": "dcgan", "width": 2}
PROJECTED = {"name": "projected", "features": RANDOM, "width": 1, "min_width": 2, "head_width": 2}
DETAIL = PROJECTED | {"fine_head": True, "self_modulation": True}
SGD = {"algorithm": "sgd", "generator_lr": 0.3, "discriminator_lr": 0.1}
OPTIONS = {
    "model": [MLP, DCGAN, PROJECTED, PROJECTED | {"pixel_head": 1}, DETAIL],
    "loss": ["non_saturating", "least_squares", "hinge", "wasserstein_gp"],
    "conditional": [False, True],
    "augment": [(), ("color", "translation", "cutout", "shift")],
    "r1": [{}, {}, {"r1_gamma": 0.7}, {"r1_gamma": 0.7, "r1_every": 2}],
    "recipe": [{}, {"reconstruction": 0.6}, {"reconstruction": 0.6, "warm_start": 1}],
    "updates": ["simultaneous", "alternating"],
    "accumulate": [1, 1, 2],
    "clip": [0.0, 0.2],
}
# Only a projected GAN without a penalty shares features between its passes, which few free draws would reach.
SHARED_FEATURES = [
    {"model": model, "augment": policies, "loss": "hinge", "r1": {}}
    for model in OPTIONS["model"][2:]
    for policies in OPTIONS["augment"]
]


def draw(count):
    """Of several random cases, each is the one with the most triples of options that no earlier case has."""
    draws, covered, cases = random.Random(0), set(), []

    def triples(case):
        return set(itertools.combinations(map(repr, case.items()), 3))

    for fixed in [*SHARED_FEATURES, *[{}] * count]:
        candidates = [{name: draws.choice(values) for name, values in OPTIONS.items()} | fixed for _ in range(8)]
        cases.append(max(candidates, key=lambda case: len(triples(case) - covered)))
        covered |= triples(cases[-1])
    return cases


@pytest.fixture(scope="module", autouse=True)
def weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cache")
    random_resnet(folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DEGAN_CACHE", str(folder))
        yield


def experiment(model, **more):
    common = {"name": "drawn", "seed": 3, "data": {"name": "digits"}, "mode": {"name": "local"}}
    return degan.settings.build(common | {"model": model | {"latent": LATENT}} | more)


def shard_of(settings, count):
    pixels = np.random.default_rng(0).integers(0, 256, (count, 3, settings.image_size, settings.image_size), np.uint8)
    # A cache must tell images apart that begin alike.
    pixels[:, 0] = pixels[0, 0]
    return Shard(ImageSource(pixels, np.arange(count) % CLASSES, ["a", "b"]), np.arange(count), 0, WORKER, BATCH)


def new_pair(settings, shard, resumed=None):
    pair = GanPair(settings, shard.source.sample_shape, WORKER, CPU, CLASSES)
    pair.adapt_to(shard)
    if resumed is not None:
        pair.load(*resumed.state())
        pair.load_local_state(*resumed.local_state())
        pair.load_random_state(resumed.random_state())
    return pair


def step(pair, pieces, updates="alternating"):
    batch = Batches.of(pieces, is_raw=False) if len(pieces) > 1 else pieces[0]
    for section in pair.sections(updates):
        pair.apply(section, pair.gradients(section, batch)[0])


class Reference:
    """SGD on copies of the networks. It passes images to the discriminator, and caches nothing."""

    def __init__(self, settings, pair, shard):
        self.settings, self.options = settings, settings.regularisation
        self.networks = {name: copy.deepcopy(pair.modules[name]) for name in ("generator", "discriminator")}
        self.latents, self.mixing = (
            torch.Generator().manual_seed(seed_of(settings.seed, name, WORKER)) for name in ("latents", "mixing")
        )
        self.encoder = Encoder(shard, pair.sample_shape, LATENT, CLASSES if settings.conditional else 1, CPU)
        # These two decide which random numbers an image gets.
        has_penalty = self.options.r1_gamma or settings.loss == "wasserstein_gp"
        self.augments_once = hasattr(settings.gan, "features") and not has_penalty
        self.is_one_pass = hasattr(settings.gan, "features")

    def call(self, name, inputs, labels):
        return self.networks[name](inputs) if labels is None else self.networks[name](inputs, labels)

    def augmented(self, images, is_due):
        return augment(images, self.options.augment if is_due else (), self.mixing)

    def score(self, images, labels):
        return self.call("discriminator", self.augmented(images, not self.augments_once), labels)

    def generate(self, batch):
        labels = batch.labels if self.settings.conditional else None
        latents = torch.randn(BATCH, LATENT, generator=self.latents)
        if self.options.reconstruction:
            latents = self.encoder(batch.samples, labels, latents)
        fake = self.call("generator", latents, labels)
        error = self.options.reconstruction * amplify_chroma(fake - batch.samples).abs().mean()
        return batch.samples, fake, labels, error

    def discriminator_loss(self, real, fake, labels):
        def slopes(images):
            return input_gradients(lambda one: self.score(one, labels).reshape(BATCH, -1).mean(1), images).norm(dim=1)

        if self.is_one_pass:
            logits = self.score(torch.cat([real, fake]), None if labels is None else labels.repeat(2)).chunk(2)
        else:
            logits = self.score(real, labels), self.score(fake, labels)
        loss = plain_gan.loss_of_discriminator(self.settings.loss, *logits)
        if self.settings.loss == "wasserstein_gp":
            place = torch.rand(BATCH, 1, 1, 1, generator=self.mixing)
            loss = loss + self.options.gradient_penalty * (slopes(place * real + (1 - place) * fake) - 1).pow(2).mean()
        every = self.options.r1_every or 1
        if self.options.r1_gamma and (every == 1 or torch.rand((), generator=self.mixing) < 1 / every):
            loss = loss + every * self.options.r1_gamma / 2 * slopes(real).pow(2).mean()
        return loss

    def backward(self, name, loss):
        loss.backward(inputs=list(self.networks[name].parameters()))

    def descend(self, name):
        parameters = list(self.networks[name].parameters())
        if self.settings.optimiser.clip:
            torch.nn.utils.clip_grad_norm_(parameters, self.settings.optimiser.clip)
        for parameter in parameters:
            if parameter.grad is not None:
                parameter.data -= SGD[f"{name}_lr"] * parameter.grad

    def step(self, number, pieces, updates):
        for network in self.networks.values():
            network.zero_grad()
        generated = list(map(self.generate, pieces))
        if number < self.options.warm_start:
            self.backward("generator", sum(error for *_, error in generated) / len(pieces))
            self.descend("generator")
            return

        order = ["discriminator", "generator"]
        for names in [order] if updates == "simultaneous" else [order[:1], order[1:]]:
            for *images, labels, error in generated:
                if "discriminator" in names or len(pieces) > 1:
                    real, fake = (self.augmented(one, self.augments_once) for one in images)
                if "discriminator" in names:
                    self.backward("discriminator", self.discriminator_loss(real, fake.detach(), labels) / len(pieces))
                if "generator" in names:
                    loss = plain_gan.loss_of_generator(self.settings.loss, self.score(fake, labels))
                    self.backward("generator", (loss + error) / len(pieces))
            for name in names:
                self.descend(name)


@pytest.mark.costly(in_ci=10)
@pytest.mark.parametrize("case", draw(14))
def test_every_step_equals_plain_autograd_also_after_a_resume(case):
    settings = experiment(
        case["model"],
        loss=case["loss"],
        conditional=case["conditional"],
        regularisation={"augment": case["augment"], "gradient_penalty": 0.4} | case["r1"] | case["recipe"],
        optimiser=SGD | {"clip": case["clip"], "accumulate": case["accumulate"]},
    )
    shard = shard_of(settings, 3)
    pair = new_pair(settings, shard)
    reference = Reference(settings, pair, shard)

    for number, batches in enumerate([([0, 1], [1, 2]), ([1, 2], [0, 1]), ([2, 1], [2, 0])]):
        if number == 1:
            pair = new_pair(settings, shard, resumed=pair)
        # Each step begins at the same weights, so that rounding errors do not grow.
        for name, network in reference.networks.items():
            plain_gan.copy_weights(pair.modules[name], network)
        began = {name: flat(network.parameters()) for name, network in reference.networks.items()}
        pieces = [shard.take(np.array(indices)) for indices in batches[: case["accumulate"]]]
        with torch.random.fork_rng([]):
            reference.step(number, pieces, case["updates"])
        step(pair, pieces, case["updates"])

        for name, network in reference.networks.items():
            expected, found = flat(network.parameters()), flat(pair.modules[name].parameters())
            assert (found - expected).norm() <= 0.01 * (expected - began[name]).norm(), (number, name)
            for own, plain in zip(pair.modules[name].buffers(), network.buffers(), strict=True):
                # BatchNorm's counter includes the passes that an accumulated step repeats.
                assert not own.is_floating_point() or torch.allclose(own, plain, atol=1e-3, rtol=0.01), (number, name)


@pytest.mark.parametrize("seed", range(3))
def test_samples_follow_every_change_of_the_ema_and_the_mixture(seed, monkeypatch):
    monkeypatch.setattr("degan.models.class_statistics.CALIBRATION_SAMPLES", 4)
    draws = random.Random(seed)
    more = {"class_statistics": seed % 3 > 0, "regularisation": {"reconstruction": seed % 2}}
    settings = experiment(DCGAN, conditional=True, optimiser=SGD, run={"evaluate_batch_size": 3}, **more)
    shard = shard_of(settings, 20)
    pair = new_pair(settings, shard)
    latents, labels = torch.randn(5, LATENT), torch.tensor([0, 1, 1, 1, 0])
    names = [name for name in pair.sizes if name.startswith(AVERAGE)]
    mixture, versions = None, []

    def check():
        network = prepare_for_sampling(copy.deepcopy(mixture or pair.modules[AVERAGE]), LATENT).eval()
        torch.testing.assert_close(pair.sample(latents, labels), network(latents, labels), atol=1e-3, rtol=0)

    for event in ["step", "step", *draws.sample(["step", "mix", *names], 2 + len(names))]:
        if event == "step":
            step(pair, [shard.next_batch()])
            versions.append((pair.state(names)[0], copy.deepcopy(pair.modules[AVERAGE])))
        elif event == "mix":
            restore, own = pair.stash_state(), pair.state(names)[0]
            for _ in range(2):
                vectors, members = zip(*draws.sample(versions, 2), strict=True)
                shares = [draws.random(), draws.random()]
                pair.mix(vectors, shares)
                mixture = ClassMixture(members, shares, LATENT, CLASSES)
                check()
                np.testing.assert_equal(pair.state(names)[0], own)
            restore()
            mixture = None
        else:
            vector = pair.state([event])[0][event]
            pair.load({event: vector * np.random.default_rng(seed).uniform(0.2, 2, vector.size).astype("f")}, {})
        check()
