"""`run.metrics: [dinov2]`: its figures against other libraries, its real images, the copy check and the leak."""

import itertools
import math
from types import SimpleNamespace

import numpy as np
import pytest
import scipy.linalg
import torch
from scipy.spatial.distance import cdist

from degan import settings as config
from degan.data.base import ImageSource
from degan.metrics import evaluate, real_images
from degan.metrics.dinov2_metrics import Likeness
from degan.metrics.metric import Metric, score, validation_metric
from degan.models.conditional import RoundRobin
from degan.storage.runs import likeness
from degan.utils import advancing
from tests.golden.runs import live


class Pixels:
    """A feature network whose features are the pixels."""

    key = "pixels"

    def features(self, images):
        return images.flatten(1)


def pixels_of(labels, seed):
    """Noise around one pattern for each class."""
    patterns = np.random.default_rng(0).normal(128, 25, (4, 1, 6, 6))
    noise = np.random.default_rng(seed).normal(0, 25, (len(labels), 1, 6, 6))
    return (patterns[labels] + noise).clip(0, 255).astype(np.uint8)


def source(labels, seed, pixels=None, people=None):
    return ImageSource(pixels_of(labels, seed) if pixels is None else pixels, labels, list("abcd"), people)


def samples(labels, seed=9):
    return source(labels, seed).take(np.arange(len(labels)))


def one_class(count):
    return np.zeros(count, np.int64)


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path))


def by_scipy(some, reference):
    some, reference = (one.flatten(1).double().numpy() for one in (some, reference))
    one, other = np.cov(some.T), np.cov(reference.T)
    distance = np.sum((some.mean(0) - reference.mean(0)) ** 2)
    distance += np.trace(one + other - 2 * scipy.linalg.sqrtm(one @ other).real)

    def inside(queries, known):
        return (cdist(queries, known) <= np.sort(cdist(known, known))[:, 3] + 1e-9).any(axis=1).mean()

    neighbours = np.argsort(cdist(some, np.concatenate([some, reference])))[:, 1:6]
    return (neighbours >= len(some)).any(axis=1).mean(), distance, inside(some, reference), inside(reference, some)


@pytest.mark.slow
@pytest.mark.parametrize("images, compared, reference", [(1700, 128, 1024), (180, 60, 120)])
def test_samples_and_real_images_are_compared_in_equal_numbers_with_one_reference(images, compared, reference):
    train, made = source(one_class(images), 1), 0.8 * samples(one_class(128))
    values = Likeness(Pixels(), train, None, count=128).measure(made.split(50))
    split = real_images.split(train, 1024, 128, is_balanced=False)
    assert (values["compared_dinov2_fast"], values["reference_dinov2_fast"]) == (compared, reference)
    assert len(split.real) == compared and not set(split.real) & set(split.reference)

    known = train.take(split.reference)
    sets = [one for one in made.split(compared) if len(one) == compared]
    figures = likeness.of_values(values)
    assert [one.value for one in figures] == pytest.approx(np.mean([by_scipy(one, known) for one in sets], 0), 1e-5)
    assert [one.real for one in figures] == pytest.approx(by_scipy(train.take(split.real), known), 1e-5)


def test_the_second_reference_is_the_real_images_with_seeded_noise_and_is_cached():
    pixels = pixels_of(one_class(300), 1)
    pixels[::2, :, 0] = 0
    train, seen = source(one_class(300), 0, pixels), []
    network = SimpleNamespace(key="spy", features=lambda images: seen.append(images) or images.flatten(1))
    Likeness(network, train, None)
    split, noisy = real_images.split(train, 1024, 512, False), torch.cat(seen)[300:]
    levels = 127.5 * (noisy - train.take(split.real))[:, :, 1:]
    assert float(levels.std()) == pytest.approx(2.5, rel=0.05) and noisy.min() == -1

    seen.clear()
    again = Likeness(network, train, None)
    assert not seen
    figures = likeness.of_values(again.measure([samples(one_class(100))]))
    assert [one.noisy for one in figures] == pytest.approx(by_scipy(noisy, train.take(split.reference)), 1e-4)


def test_no_patient_and_no_duplicate_is_on_both_sides():
    people = np.repeat(np.arange(60), np.arange(60) % 5 + 1)
    split = real_images.split(source(people % 4, 1, people=people), 1024, 512, is_balanced=False)
    assert len(set(people[split.real])) == 20 and not set(people[split.real]) & set(people[split.reference])

    # The first image has more copies than the search has neighbours.
    originals = np.concatenate([np.arange(90), np.arange(45), np.zeros(20, int)])
    split = real_images.split(source(one_class(155), 0, pixels_of(one_class(90), 1)[originals]), 1024, 512, False)
    assert sorted(originals[np.concatenate([split.real, split.reference])]) == list(range(90))


