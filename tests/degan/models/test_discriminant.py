"""The discriminant of the sites' sums is scikit-learn's of the pooled features."""

import numpy as np
import pytest
from scipy.special import softmax
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis

from degan.models.discriminant import solve_head, sums_of

FEATURES = 12


def samples(counts, offset=0.0):
    random = np.random.default_rng(1)
    labels = np.repeat(np.arange(len(counts)), counts)
    rows = random.normal(size=(len(labels), FEATURES)) @ random.normal(size=(FEATURES, FEATURES))
    return np.float32(rows + random.normal(size=(len(counts), FEATURES))[labels] + offset), labels


def logits(rows, sums, classes, shrinkage=0.1):
    weight, bias = solve_head(sums, classes, FEATURES, shrinkage)
    return rows @ weight.T + bias


@pytest.mark.parametrize("shrinkage", [0.001, 0.1, 1.0])
@pytest.mark.parametrize("counts", [(40, 40, 40), (90, 7, 3), (3, 3, 2)])
@pytest.mark.parametrize("offset", [0.0, 1000.0])
def test_any_split_gives_the_pooled_classifier(counts, offset, shrinkage):
    rows, labels = samples(counts, offset)
    pooled = LinearDiscriminantAnalysis(solver="lsqr", shrinkage=shrinkage).fit(np.float64(rows), labels)
    for order in (np.arange(len(rows)), np.random.default_rng(2).permutation(len(rows))):
        total = sum(sums_of([(rows[site], labels[site])], 3, FEATURES) for site in np.array_split(order, 4))
        assert total.shape == (3 * (1 + FEATURES) + FEATURES * (FEATURES + 1) // 2,)
        found = softmax(logits(rows, total, 3, shrinkage), axis=1)
        np.testing.assert_allclose(found, pooled.predict_proba(np.float64(rows)), atol=1e-5)


@pytest.mark.parametrize("counts", [(20, 0, 20), (0, 20, 0), (1, 0, 1)])
def test_a_class_without_samples_is_never_predicted(counts):
    rows, labels = samples(counts)
    sums, far = sums_of([(rows, labels)], 3, FEATURES), 1e4 * np.random.default_rng(3).normal(size=(500, FEATURES))
    found = logits(np.concatenate([rows, far]), sums, 3)
    assert np.isfinite(found).all() and set(found.argmax(axis=1)) == set(labels)


def test_with_one_sample_of_each_class_the_nearest_one_decides():
    rows, labels = samples((1, 1, 1), offset=50.0)
    others = rows.mean(axis=0) + 3 * np.random.default_rng(3).normal(size=(50, FEATURES))
    nearest = np.linalg.norm(others[:, None] - rows, axis=2).argmin(axis=1)
    assert (logits(others, sums_of([(rows, labels)], 3, FEATURES), 3).argmax(axis=1) == nearest).all()
