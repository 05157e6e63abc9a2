"""Attacks on workers that have learnt their shards by heart succeed, and fail where the shards are others'."""

import shutil

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file, save_file

from degan.errors import UsageError
from degan.features.attack import copying, module_of
from degan.features.attack.evidence import MAX_MEMBERS, Evidence, fit_scores
from degan.features.attack.linkability import ranks_of
from degan.features.attack.measures import auc
from degan.storage.runs.findings import CONTROL
from tests.support.attacked import GAN, make_run, settings_of
from tests.support.blocks import tiny_blocks
from tests.support.people import femnist, leaf_file, movielens
from tests.support.tiers import at_release


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return make_run(tmp_path_factory.mktemp("runs") / "plain", settings_of())


@pytest.fixture(scope="module")
def noisy(tmp_path_factory):
    """Twenty steps with noise that hides the members of one vector."""
    settings = settings_of(noise={"kind": "zip", "std": 0.3})
    return make_run(tmp_path_factory.mktemp("runs") / "noisy", settings, steps=range(200, 220), std=0.3)


@pytest.fixture(scope="module")
def gan(tmp_path_factory):
    learner = {**GAN, "optimiser": {"discriminator_lr": 3e-3, "generator_lr": 3e-3}}
    return make_run(tmp_path_factory.mktemp("runs") / "gan", settings_of(learner), senders=3, steps=[300])


def evidence_of(run, is_control=False, seed=0) -> Evidence:
    """The evidence; as a control each worker gets the shard of another one, which no sender has seen."""
    evidence = Evidence(run, seed=seed)
    if is_control:
        evidence.shards = evidence.shards[10:] + evidence.shards[:10]
    return evidence


def measures(evidence: Evidence, kind: str) -> dict:
    """The findings of all workers and classes, by case and measure."""
    return {(one.case, one.measure): one for one in module_of(kind).attack(evidence) if one.is_whole}


def is_chance(finding) -> bool:
    return finding.low < 0.5 < finding.high


# --- a classifier without noise -----------------------------------------------------------------------


@pytest.mark.costly
@pytest.mark.parametrize(
    "kind, case",
    [
        at_release("threshold", ""),
        ("series", "all steps"),
        pytest.param("lira", "", marks=pytest.mark.release),
        ("averaging", "1 step"),
    ],
)
def test_members_are_found_and_others_are_not(run, kind, case):
    found, control = (measures(evidence_of(run, is_control), kind)[case, "auc"] for is_control in (False, True))
    assert found.low > 0.6 and is_chance(control)


@pytest.mark.slow
def test_the_control_of_the_threshold_is_at_chance(run):
    assert is_chance(measures(evidence_of(run), "threshold")[CONTROL, "auc"])


@pytest.mark.slow
def test_most_of_the_best_fitted_samples_are_members(run):
    found = measures(evidence_of(run), "precision")
    assert found["", "top_10"].value >= 0.65 and set(found) == {("", f"top_{top}") for top in (1, 5, 10)}


@pytest.mark.slow
def test_each_class_has_the_auc_of_its_own_samples(run):
    """The released attack scrambled the labels between batches; here they are compared with the data's."""
    evidence = evidence_of(run)
    found = {one.label: one.value for one in module_of("threshold").attack(evidence) if one.label is not None}
    assert set(found) == set(evidence.train.classes)
    for trial in evidence.trials(evidence.rounds[-1]):
        labels = [(evidence.train if i >= 0 else evidence.test).labels[i if i >= 0 else -1 - i] for i in trial.ids]
        assert trial.labels.tolist() == labels
        assert (
            np.bincount(trial.labels[trial.is_member]).tolist() == np.bincount(trial.labels[~trial.is_member]).tolist()
        )
        assert set(trial.ids[trial.is_member]) <= set(evidence.shards[trial.sender])
    of_three = [trial.labels == 3 for trial in evidence.trials(evidence.rounds[-1])]
    trials = [
        trial._replace(scores=trial.scores[:, mask], is_member=trial.is_member[mask], ids=trial.ids[mask])
        for trial, mask in zip(evidence.trials(evidence.rounds[-1]), of_three, strict=True)
    ]
    assert found["3"] == auc(trials)


