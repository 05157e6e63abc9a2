"""The measures of attacks against values that are known, or counted pair by pair."""

import numpy as np
import pytest

from degan.features.attack.measures import (
    Ranking,
    Trial,
    area,
    auc,
    counted,
    filter_by_label,
    membership,
    precision,
    rank_scores,
    swap_membership,
    tpr_at,
)

MEMBERS = np.array([True, False, True, True, False, False])


def trial_of(scores, is_member, labels=None, ids=None, sender=0) -> Trial:
    scores, is_member = np.atleast_2d(np.asarray(scores, float)), np.asarray(is_member)
    labels = np.zeros(len(is_member), int) if labels is None else np.asarray(labels)
    return Trial(sender, scores, is_member, labels, np.arange(len(is_member)) if ids is None else np.asarray(ids))


def normal_trial(distance: float, count: int, seed: int = 1) -> Trial:
    """Scores of members and of others, normal, whose means differ by `distance` standard deviations."""
    is_member = np.arange(2 * count) < count
    return trial_of(np.random.default_rng(seed).normal(size=2 * count) + distance * is_member, is_member)


def found(trials, **options) -> dict:
    return {one.measure: one for one in membership(trials, "any", "", 7, np.random.default_rng(3), **options)}


# --- ROC --------------------------------------------------------------------------------------------


def test_the_roc_of_six_samples():
    false, true = Ranking(np.array([6.0, 5, 4, 3, 2, 1]), MEMBERS).roc()
    assert false.tolist() == pytest.approx([0, 0, 1 / 3, 1 / 3, 1 / 3, 2 / 3, 1])
    assert true.tolist() == pytest.approx([0, 1 / 3, 1 / 3, 2 / 3, 1, 1, 1])
    assert area(false, true) == pytest.approx(7 / 9)
    assert [tpr_at(false, true, fpr) for fpr in (0, 0.3, 1 / 3, 1)] == pytest.approx([1 / 3, 1 / 3, 1, 1])


def test_the_auc_is_the_share_of_right_pairs():
    random = np.random.default_rng(2)
    scores, is_member = random.integers(8, size=50).astype(float), random.random(50) < 0.4
    one, other = scores[is_member][:, None], scores[~is_member]
    assert area(*Ranking(scores, is_member).roc()) == pytest.approx(((one > other) + (one == other) / 2).mean())


def test_equal_scores_tell_nothing():
    ranking = Ranking(np.zeros(6), MEMBERS)
    assert area(*ranking.roc()) == 0.5 and tpr_at(*ranking.roc(), 0.5) == 0


def test_weights_count_as_repeated_samples():
    scores, weights = np.array([1.0, 5, 3, 2, 4, 0]), np.array([1, 2, 0, 3, 1, 2])
    repeated = Ranking(np.repeat(scores, weights), np.repeat(MEMBERS, weights))
    assert area(*Ranking(scores, MEMBERS).roc(weights)) == pytest.approx(area(*repeated.roc()))


def test_the_counts_are_of_members_above_a_held_out_sample():
    scores = np.array([9.0, 8, 7, 6, 5, 4])
    assert counted(scores, MEMBERS, np.arange(6), (0.1, 0.34)) == [(1, 3, 0, 3), (3, 3, 1, 3)]
    # The second vector's scores are of the same samples.
    twice = np.append(scores, scores[::-1]), np.tile(MEMBERS, 2), np.tile(np.arange(6), 2)
    assert counted(*twice, (0.1,)) == [(1, 3, 0, 3)]
    assert counted(np.zeros(6), MEMBERS, np.arange(6), (0.34,)) == [(0, 3, 1, 3)], "equal scores tell nothing"


# --- many vectors ---------------------------------------------------------------------------------


def test_a_vector_is_held_against_itself():
    """The second vector has scores of another scale; one threshold over the raw scores would mix them."""
    both = trial_of([[3, 1, 2, 0], [3000, 1000, 2000, 0]], [True, False, True, False])
    assert auc([both]) == 1 and auc([both, both._replace(scores=both.scores - 500)]) == 1


