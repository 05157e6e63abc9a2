"""The noisy sum and the recipes' terms: the bound for one patient, the noise, and what is charged."""

import math

import numpy as np
import pytest
import torch
from scipy.ndimage import gaussian_filter

from degan.features.privacy import noisy_sum
from degan.features.privacy.classifier_recipe import ClassifierRecipe
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.generator_recipe import GeneratorRecipe
from degan.features.privacy.noisy_sum import NoisySum, Term, clipped_sum, patient_weights, secret_normal
from degan.features.privacy.recipe import NoisedSum, trainable_tensors
from degan.models.private_classifier import PrivateNetwork
from degan.models.private_generator import Basis, Generator
from degan.settings.private_defaults import ROUNDS
from degan.settings.schema.models import PrivateGenerator
from tests.support.pretrained import RANDOM, random_resnet


@pytest.fixture(scope="module")
def recipes(tmp_path_factory):
    cache = tmp_path_factory.mktemp("cache")
    random_resnet(cache, below="layer4")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DEGAN_CACHE", str(cache))
        classifier, generator = PrivateNetwork(3, RANDOM), Generator(1, 3)
        of_generator = GeneratorRecipe(PrivateGenerator(features=RANDOM), generator)
        yield {"classifier": (ClassifierRecipe(classifier), classifier), "model": (of_generator, generator)}


@pytest.fixture
def seeded_system(monkeypatch):
    monkeypatch.setattr(noisy_sum.os, "urandom", np.random.default_rng(0).bytes)


def test_a_sum_is_that_of_the_clipped_contributions():
    rows, columns = np.array([[3.0, 4], [0.3, 0], [0, 8], [np.nan, 1]]), np.array([[2.0], [1], [-1], [1]])
    found = clipped_sum(Term(1, rows, columns, np.array([0, 0, 2, 2]), 3), patient_weights(np.array([7, 5, 7, 9])))
    np.testing.assert_allclose(found[..., 0], [[0.3 + 0.3, 0.4], [0, 0], [0, -0.5]])