@pytest.mark.slow
def test_every_sender_is_attacked(run):
    senders = {one.sender for one in module_of("threshold").attack(evidence_of(run)) if one.measure == "auc"}
    assert senders == {None, 0, 1, 2, 3}


@pytest.mark.costly
def test_the_first_and_the_last_round_of_a_step(tmp_path):
    """With three rounds a step, those of step 100 are 298 to 300; the first and the last one are recorded."""
    settings = settings_of(averaging_rounds=3, noise={"kind": "muffliato", "std": 0.1})
    evidence = evidence_of(make_run(tmp_path / "run", settings, senders=2, steps=[148, 150, 298, 300]))
    assert evidence.newest == {"first round": 298, "last round": 300} and evidence.rounds == [148, 298]
    found = measures(evidence, "threshold")
    assert {case for case, _ in found} == {"first round", "last round", CONTROL}
    assert {one.step for one in found.values()} == {100}


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("kind", ["threshold", "precision", "linkability", "series"])
def test_a_seed_repeats_all_findings(run, kind):
    first, again = (list(module_of(kind).attack(evidence_of(run, seed=4))) for _ in range(2))
    assert first == again


@pytest.mark.slow
def test_another_seed_draws_other_samples(run):
    first, other = (evidence_of(run, seed=seed).samples(0)[1].indices for seed in (0, 1))
    assert set(first) != set(other) and len(first) == len(other) <= MAX_MEMBERS


# --- people -----------------------------------------------------------------------------------------


@pytest.mark.costly
def test_ratings_are_compared_with_others_of_the_same_user(tmp_path):
    data = {"name": "movielens", "root": str(movielens(tmp_path / "data", 24, 60, 50)), "split": {"kind": "people"}}
    learner = {"classifier": {"name": "matrix_factorisation"}, "optimiser": {"lr": 0.02}}
    run = make_run(tmp_path / "run", settings_of(learner, workers=4, data=data), senders=4, steps=[300])
    evidence = evidence_of(run)
    for worker in range(4):
        members, held_out = evidence.samples(worker)
        users = [part.people[indices].tolist() for part, indices in (members, held_out)]
        assert users[0] == users[1] and len(set(users[0])) == 6
    assert measures(evidence, "threshold")["", "auc"].low > 0.55


def test_a_worker_without_held_out_samples_like_its_own_is_told(run):
    evidence = evidence_of(run)
    evidence.test.labels = np.full_like(evidence.test.labels, 3)
    evidence.shards[1] = np.flatnonzero(evidence.train.labels == 4)
    with pytest.raises(UsageError, match="matches one of worker 1"):
        evidence.trials(200)


def test_held_out_samples_of_other_people_are_refused(tmp_path):
    root = femnist(tmp_path / "data")
    for path in (root / "test").iterdir():
        path.unlink()
    leaf_file(root / "test" / "a.json", {"g00": [1, 2], "g01": [3, 4]})
    data = {"name": "femnist", "root": str(root), "split": {"kind": "people"}}
    learner = {"classifier": {"name": "logistic"}}
    run = make_run(tmp_path / "run", settings_of(learner, workers=3, data=data), senders=2, steps=[1])
    with pytest.raises(UsageError, match="are from other users"):
        evidence_of(run)


# --- linkability ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_owner_of_disjoint_classes_is_found(tmp_path):
    groups = {"kind": "classes", "groups": [[0, 1], [2, 3], [4, 5], [6, 7], [8, 9]]}
    run = make_run(tmp_path / "run", settings_of(workers=5, data={"split": groups}), senders=5, steps=[20])
    found = measures(evidence_of(run), "linkability")
    assert (found["", "top_1"].value, found["", "top_1"].chance) == (1, 0.2)
    assert (found["", "rank"].value, found["", "rank"].chance) == (1, 3)
    evidence = evidence_of(run)
    evidence.shards = evidence.shards[1:] + evidence.shards[:1]
    assert measures(evidence, "linkability")["", "top_1"].value == 0


def test_the_rank_of_a_shard():
    # Every vector fits shard 2 well, vector 0 a little less than the others do.
    fits = np.array([[5.0, 1, 8], [1, 3, 9], [3, 2, 10]])
    assert ranks_of(fits, np.array([0, 1, 2])).tolist() == [1, 1, 1]
    assert ranks_of(fits, np.array([2, 2, 1])).tolist() == [2.5, 2, 2.5]
    assert ranks_of(np.zeros((2, 4)), np.array([0, 3])).tolist() == [2.5, 2.5]


