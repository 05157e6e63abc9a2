"""What the sites of a private run release, against the recipe in NumPy and the Gaussian mechanism in SciPy."""

from __future__ import annotations

import contextlib
import io
import re
from collections import Counter, defaultdict
from typing import NamedTuple

import numpy as np
import pytest
import safetensors.torch
import torch
from scipy.optimize import brentq
from scipy.stats import norm

import degan
from degan.models.private_classifier import BIAS_FEATURE, FEATURES
from degan.research.privacy import noisy_sum
from degan.research.privacy.classifier_recipe import CLIP, LR
from degan.runtime.private_rounds import SUMS, PrivateRounds
from degan.settings.private_defaults import ROUNDS
from degan.storage.runs.lines import read_lines
from tests.support import clinics
from tests.support.pretrained import RANDOM, random_resnet

EPSILON, DELTA = 7, 1e-3
# The settings, the number of sites, and how many honest ones the smallest sum has.
CASES = {"own noise": ({}, 2, 1), "shared noise": ({"secure_sum": 3, "colluders": 1}, 4, 2)}


def noise(size):
    """Stands in for standard normal values, so that a test can tell the noise from the sum."""
    return np.resize([1.0, -1.0, -1.0, 1.0, 1.0], size)


def gaussian_mu(epsilon, delta):
    """The sensitivity over the deviation of a Gaussian mechanism with this guarantee (Balle and Wang, 2018)."""
    return brentq(
        lambda mu: norm.cdf(mu / 2 - epsilon / mu) - np.exp(epsilon) * norm.cdf(-mu / 2 - epsilon / mu) - delta,
        0.01,
        50,
    )


class Trained(NamedTuple):
    """A run of two stages; `answers` has each site's releases, before any mask."""

    run: degan.Run
    settings: dict
    answers: dict[int, list[np.ndarray]]
    honest: int


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    folder = tmp_path_factory.mktemp("cache")
    random_resnet(folder, below="layer4")
    # With its random running means few units of that network would react to an image.
    (path,) = (folder / "weights").iterdir()
    tensors = safetensors.torch.load(path.read_bytes())
    safetensors.torch.save_file({name: one * ("running_mean" not in name) for name, one in tensors.items()}, path)
    return folder


@pytest.fixture(scope="module", params=CASES)
def trained(request, cache, tmp_path_factory):
    (privacy, sites, honest), folder = CASES[request.param], tmp_path_factory.mktemp("private")
    settings = {
        "peers": sites,
        "data": clinics.data_of(folder, clinics.CLINICS[:sites], ("train", "test")),
        "classifier": {"name": "private", "features": RANDOM, "image_size": clinics.SIDE},
        "privacy": {"epsilon": EPSILON, "delta": DELTA, "budget": 9, "tick_s": 0, **privacy},
        "run": {"steps": 2, "record": True, "evaluate_every": 0, "checkpoint_every": 0},
    }
    answers, answer = defaultdict(list), PrivateRounds.answer

    def recorded(self, asked):
        given = answer(self, asked)
        answers[self.worker].append(given[SUMS].astype(float))
        return given

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DEGAN_CACHE", str(cache))
        patch.setenv("DEGAN_LEDGER", str(folder / "ledger"))
        patch.setitem(ROUNDS, "classifier", 2)
        patch.setattr(noisy_sum, "secret_normal", noise)
        patch.setattr(PrivateRounds, "answer", recorded)
        yield Trained(degan.train(settings, out=folder / "run", processes=False), settings, dict(answers), honest)


@pytest.fixture(scope="module")
def network(trained):
    return trained.run.network(0)


def exact_sums(network, part):
    """The features' sum, the count and the first gradient, with a weight of 1 for each patient."""
    images = Counter(part.patients)
    weights = np.array([1 / images[patient] for patient in part.patients])
    with torch.no_grad():
        features = network.features(part.samples).double().numpy()
    rows = features - network.centre.detach().numpy()
    rows = np.c_[rows / np.linalg.norm(rows, axis=1, keepdims=True), np.full(len(rows), BIAS_FEATURE)]
    errors = 1 / len(clinics.CLASSES) - np.eye(len(clinics.CLASSES))[part.labels]
    gradients = np.einsum("nc,nf->ncf", errors, rows).reshape(len(rows), -1)
    gradients /= np.maximum(CLIP, np.linalg.norm(gradients, axis=1, keepdims=True))
    return weights @ features, np.array([part.patient_count]), weights @ gradients


def test_each_patient_moves_a_sum_by_at_most_one_and_the_honest_sites_noise_gives_epsilon(trained, network):
    for site, (first, second) in trained.answers.items():
        released = first[:FEATURES], first[FEATURES : FEATURES + 1], second
        assert not first[FEATURES + 1 :].any()
        deviations = []
        for found, exact in zip(released, exact_sums(network, clinics.CLINICS[site].train), strict=True):
            scales = (found - exact) / noise(found.size)
            np.testing.assert_allclose(scales, scales.mean(), atol=1e-3)
            deviations.append(scales.mean())
        mu = np.sqrt(sum(1 / (trained.honest * deviation**2) for deviation in deviations))
        assert mu == pytest.approx(gaussian_mu(EPSILON, DELTA), rel=1e-3)


def test_the_model_follows_from_the_sum_of_all_releases(trained, network):
    first, second = np.sum(list(trained.answers.values()), axis=0)
    centre, count = first[:FEATURES] / first[FEATURES], first[FEATURES]
    np.testing.assert_allclose(network.centre.detach(), centre / max(1, np.linalg.norm(centre)), atol=1e-5)
    weights = -LR * second.reshape(len(clinics.CLASSES), -1) / count
    np.testing.assert_allclose(network.head.weight.detach(), weights[:, :-1], atol=1e-5)


def test_a_site_states_its_own_patients_and_sends_nothing_without_noise(trained):
    for site in trained.answers:
        home = trained.run.folder / f"w{site}"
        (line,) = re.findall(f"privacy: epsilon {EPSILON}, delta {DELTA} .*", (home / "log.txt").read_text())
        assert f" {clinics.CLINICS[site].train.patient_count} patients" in line
        kinds = {line["kind"] for line in read_lines(home / "sent.jsonl")}
        assert not kinds & {"samples", "histogram", "losses", "metrics", "validation", "sums", "report"}
        assert ("masked" in kinds) == (trained.honest > 1) or site == 0


def test_the_ledger_has_charged_the_whole_epsilon_to_every_patient(trained, tmp_path):
    """A second run with one earlier image composes with the first, which the site's budget does not cover."""
    earlier = clinics.CLINICS[1]
    pixels = np.concatenate([earlier.train.pixels[:1], 255 - earlier.train.pixels[1:]])
    data = clinics.data_of(tmp_path, [earlier._replace(train=earlier.train._replace(pixels=pixels))], ("train", "test"))
    privacy = {"epsilon": EPSILON, "delta": DELTA, "budget": 9}
    with pytest.raises(degan.RunError, match=r"privacy\.budget") as raised, contextlib.redirect_stderr(io.StringIO()):
        settings = trained.settings | {"peers": 1, "data": data, "privacy": privacy}
        degan.train(settings, out=tmp_path / "run", processes=False)

    needed = float(re.search(r"privacy\.budget=([\d.]+\d)", str(raised.value))[1])
    assert gaussian_mu(needed, DELTA) == pytest.approx(np.sqrt(2) * gaussian_mu(EPSILON, DELTA), rel=2e-3)
