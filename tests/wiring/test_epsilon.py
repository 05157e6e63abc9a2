"""What the sites of a private run release, against the recipe in NumPy and the Gaussian mechanism in SciPy."""

import re
import threading
from collections import Counter
from typing import NamedTuple
from unittest import mock

import numpy as np
import pytest
import safetensors.torch
import torch
from scipy.optimize import brentq
from scipy.stats import norm

import degan
import degan.settings
from degan.features.privacy import noisy_sum
from degan.features.privacy.classifier_recipe import CLIP, LR
from degan.features.privacy.private_rounds import SUMS, PrivateRounds
from degan.models.private_classifier import BIAS_FEATURE, FEATURES
from degan.settings.private_defaults import ROUNDS
from degan.storage.runs.lines import read_lines
from peers.types import Lease
from tests.support import clinics
from tests.support.blocks import tiny_blocks
from tests.support.gates import open_gate
from tests.support.pretrained import RANDOM, random_resnet

EPSILON, DELTA = 7, 1e-3
BUDGET = 12
SHARED_NOISE = {"secure_sum": 3, "colluders": 1}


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
    """A run of two stages, in which the second is void once.

    Attributes:
        answers, draws: by worker and round, what it has released before any mask, and how often it has drawn noise.
        datasets: the training data of each group of workers.
        honest: the number of sites whose noise protects a patient.
    """

    run: degan.Run
    settings: dict
    answers: np.ndarray
    draws: np.ndarray
    datasets: dict[tuple[int, ...], clinics.Part]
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


@pytest.fixture(scope="module", params=["two workers divide one dataset", "four sites share the noise"])
def trained(request, cache, tmp_path_factory):
    is_shared, folder = "share" in request.param, tmp_path_factory.mktemp("private")
    sites, workers = (clinics.CLINICS, 4) if is_shared else (clinics.CLINICS[1:2], 2)
    data = clinics.data_of(folder, sites, ("train", "test"))
    settings = {
        "peers": workers,
        "data": data if is_shared else data | {"root": data["root"][0], "split": {"kind": "iid"}},
        "classifier": {"name": "private", "features": RANDOM, "image_size": clinics.SIDE},
        "privacy": {"epsilon": EPSILON, "delta": DELTA, "budget": BUDGET, "tick_s": 0}
        | (SHARED_NOISE if is_shared else {}),
        "run": {"steps": 3, "record": True, "evaluate_every": 0, "checkpoint_every": 0},
    }
    answers, draws = np.zeros((workers, 3, len(clinics.CLASSES) * (FEATURES + 1))), np.zeros((workers, 3), int)
    answer, merge, current = PrivateRounds.answer, PrivateRounds.merge, threading.local()

    def counted(size):
        current.draws += 1
        return noise(size)

    def recorded(self, asked):
        current.draws = 0
        given = answer(self, asked)
        if self.t:
            answers[self.worker, self.t - 1], draws[self.worker, self.t - 1] = given[SUMS], current.draws
        return given

    with pytest.MonkeyPatch.context() as patch, tiny_blocks("degan.features.privacy", 7):
        patch.setenv("DEGAN_CACHE", str(cache))
        patch.setenv("DEGAN_LEDGER", str(folder / "ledger"))
        patch.setitem(ROUNDS, "classifier", 2)
        patch.setattr(noisy_sum, "secret_normal", counted)
        patch.setattr(PrivateRounds, "answer", recorded)
        patch.setattr(PrivateRounds, "merge", lambda self, *given: given[0] if self.t == 2 else merge(self, *given))
        run = degan.train(settings, out=folder / "run", processes=False)
        datasets = {(site,): one.train for site, one in enumerate(sites)} if is_shared else {(0, 1): sites[0].train}
        yield Trained(run, settings, answers, draws, datasets, 2 if is_shared else 1)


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


