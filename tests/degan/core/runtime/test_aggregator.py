"""The aggregators of a round: which answers count, and what `merge` gets."""

import itertools
import math

import numpy as np
import pytest

from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.rounds.aggregator import Aggregation
from degan.core.runtime.rounds.selection import CohortPolicy
from peers.types import PeerMessage
from peers.vectors.buffers import BufferPool
from peers.vectors.divergence import Growth
from peers.vectors.update_filter import UpdateFilter
from tests.support.federations import experiment

SIZE = 4
SHARED = np.full(SIZE, 99.0, np.float32)


def aggregation_of(lines, offences=9, answer="model", **mode):
    settings, found = experiment(3, **mode), Rehearsal({"model": SIZE}, answer={answer: SIZE})
    choices = CohortPolicy(settings, {worker: {"samples": samples} for worker, samples in enumerate((1, 1, 2))})
    return Aggregation(settings, found, UpdateFilter(0, 10.0, offences), choices, BufferPool(), lines.append)


def filled(aggregation, values, round=1, incarnation="a", needs_only_means=False):
    aggregator = aggregation.begin(SHARED, range(3), needs_only_means)
    for worker, value in values.items():
        vector = np.full(SIZE, value, np.float32)
        aggregator.add(PeerMessage("result", worker, incarnation, round, values=vector))
    return aggregator


@pytest.mark.parametrize(("reduce", "expected"), [("mean", 102.5), ("median", 102.0)])
def test_merge_gets_the_weighted_mean_or_the_robust_rule(reduce, expected):
    aggregator = filled(aggregation_of([], reduce=reduce), {2: 104.0, 0: 100.0, 1: 102.0})
    assert aggregator.close()
    answers = aggregator.result()
    assert answers.weights == {0: 0.25, 1: 0.25, 2: 0.5} and answers[2]["model"][0] == 104.0
    assert answers.mean("model").tolist() == [expected] * SIZE and answers.sum("model")[0] == 306.0


@pytest.mark.parametrize("weighting", ["uniform", "size"])
@pytest.mark.parametrize("last", [0.7, math.nan, 1e9, None], ids=["usual", "not finite", "far", "missing"])
def test_the_running_sum_gives_the_mean_of_the_kept_answers_in_any_order(weighting, last):
    values = {0: 0.1, 1: 100 / 3} | ({} if last is None else {2: last})
    means = []
    for order, needs_only_means in [(values, False), *((one, True) for one in itertools.permutations(values))]:
        aggregation = aggregation_of([], weighting=weighting, quorum=0.5)
        for round in range(1, 5):
            filled(aggregation, {0: 1.0, 1: 2.0, 2: 3.0}, round).close()
        aggregator = filled(aggregation, {one: values[one] for one in order}, 5, needs_only_means=needs_only_means)
        assert aggregator.close() and aggregator.counted == ([0, 1, 2] if last == 0.7 else [0, 1])
        means.append(aggregator.result().mean("model").tobytes())
    # These weights are powers of two, so even a missing answer changes no bit.
    assert len(set(means)) == 1


def test_an_answer_is_freed_once_it_is_summed_and_merge_cannot_read_it():
    aggregation = aggregation_of([])
    aggregator = aggregation.begin(SHARED, range(3), needs_only_means=True)
    messages = [PeerMessage("result", worker, "a", 1, values=np.ones(SIZE, np.float32)) for worker in range(3)]
    second = messages[1].values
    for message in messages[:2]:
        aggregator.add(message)
    assert aggregation.buffers.take(SIZE) is second and not messages[1].values.size
    assert aggregator.close()
    with pytest.raises(ValueError, match="in_place"):
        aggregator.result()[0]


def test_an_answer_that_is_not_finite_is_counted_and_is_missing_from_the_quorum():
    lines = []
    aggregation = aggregation_of(lines, answer="change", quorum=1.0)
    aggregator = filled(aggregation, {0: 5.0, 1: math.nan, 2: 2.0})
    assert not aggregator.close() and (aggregator.counted, aggregator.left_out) == ([0, 2], [1])
    assert [vector[0] for vector in aggregator.release()] == [5.0, 2.0]
    assert aggregation.screen.counts == {"not_finite": 1}
    assert lines == ["round 1: the result of worker 1 is not finite; left out"]


def test_an_answer_that_moves_the_model_far_more_than_usual_is_left_out():
    lines = []
    aggregation = aggregation_of(lines)
    for round in range(1, 7):
        aggregator = filled(aggregation, {1: 100.0, 2: 100.0 if round < 6 else 111.0}, round)
        assert aggregator.close() == (round < 6)
    # The value is twelve away where the others are one away; its own norm differs by a tenth.
    assert aggregator.counted == [1] and aggregation.screen.counts == {"gated": 1}
    assert lines == ["round 6: the result of worker 2 is far larger than usual; left out"]


def test_a_banned_worker_is_heard_again_in_a_new_incarnation():
    aggregation, found = aggregation_of([], offences=1), []
    for value, incarnation in ((math.nan, "a"), (1.0, "a"), (1.0, "b")):
        aggregator = filled(aggregation, {1: value}, incarnation=incarnation)
        aggregator.close()
        found.append(aggregator.counted)
    assert found == [[], [], [1]] and aggregation.screen.counts == {"not_finite": 1, "banned": 1}


def test_two_diverged_answers_that_arrive_first_do_not_enter_the_running_sum():
    settings = experiment(5, weighting="uniform", quorum=0.5)
    aggregation = aggregation_of([])._replace(
        settings=settings,
        screen=UpdateFilter(0, 0.0, 9),
        choices=CohortPolicy(settings, {worker: {"samples": 1} for worker in range(5)}),
        growths={worker: Growth(30.0) for worker in range(5)},
        size=SIZE,
    )
    for round, changes in enumerate([[1] * 5, [1] * 5, [1e5, 1e5, 1, 2, 3]], 1):
        aggregator = aggregation.begin(SHARED, range(5), needs_only_means=True)
        for worker, change in enumerate(changes):
            aggregator.add(PeerMessage("result", worker, "a", round, values=SHARED + np.float32(change)))
        assert aggregator.close()
    assert aggregator.left_out == [0, 1]
    assert aggregator.result().mean("model") == pytest.approx(SHARED + 2)