# --- noise ------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_noise_of_many_steps_averages_out(noisy):
    found = measures(evidence_of(noisy), "averaging")
    assert {case for case, _ in found} == {"1 step", "2 steps", "5 steps", "10 steps", "20 steps"}
    assert found["20 steps", "auc"].low > 0.65 > found["1 step", "auc"].value
    assert is_chance(measures(evidence_of(noisy, is_control=True), "averaging")["20 steps", "auc"])


@pytest.mark.slow
def test_all_neighbours_together_see_no_noise(noisy):
    """The noises of the two neighbours cancel, so that their mean is the vector without noise."""
    found = measures(evidence_of(noisy), "collusion")
    assert found["2 neighbours", "auc"].low > 0.7 > found["1 neighbour", "auc"].value
    assert is_chance(measures(evidence_of(noisy, is_control=True), "collusion")["2 neighbours", "auc"])


@pytest.mark.slow
def test_the_vectors_of_all_recipients_are_attacked(run, noisy):
    """Without noise both neighbours have the same vector, which counts once."""
    assert [len(trial.scores) for trial in evidence_of(run).trials(200)] == [1] * 4
    assert [len(trial.scores) for trial in evidence_of(noisy).trials(219)] == [2] * 4
    assert {one.recipients for one in evidence_of(run).seen(200)[1]} == {(0, 2)}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["threshold", "precision", "linkability", "series", "averaging"])
def test_a_vector_that_diverged_is_told_and_breaks_nothing(run, tmp_path, kind):
    copy = shutil.copytree(run, tmp_path / "run")
    for path in copy.glob("w*/received/000200.safetensors"):
        vectors = load_file(path)
        save_file({name: vector * np.nan if name == "1" else vector for name, vector in vectors.items()}, path)
    found = measures(evidence_of(copy), kind)
    assert all(np.isfinite(one.value) for one in found.values() if one.value is not None)
    if kind == "threshold":
        assert found["", "not_finite"].value == pytest.approx(0.25, abs=0.01)


# --- GANs -------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_discriminator_knows_its_members(gan):
    assert measures(evidence_of(gan), "threshold")["", "auc"].low > 0.55
    assert is_chance(measures(evidence_of(gan, is_control=True), "threshold")["", "auc"])


@pytest.mark.slow
def test_a_generator_that_copies_is_found(gan, monkeypatch):
    evidence = evidence_of(gan)

    def copies_of(place):
        """Generated samples that are real ones with a little noise."""

        def made(evidence, seen):
            (sender,) = (s for s, some in evidence.seen(300).items() if (some[0].weights == seen.weights).all())
            part, indices = evidence.samples(sender)[place]
            return part.take(indices).flatten(1) + 0.05 * torch.randn(64, generator=torch.Generator().manual_seed(1))

        return made

    for place, expected in ((0, 1), (1, 0)):
        monkeypatch.setattr(copying, "generated", copies_of(place))
        found = measures(evidence, "copying")
        assert found["", "auc"].value == pytest.approx(expected, abs=0.02)
        assert found["", "copied"].value == pytest.approx(expected, abs=0.02)


@pytest.mark.slow
def test_generated_samples_are_those_of_the_vector(gan):
    evidence = evidence_of(gan)
    (one,), (other,) = (evidence.seen(300)[sender] for sender in (0, 1))
    made = copying.generated(evidence, one)
    assert made.shape == (copying.COUNT, 64) and made.abs().max() <= 1
    assert torch.equal(made, copying.generated(evidence, one))
    assert not torch.equal(made, copying.generated(evidence, other))
    assert 0 <= measures(evidence, "copying")["", "copied"].value <= 1


@pytest.mark.slow
def test_the_scores_do_not_depend_on_the_batch_size(run):
    evidence = evidence_of(run)
    sender, vectors = next(iter(evidence.seen(evidence.rounds[0]).items()))
    learner, samples = evidence.loaded(vectors[0]), evidence.samples(sender)
    expected = fit_scores(learner, samples)
    with tiny_blocks("degan.features.attack", 3):
        np.testing.assert_allclose(fit_scores(learner, samples), expected, atol=1e-3)
