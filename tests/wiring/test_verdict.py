"""A federated run of three clinics: its joint, best, lone and personal models, and every figure about them."""

import numpy as np
import pytest
import torch
from sklearn.metrics import roc_auc_score

import degan
from degan import user_code
from degan.features.verdict import records as verdict
from degan.metrics.difference_intervals import mean_difference_interval
from degan.storage.runs import choice
from tests.support import clinics
from tests.wiring import plain

SITES = clinics.CLINICS[:3]
ROUNDS, LOCAL_STEPS, ACCUMULATE = 4, 2, 3
JOINT = plain.federated([site.train for site in SITES], ROUNDS, LOCAL_STEPS)
each_site = pytest.mark.parametrize("site", range(len(SITES)))


def train(folder, sites):
    settings = {
        "peers": len(sites),
        "data": clinics.data_of(folder, sites),
        "classifier": {"image_size": clinics.SIDE},
        "optimiser": {"algorithm": "sgd", "lr": plain.LR, "accumulate": ACCUMULATE},
        "mode": {
            "name": "federated",
            "fraction": 1,
            "local_steps": LOCAL_STEPS,
            "weighting": "size",
            "deadline": plain.DEADLINE,
        },
        "run": {"steps": ROUNDS, "evaluate_every": 1, "personal": True, "keep_best": True},
    }
    run = degan.train(settings, classifier=plain.network, out=folder / "run", processes=False)
    user_code.give({})
    return run


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return train(tmp_path_factory.mktemp("verdict"), SITES)


def saved(run, site, model=None, best=False):
    return plain.weights_of(run.network(site, best, model))


def pooled_accuracy(step, part):
    return np.concatenate([plain.is_right(JOINT[step], getattr(one, part)) for one in SITES]).mean()


def best_round(part):
    return max(range(1, ROUNDS + 1), key=lambda step: pooled_accuracy(step, part))


def lone(site, part="val"):
    """The weights after each step alone, and the last step that is best on this part."""
    history = [plain.descend(plain.START, SITES[site].train, steps) for steps in range(ROUNDS * LOCAL_STEPS + 1)]
    right = [plain.is_right(weights, getattr(SITES[site], part)).sum() for weights in history]
    return history, max(range(1, len(history)), key=lambda step: (right[step], step))


def assert_compares(found, alone, together, patients):
    """The comparison is that of these answers, with one observation for each patient."""
    interval = mean_difference_interval(alone[None], together[None], np.unique(patients, return_inverse=True)[1])
    assert (found.samples, found.patients) == (len(patients), len(set(patients)))
    assert (found.alone, found.together) == pytest.approx((alone.mean(), together.mean()))
    assert (found.low, found.high) == pytest.approx((max(-1, interval.low), min(1, interval.high)))


def test_validation_data_prefers_other_models_than_test_data_and_than_the_last():
    """Otherwise the tests below could not tell by which data a model is chosen."""
    assert best_round("val") not in (best_round("test"), ROUNDS)
    assert lone(2, "val")[1] not in (lone(2, "test")[1], ROUNDS * LOCAL_STEPS)


@each_site
def test_the_joint_model_weighs_each_site_by_its_training_images(run, site):
    plain.assert_close(saved(run, site), JOINT[-1])


@each_site
def test_each_round_reports_the_sites_own_test_data(run, site):
    test = SITES[site].test
    lines = {(one["metric"], one["step"]): one for one in run.metrics() if one["worker"] == site}
    for step in range(1, ROUNDS + 1):
        accuracy = lines["accuracy", step]
        assert accuracy["value"] == pytest.approx(plain.is_right(JOINT[step], test).mean())
        assert (accuracy["cases"], accuracy["patients"]) == (len(test.labels), test.patient_count)
        assert lines["loss", step]["value"] == pytest.approx(plain.losses(JOINT[step], test).mean().item(), abs=1e-4)

    scores = plain.logits(JOINT[-1], test).softmax(dim=1).numpy()
    aurocs = [roc_auc_score(test.labels == label, scores[:, label]) for label in set(test.labels)]
    assert lines["auroc", ROUNDS]["value"] == pytest.approx(np.mean(aurocs))


@each_site
def test_the_best_round_is_best_on_all_validation_images(run, site):
    best = best_round("val")
    record = choice.read(run.folder / f"w{site}")
    assert (record.choice.best, record.choice.value) == (best, pytest.approx(pooled_accuracy(best, "val")))
    own = {step: plain.is_right(JOINT[step], SITES[site].val).mean() for step in range(1, ROUNDS + 1)}
    assert record.curve == pytest.approx(own)
    plain.assert_close(saved(run, site, best=True), JOINT[best])


@each_site
def test_the_lone_model_takes_as_many_steps_and_is_chosen_on_validation_data(run, site):
    history, best = lone(site)
    plain.assert_close(saved(run, site, "alone"), history[best])
    found = verdict.read(run.folder / f"w{site}")
    assert (found.batches, found.best_batches) == (ROUNDS * LOCAL_STEPS * ACCUMULATE, best * ACCUMULATE)


@each_site
def test_the_verdict_compares_the_saved_models_over_test_patients(run, site):
    found, (train, _, test) = verdict.read(run.folder / f"w{site}"), SITES[site]
    alone, together, personal = (plain.is_right(saved(run, site, name), test) for name in ("alone", None, "personal"))
    assert_compares(found.overall, alone, together, test.patients)
    assert (found.personal.gain.alone, found.personal.gain.together) == pytest.approx((alone.mean(), personal.mean()))
    assert found.personal.joint == pytest.approx(together.mean())

    is_own = np.isin(test.labels, train.labels)
    assert (found.own is None) == (found.unseen is None) == (site != 2)
    for compared, is_in in ((found.own, is_own), (found.unseen, ~is_own)) if site == 2 else ():
        assert_compares(compared, alone[is_in], together[is_in], test.patients[is_in])

    for label, row in enumerate(found.classes):
        is_in = test.labels == label
        assert (row.name, row.train, row.test) == (clinics.CLASSES[label], sum(train.labels == label), sum(is_in))
        if is_in.any():
            assert (row.alone, row.together) == pytest.approx((alone[is_in].mean(), together[is_in].mean()))


@each_site
def test_patients_of_different_sites_are_different_people(run, site):
    found, models = verdict.read(run.folder / f"w{site}"), (saved(run, site, "alone"), JOINT[-1])
    answers = [[plain.is_right(weights, one.test) for one in SITES] for weights in models]
    for row, alone, together in zip(found.sites, *answers, strict=True):
        assert (row.samples, row.alone, row.together) == pytest.approx((len(alone), alone.mean(), together.mean()))

    others = [number for number in range(len(SITES)) if number != site]
    patients = [f"{number} {patient}" for number in others for patient in SITES[number].test.patients]
    assert_compares(found.elsewhere, *(np.concatenate([side[one] for one in others]) for side in answers), patients)


@each_site
def test_the_saved_personal_model_is_the_chosen_one(run, site):
    chosen = verdict.read(run.folder / f"w{site}").personal.chosen
    for name, model in (("alone", "alone"), ("joint", None)):
        assert torch.equal(saved(run, site, "personal"), saved(run, site, model)) == (chosen == name)


def test_no_saved_model_depends_on_the_test_data(run, tmp_path):
    shifted = [one._replace(test=one.test._replace(labels=(one.test.labels + 1) % 3)) for one in SITES]
    other = train(tmp_path, shifted)
    for site in range(len(SITES)):
        for which in ({"best": True}, {"model": "alone"}, {"model": "personal"}):
            plain.assert_close(saved(other, site, **which), saved(run, site, **which))
