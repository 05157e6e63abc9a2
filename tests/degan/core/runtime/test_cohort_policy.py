"""From the settings and the workers' metadata to cohorts, weights and swaps."""

from unittest.mock import Mock

import numpy as np
import pytest
from scipy.special import softmax
from scipy.stats import entropy

from degan.core.runtime.rounds.selection import Cohort, CohortPolicy
from tests.support import multi_discriminators
from tests.support.federations import experiment

HISTOGRAMS = {9: [1, 0, 0], 2: [5, 1, 0], 4: [2, 9, 30]}
INFOS = {worker: {"samples": sum(row), "histogram": row} for worker, row in HISTOGRAMS.items()}


@pytest.mark.parametrize(
    ("workers", "mode", "has_all", "asks_only_one"),
    [
        (2, {}, True, False),
        (2, {"leader_trains": False}, True, True),
        (3, {"leader_trains": False}, True, False),
        (4, {"fraction": 0.25}, False, True),
        (4, {"fraction": 0.5}, False, False),
        (4, {"cohort": 1}, False, True),
    ],
)
def test_whether_a_cohort_has_all_workers_or_only_one(workers, mode, has_all, asks_only_one):
    policy = CohortPolicy(experiment(workers, **mode), {})
    assert (policy.has_all, policy.asks_only_one) == (has_all, asks_only_one)


def test_balanced_turns_continue_over_rounds_and_leaders():
    """Worker 3 has sent no histogram, so it only completes a cohort."""
    settings = experiment(10, cohort=2, sampling="balanced", share_histograms=True)
    first, second = (CohortPolicy(settings, {worker: {"histogram": [4]} for worker in (2, 4, 9)}) for _ in range(2))
    assert [first.sample([9, 2, 3, 4], step) for step in (1, 2)] == [[2, 4], [2, 9]]
    second.load_plain(first.to_plain())
    assert [second.sample(live, 3) for live in ([9, 2, 3, 4], [3, 9], [4])] == [[4, 9], [3, 9], [4]]


def test_kl_weights_are_scipys_also_for_a_class_with_one_sample():
    total = np.sum(list(HISTOGRAMS.values()), axis=0)
    scores = np.array([entropy(HISTOGRAMS[one], total) * sum(HISTOGRAMS[one]) / total.sum() for one in (9, 2)])
    policy = CohortPolicy(experiment(10, weighting="kl", share_histograms=True), INFOS)
    assert policy.weights([9, 2]) == pytest.approx(dict(zip((9, 2), softmax(-scores), strict=True)))


def test_a_worker_of_unknown_size_has_no_weight():
    policy = CohortPolicy(experiment(10, weighting="size"), INFOS)
    assert policy.weights([9, 3, 2]) == pytest.approx({9: 1 / 7, 3: 0, 2: 6 / 7})


@pytest.mark.parametrize(("swap_every", "period"), [(None, 4), (2.5, 10), (0.01, 1)])
def test_swaps_count_the_epochs_of_the_mean_shard(swap_every, period):
    settings = multi_discriminators.experiment(3, swap_every=swap_every)
    batch = settings.data.batch_size
    policy = CohortPolicy(settings, {1: {"samples": 2 * batch}, 5: {"samples": 6 * batch}, 7: {}})
    assert [step for step in range(1, 21) if policy.swaps_after(step, 2)] == list(range(period, 21, period))
    assert not policy.swaps_after(period, 1)


def test_weights_by_work_are_equal_until_the_answers_have_arrived():
    policy = CohortPolicy(experiment(10, weighting="work"), INFOS)
    assert policy.weights([9, 2]) == {9: 0.5, 2: 0.5}
    assert policy.weights([9, 2], {9: 3, 2: 1}) == {9: 0.75, 2: 0.25}


def test_a_workers_metadata_is_fetched_once_for_each_incarnation():
    link = Mock(settings=experiment(10), me=2)
    link.rendezvous.peer_info.side_effect = [{"samples": 10}, {"samples": 20}]
    cohort = Cohort(link, INFOS[2])
    for incarnations, samples in (({9: "a"}, 10), ({9: "a"}, 10), ({9: "b"}, 20), ({}, 20)):
        link.rounds.roster.incarnations.return_value = incarnations
        assert cohort.peer_info(9) == {"samples": samples}