@pytest.mark.slow
@pytest.mark.parametrize("block", ROUNDS)
def test_no_patient_moves_a_release_by_more_than_one(recipes, block):
    (recipe, network), random = recipes[block], np.random.default_rng(0)
    others = torch.from_numpy(random.uniform(-1, 1, (6, 1, 32, 32))).float()
    board = (torch.arange(32)[:, None] + torch.arange(32)) % 2 * 2.0 - 1
    extremes = torch.stack([torch.full((32, 32), value) for value in (1.0, -1.0, 1e30, math.inf, math.nan)] + [board])
    with np.errstate(all="ignore"):
        inputs = recipe.inputs(torch.cat([others, extremes[:, None]]))
    np.testing.assert_allclose(inputs[:6], recipe.inputs(others), atol=1e-4)

    first = recipe.start() | trainable_tensors(network)
    crafted = [{name: scale * random.normal(size=one.shape) for name, one in first.items()} for scale in (1e-9, 1e9)]
    patients = [*([6 + one] for one in range(6)), [6] * 1000, [6, 7, 8, 9, 10, 11] * 20]
    largest = 0.0
    for state in (first, *crafted, {name: one * np.nan for name, one in first.items()}):
        for stage, releases in enumerate(recipe.stages[:5]):
            for images in patients:
                sums = []
                for rows in (np.arange(6), np.array([*range(6), *images])):
                    with np.errstate(all="ignore"):
                        terms = recipe.terms(stage, state, inputs[rows], rows % 3)
                    sums.append([clipped_sum(term, patient_weights(np.minimum(rows, 6))) for term in terms])
                assert [(term.share, one.size) for term, one in zip(terms, sums[1], strict=True)] == [
                    (release.share, release.size) for release in releases
                ]
                moved = [np.linalg.norm(after - before) for before, after in zip(*sums, strict=True)]
                assert np.isfinite(moved).all()
                largest = max(largest, *moved)
    assert largest == pytest.approx(1, abs=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("block", ROUNDS)
def test_a_recipe_spends_its_budget_exactly(recipes, block):
    stages = recipes[block][0].stages
    assert len(stages) == ROUNDS[block]
    assert sum(release.share for stage in stages for release in stage) == pytest.approx(1, abs=1e-12)


def test_noise_is_removed_from_symmetric_means_and_signal_is_kept_in_others():
    recipe, random = GeneratorRecipe(PrivateGenerator(), Generator(1, 10)), np.random.default_rng(0)
    basis = Basis(1, "dihedral")
    asymmetric, noise = 10 * random.normal(size=(10, basis.size)), random.normal(size=(10, basis.size))
    state = {"counts": np.ones((10, 1)), "radius": np.ones(1), "means": np.zeros_like(noise)}
    errors = [
        np.linalg.norm(recipe.take(2, state, {"means": NoisedSum(means + noise, 1.0)})["means"] - means)
        for means in (basis.mean(asymmetric), asymmetric)
    ]
    assert errors[0] < 0.5 * np.linalg.norm(noise)
    assert errors[1] == pytest.approx(np.linalg.norm(noise), rel=0.03)


@pytest.mark.slow
def test_spectrum_place_and_colour_of_the_variance_are_found_where_noise_drowns_the_moments():
    network, random, labels = Generator(3, 2), np.random.default_rng(0), np.arange(600) % 2
    recipe, basis = GeneratorRecipe(PrivateGenerator(symmetry="dihedral", refine_steps=0), network), Basis(3)
    # The first class varies in the centre; the second is smooth, and varies everywhere. Both vary in one hue.
    is_central = np.hypot(*(np.indices((32, 32)) - 15.5)) < 7
    fields = random.normal(size=(600, 1, 32, 32))
    fields[labels == 0] *= np.where(is_central, 1, 0.3)
    fields[labels == 1] = gaussian_filter(fields[labels == 1], (0, 0, 1, 1))
    codes = (fields * np.array([1, 0.1, 0.5])[:, None, None]).reshape(600, -1) @ basis.encoder
    state = recipe.start() | trainable_tensors(network) | {"counts": np.full((2, 1), 300.0), "radius": np.array([50.0])}
    for stage, deviation in ((3, 0.01), (4, 100.0)):
        terms = recipe.terms(stage, state, codes, labels)
        total = np.concatenate([clipped_sum(one, np.ones(600)).ravel() for one in terms])
        state |= recipe.take(stage, state, recipe.split(stage, total, deviation))

    def statistics(rows):
        """Of the rows of a covariance's root: the variance by region and by frequency, and a colour correlation."""
        pixels = (rows @ basis.decoder).reshape(-1, 3, 32, 32)
        energies = [(pixels[..., region] ** 2).sum() for region in (is_central, ~is_central)]
        energies += [(rows[:, band] ** 2).sum() for band in (basis.bands < 7, (basis.bands >= 7) & (basis.bands < 14))]
        brightness, red = (rows[:, (basis.bands >= start) & (basis.bands < start + 8)].ravel() for start in (0, 64))
        return [*energies, np.corrcoef(brightness, red)[0, 1]]

    for label, root in enumerate(state["roots"]):
        assert statistics(root.T) == pytest.approx(statistics(codes[labels == label] / 300**0.5), rel=0.2)


@pytest.mark.parametrize("noise_sites", [1, 3])
def test_a_canary_recovers_what_is_charged(seeded_system, noise_sites):
    mu, shares, charged, trials = mu_of(3, 1e-5), np.array([0.05, 0.25, 0.7]), [], 20_000
    scores = []
    for images in (0, 4):
        # The canary's images point in all directions alike, so each value of a release is a trial.
        sites = [np.full((images, trials), 1e9), *[np.zeros((0, trials))] * (noise_sites - 1)]
        total = sum(
            NoisySum(
                patient_weights(np.zeros(len(rows))), mu * trials**0.5, noise_sites, lambda now, *_: charged.append(now)
            ).release([Term(share, rows) for share in shares])
            for rows in sites
        )
        scores.append(shares @ total.reshape(3, trials))
    assert (scores[1].mean() - scores[0].mean()) / scores[0].std() == pytest.approx(mu, rel=0.04)
    assert charged == pytest.approx([mu**2 * trials] * len(charged))


def test_the_noise_follows_no_seed():
    drawn = []
    for _ in range(2):
        np.random.seed(0)
        drawn.append(secret_normal(4))
    assert (drawn[0] != drawn[1]).all()


def test_a_refused_charge_releases_nothing():
    def refuse(now, planned, values):
        raise OSError(f"{now:.2f} of {planned:.2f}")

    with pytest.raises(OSError, match=r"1\.00 of 3\.00"):
        NoisySum(np.ones(1), 2.0, 1, refuse).release([Term(0.25, np.ones((1, 1)))], later_share=0.5)
