"""No single image follows from the mean colours that leave a site."""

import numpy as np
import pytest
import torch

from degan.data.base import ImageSource
from degan.data.shard import Shard
from degan.storage.artifacts import learner_state
from degan.storage.artifacts.rebuilding import rebuild
from degan.training.gan import class_means
from degan.training.gan.class_means import ClassMeans
from degan.training.gan.gan_pair import GanPair
from tests.degan.modes.test_unequal_classes import CPU, RECIPE, experiment

LIKE = torch.zeros(2, 1, 16, 16)
# Each pixel of 16 x 16 twice in both directions.
PIXELS = np.random.default_rng(0).integers(0, 256, (1200, 1, 16, 16), np.uint8).repeat(2, 2).repeat(2, 3)
COLOURS = torch.from_numpy(PIXELS / 127.5 - 1).float().mean(dim=(1, 2, 3))


def shard_of(numbers, labels=None, patients=None):
    numbers = np.asarray(numbers)
    labels = np.zeros(len(numbers)) if labels is None else labels
    source = ImageSource(PIXELS[numbers], labels, ["a", "b"], None if patients is None else np.asarray(patients))
    return Shard(source, np.arange(len(numbers)), 1, 0, 4)


def pair_on(shard):
    pair = GanPair(experiment({"name": "gossip"}, **RECIPE), (1, 32, 32), 0, CPU, 2)
    pair.adapt_to(shard)
    return pair


def sent(pair, shard, steps):
    """The sums of both classes after each step, (steps, classes, pixels)."""
    found = []
    for _ in range(steps):
        pair.gradients((0, pair.size), shard.next_batch())
        found.append(pair.modules["generator"].class_image_sums.flatten(1).clone())
    return torch.stack(found)


def rank(vectors):
    return int(torch.linalg.matrix_rank(vectors, rtol=1e-4))


@pytest.mark.parametrize(
    ("numbers", "patients", "is_known"),
    [
        (range(99), None, False),
        (range(100), None, True),
        (range(900), np.arange(900) % 99, False),
        (range(1200), [0] * 1101 + list(range(1, 100)), True),
        ([*range(99), *[0] * 30], None, False),
    ],
    ids=["99", "100", "slices of 99", "100, one with most slices", "copies"],
)
def test_a_mean_needs_a_hundred_patients(numbers, patients, is_known):
    means = ClassMeans.of(shard_of(numbers, patients=patients), LIKE)
    assert means.is_known.tolist() == [is_known, False]
    assert means.images.flatten(1).any(dim=1).tolist() == [is_known, False]


def test_every_patient_weighs_the_same(monkeypatch):
    monkeypatch.setattr(class_means, "NOISE_STD", 0.0)
    means = ClassMeans.of(shard_of(range(104), patients=[0] * 5 + list(range(1, 100))), LIKE)
    assert torch.allclose(means.images[0], (COLOURS[:5].mean() + COLOURS[5:104].sum()) / 100, atol=1e-6)


def test_a_mean_has_noise_and_does_not_show_its_members():
    images = torch.from_numpy(PIXELS[:, 0, ::2, ::2] / 127.5 - 1).float().flatten(1)
    noises, wins = [], []
    for start in range(0, 1000, 20):
        members, others = images[start : start + 200].split(100)
        mean = ClassMeans.of(shard_of(range(start, start + 100)), LIKE).images[0].flatten()
        noises.append(100 * (mean.mean() - members.mean()))
        wins.append(((members @ mean)[:, None] > others @ mean).float().mean())
    assert float(torch.stack(wins).mean()) < 0.55
    assert float(torch.stack(noises).std()) == pytest.approx(3, rel=0.25)


def test_the_same_images_have_the_same_noise_unless_their_patients_differ():
    plain = ClassMeans.of(shard_of(range(102)), LIKE).images[0]
    assert torch.equal(ClassMeans.of(shard_of(range(101, -1, -1)), LIKE).images[0], plain)
    merged = ClassMeans.of(shard_of(range(102), patients=[0, *range(101)]), LIKE).images[0]
    assert float((102 * plain - 101 * merged - COLOURS[:2].mean()).abs().max()) > 0.1


@pytest.mark.slow
def test_all_messages_of_a_class_are_multiples_of_one_mean_also_after_a_resume_with_more_data():
    shard = shard_of(range(201), np.repeat([0, 1], [102, 99]))
    pair = pair_on(shard)
    first = sent(pair, shard, 4)
    assert rank(first[:, 0]) == 1 and not first[:, 1].any()

    more = shard_of(range(203), np.repeat([0, 1, 0, 1], [102, 99, 1, 1]))
    resumed = pair_on(more)
    saved = learner_state.model_tensors(pair), learner_state.optimiser_tensors(pair), learner_state.counters(pair)
    learner_state.load(resumed, *saved)
    later = sent(resumed, more, 4)
    assert rank(torch.cat([first, later])[:, 0]) == 1
    assert rank(later[:, 1]) == 1, "the class has a hundred patients now"


def test_a_stored_checkpoint_without_the_means_resumes():
    shard = shard_of(range(102))
    pair, resumed = pair_on(shard), pair_on(shard)
    sent(pair, shard, 1)
    stored = {name: one for name, one in learner_state.optimiser_tensors(pair).items() if "class_means" not in name}
    learner_state.load(resumed, learner_state.model_tensors(pair), stored, learner_state.counters(pair))
    assert torch.equal(sent(resumed, shard.rewound(), 2), sent(pair, shard.rewound(), 2))


def test_the_network_of_an_export_has_the_shifts_but_not_the_sums():
    shard = shard_of(range(102))
    pair = pair_on(shard)
    sent(pair, shard, 1)
    stored = pair.modules["generator"].state_dict()
    exported = rebuild(pair.settings, (1, 32, 32), 2, stored).state_dict()
    assert stored["class_image_sums"].any() and exported["class_image_shifts"].any()
    assert not exported["class_image_sums"].any() and not exported["class_image_counts"].any()


@pytest.mark.parametrize("is_colour", [True, False])
def test_a_colour_keeps_the_shapes_of_the_samples_and_a_stored_image_replaces_their_mean(is_colour):
    shard = shard_of(range(102))
    pair = pair_on(shard)
    sent(pair, shard, 1)
    stored = pair.modules["generator"].state_dict()
    if not is_colour:
        stored["class_image_sums"][0] += 0.05 * torch.linspace(-1, 1, 16) * stored["class_image_counts"][0]
    shift = rebuild(pair.settings, (1, 32, 32), 2, stored).state_dict()["class_image_shifts"][0]
    assert shift.any() and (float(shift.std()) < 1e-6) == is_colour