@pytest.mark.parametrize("sizes", [(540, 60, 30, 9), (400, 0, 200, 0)], ids=["unbalanced", "some classes"])
def test_a_perfect_conditional_generator_scores_like_real_images(sizes):
    measure = Likeness(Pixels(), source(np.repeat(range(4), sizes), 1), None, count=200, is_conditional=True)
    places = measure.places([0, 1, 2, 3])
    made = samples(np.arange(places.max() + 1) % 4)
    matched, in_turn = (
        likeness.of_values(values)
        for values in (measure.measure(made.split(48), places), measure.measure([made[:200]]))
    )
    assert matched.distance.value == pytest.approx(matched.distance.real, rel=0.25) and not matched.sentence
    assert in_turn.distance.value > 1.5 * in_turn.distance.real


@pytest.mark.parametrize("leaked", [0, 29, 70])
def test_a_leak_is_reported_and_changes_no_figure(leaked):
    train, test = pixels_of(one_class(300), 1), pixels_of(one_class(100), 2)
    test[:leaked] = (train[:leaked] * 0.6 + 30).astype(np.uint8)
    train, test = source(one_class(300), 0, train), source(one_class(100), 0, test)
    made = samples(one_class(100))

    values = Likeness(Pixels(), train, test, count=100).measure([made])
    assert values == Likeness(Pixels(), train, None, count=100).measure([made]) | {"leaked_test": leaked / 100}
    sentences = likeness.summary({"metric": name, "value": value} for name, value in values.items())
    assert (f"leaks ({leaked}% of its images" in sentences[-1]) == bool(leaked)


@pytest.mark.parametrize("images", [1, 2, 9])
def test_a_tiny_set_has_no_real_values(images):
    values = Likeness(Pixels(), source(one_class(images), 1), None, count=64).measure([samples(one_class(64))])
    figures = likeness.of_values(values)
    assert math.isnan(figures.distance.real) and "too few" in figures.sentence
    assert math.isfinite(figures.distance.value) == (images > 1)


def test_samples_that_are_not_finite_have_no_figures():
    values = Likeness(Pixels(), source(one_class(60), 1), None, count=64).measure([torch.full((64, 1, 6, 6), math.nan)])
    assert all(math.isnan(one.value) and math.isfinite(one.real) for one in likeness.of_values(values))
    assert "not finite" in likeness.of_values(values).warning and "longer" not in likeness.of_values(values).warning


@pytest.mark.costly
def test_the_evaluator_matches_the_classes_that_a_generator_draws_and_ranks_by_the_distance(monkeypatch):
    train = source(np.repeat(range(4), (12, 150, 12, 30)), 1)
    valid, test = source(np.arange(40) % 4, 2), source(np.arange(40) % 4, 3)
    monkeypatch.setattr(evaluate, "Dinov2", lambda device, side: Pixels())
    untrained = SimpleNamespace(features=Pixels().features, head=lambda values: values[:, :4], to=lambda _: untrained)
    monkeypatch.setattr(evaluate.feature_classifier, "load_or_train", lambda train: untrained)
    monkeypatch.setattr(evaluate, "load_part", lambda *arguments: test)
    settings = config.load("digits", ["conditional=true", "run.metrics=[dinov2]", "run.evaluate_samples=null"])
    fewer = config.load("digits", ["run.metrics=[dinov2]", "run.evaluate_reals=70"])
    seeds = itertools.count(10)

    def draw(count):
        return samples(np.resize([0, 1, 3], count), next(seeds))

    evaluator = evaluate.Evaluator(None, settings, train=train, valid=valid)
    metrics = evaluator.evaluate(RoundRobin(draw, [0, 1, 3]))
    distance = likeness.of_values({one.name: one.value for one in metrics}).distance
    assert distance.value == pytest.approx(distance.real, rel=0.25) and score(metrics) == distance.value
    assert validation_metric(metrics).name == "fd512_dinov2_fast" and len(evaluator.nearest) == 16

    mirrored = evaluate.Evaluator(None, fewer, train=train).evaluate(lambda n: train.take(np.arange(n) % 200).flip(-1))
    values = {one.name: one.value for one in mirrored}
    assert (values["reference_dinov2_fast"], values["copies256_training"]) == (70, 1)


@pytest.mark.costly
@pytest.mark.parametrize(("mode", "evaluators"), [("partial_exchange", {0}), ("local", {0, 1})])
def test_one_worker_evaluates_a_shared_model(tmp_path, monkeypatch, mode, evaluators):
    monkeypatch.setattr(evaluate, "Dinov2", lambda device, side: Pixels())
    monkeypatch.setattr(evaluate.Evaluator, "evaluate", lambda *_: [Metric("fd512_dinov2_fast", 1.0, 0.0)])
    run = "run={steps: 2, evaluate_every: 2, snapshot_every: 2, metrics: [dinov2]}"
    live(config.load("smoke", ["peers=2", f"mode.name={mode}", run]), tmp_path / "run")
    assert {int(path.parent.name[1:]) for path in (tmp_path / "run").glob("w*/fakes-000002.png")} == evaluators


def test_a_long_evaluation_shows_its_progress():
    shown, clock = [], iter(range(1000))
    with advancing.shown_by(lambda *progress: shown.append(progress), 1, lambda: next(clock)):
        Likeness(Pixels(), source(one_class(32), 1), None, count=64).measure([samples(one_class(64))])
    assert ("real images", 0.5) in shown
    assert shown[-4:] == [("samples", done) for done in (0, 0.25, 0.5, 0.75)]