def test_scores_that_are_not_finite_are_lowest_and_are_told():
    assert rank_scores(np.array([[2.0, np.nan, 1, np.inf, -np.inf]])).tolist() == [[1.0, 0.4, 0.8, 0.4, 0.4]]
    lost = trial_of([np.nan, 1, np.nan, 2], [True, True, False, False])
    measures = found([lost])
    assert measures["not_finite"].value == 0.5 and measures["auc"].value == pytest.approx(0.375)
    assert "not_finite" not in found([normal_trial(1, 20)])


@pytest.mark.slow
def test_the_findings_of_normal_scores():
    """For a distance d the AUC is Phi(d / sqrt(2)), and the rate at FPR 0.1 is Phi(d - 1.2816)."""
    measures = found([normal_trial(1.0, 4000)])
    assert measures["auc"].value == pytest.approx(0.7602, abs=0.015)
    assert measures["tpr_at_fpr_0.1"].value == pytest.approx(0.3891, abs=0.04)
    assert measures["tpr_at_fpr_0.01"].value == pytest.approx(0.0924, abs=0.03)
    assert 0 <= measures["tpr_at_fpr_0.001"].value <= measures["tpr_at_fpr_0.01"].value
    assert measures["auc"].step == 7
    points = np.array(measures["roc"].points)
    assert (np.diff(points, axis=0) >= 0).all() and points[-1].tolist() == [1, 1]


def test_the_interval_has_the_width_of_the_error():
    """Repeated draws of the samples spread as far as the interval of one draw says."""
    one = found([normal_trial(1.0, 200)])["auc"]
    repeated = [auc([normal_trial(1.0, 200, seed)]) for seed in range(200)]
    assert one.low < one.value < one.high
    assert one.high - one.low == pytest.approx(np.diff(np.quantile(repeated, [0.025, 0.975]))[0], rel=0.35)


def test_a_sample_under_several_vectors_is_one_sample():
    """A hundred copies of the same scores make no attack more certain."""
    once, often = normal_trial(1.0, 50), normal_trial(1.0, 50)
    often = often._replace(scores=np.repeat(often.scores, 100, axis=0))
    one, other = (found([trial])["auc"] for trial in (once, often))
    assert other.high - other.low == pytest.approx(one.high - one.low, rel=0.2)


def test_exchanged_members_are_found_by_chance():
    trial = normal_trial(4.0, 500)
    mixed = swap_membership(trial, np.random.default_rng(1))
    assert auc([trial]) > 0.99 and auc([mixed]) == pytest.approx(0.5, abs=0.05)
    assert mixed.is_member.sum() == 500 and (mixed.is_member & trial.is_member).sum() == 250


def test_the_samples_of_a_class_stay_together():
    trial = trial_of([[1, 2, 3, 4], [5, 6, 7, 8]], [True, False, True, False], labels=[0, 1, 1, 0], ids=[9, 8, 7, 6])
    some = filter_by_label(trial, 1)
    assert some.scores.tolist() == [[2, 3], [6, 7]]
    assert (some.is_member.tolist(), some.ids.tolist()) == ([False, True], [8, 7])


# --- precision --------------------------------------------------------------------------------------


@pytest.mark.parametrize(("top", "expected"), [(1, 1), (2, 0.5), (3, 2 / 3), (4, 3 / 4), (6, 0.5)])
def test_precision(top, expected):
    assert precision(np.array([6.0, 5, 4, 3, 2, 1]), MEMBERS, top) == pytest.approx(expected)


def test_precision_among_equal_scores_is_their_share():
    """The order of the samples, members first, must not help."""
    is_member = np.arange(10) < 5
    assert precision(np.zeros(10), is_member, 3) == 0.5
    assert precision(np.array([1.0, 0, 0, 0, 0, 0, 0, 0, 0, 0]), is_member, 2) == pytest.approx((1 + 4 / 9) / 2)