def mu_squared(trained, network, workers):
    """What each of the three sums spends on a patient of these workers, after a check of its exact part."""
    first, _, second = trained.answers[list(workers)].sum(axis=0)
    released, spent = (first[:FEATURES], first[FEATURES : FEATURES + 1], second), []
    for found, exact in zip(released, exact_sums(network, trained.datasets[workers]), strict=True):
        deviations = (found - exact) / noise(found.size) / len(workers)
        np.testing.assert_allclose(deviations, deviations.mean(), atol=1e-3)
        spent.append(1 / (trained.honest * deviations.mean() ** 2))
    return spent


def test_each_patient_moves_a_sum_by_at_most_one_and_the_honest_sites_noise_gives_epsilon(trained, network):
    for workers in trained.datasets:
        assert sum(mu_squared(trained, network, workers)) == pytest.approx(gaussian_mu(EPSILON, DELTA) ** 2, rel=2e-3)


def test_a_repeated_request_gets_no_new_noise(trained):
    assert trained.draws.tolist() == [[2, 1, 0]] * len(trained.draws)


def test_the_model_follows_from_the_sum_of_all_releases(trained, network):
    first, _, second = trained.answers.sum(axis=0)
    centre, count = first[:FEATURES] / first[FEATURES], first[FEATURES]
    np.testing.assert_allclose(network.centre.detach(), centre / max(1, np.linalg.norm(centre)), atol=1e-5)
    weights = -LR * second.reshape(len(clinics.CLASSES), -1) / count
    np.testing.assert_allclose(network.head.weight.detach(), weights[:, :-1], atol=1e-5)


def test_a_site_states_its_own_patients_and_sends_nothing_without_noise(trained):
    for (*_, worker), part in trained.datasets.items():
        home = trained.run.folder / f"w{worker}"
        line = re.search(f"privacy: epsilon {EPSILON}, delta {DELTA} .*", (home / "log.txt").read_text())[0]
        assert f" {part.patient_count} patients" in line
        kinds = {line["kind"] for line in read_lines(home / "sent.jsonl")}
        assert not kinds & {"samples", "histogram", "losses", "metrics", "validation", "sums", "digest"}
        assert ("masked" in kinds) == (trained.honest > 1) or worker == 0


def test_the_ledger_adds_up_every_release_that_had_an_image_of_a_patient(trained, network, tmp_path, monkeypatch):
    """One patient of a new run has an image from each earlier dataset."""
    monkeypatch.setenv("DEGAN_LEDGER", str(trained.run.folder.with_name("ledger")))
    other = clinics.CLINICS[1]
    pixels, is_hers = (
        255 - other.train.pixels,
        other.train.patients == Counter(other.train.patients).most_common()[0][0],
    )
    pixels[np.flatnonzero(is_hers)[: len(trained.datasets)]] = [part.pixels[-1] for part in trained.datasets.values()]
    data = clinics.data_of(tmp_path, [other._replace(train=other.train._replace(pixels=pixels))], ("train", "test"))
    settings = trained.settings | {"peers": 1, "data": data, "privacy": {"epsilon": EPSILON, "delta": DELTA}}
    with pytest.raises(degan.RunError, match=r"privacy\.budget") as raised:
        degan.train(settings, out=tmp_path / "run", processes=False)

    centre, count, gradient = mu_squared(trained, network, next(iter(trained.datasets)))
    spent = len(trained.datasets) * (centre + count + trained.draws[0, 1:].sum() * gradient)
    needed = float(re.search(r"privacy\.budget=([\d.]+\d)", str(raised.value))[1])
    assert gaussian_mu(needed, DELTA) ** 2 == pytest.approx(spent + gaussian_mu(EPSILON, DELTA) ** 2, rel=5e-3)


def test_no_lease_shows_when_its_worker_has_started(trained):
    """The time from the start to the first lease grows with the number of images."""
    bus = mock.Mock()
    lease = Lease(0, "first", "host", 1, "the start time", "training")
    open_gate(bus, degan.settings.build(trained.settings | {"name": "private"})).renew_lease(lease, 1)
    assert "the start time" not in repr(bus.renew_lease.call_args)
