"""The rules without an exchange around them, in cases that a healthy run hardly meets."""

from types import SimpleNamespace

import numpy as np
import pytest

from peers.codecs.registry import CODECS
from peers.errors import LeaseExpiredError
from peers.exchange.diloco import DilocoRule, label_of
from peers.exchange.gradients import GradientMessages
from peers.exchange.parameters import ParameterRule
from peers.exchange.sent import SentRounds
from peers.rules.contributions import Contributions, Label
from peers.rules.gradients import GradientRule
from peers.rules.outer import OuterStep
from peers.rules.weights import Sent, WeightRule
from peers.types import MAX_WEIGHT, PeerMessage, Slice
from peers.vectors import reduce
from peers.vectors.buffers import BufferPool
from peers.vectors.divergence import MIN_CHANGE, Growth
from peers.vectors.update_filter import UpdateFilter
from tests.peers.draws.callers import RemoteArray
from tests.support.fleets import contribution, make_layout

SIZE = 3
WHOLE = Slice(0, SIZE)
WORKERS = (2, 5, 11)


def full(value):
    return np.full(SIZE, value, np.float32)


def published(rule, worker, round, values):
    """The message that the peers get, for values that the codec keeps exactly."""
    part = rule.offer(round, WHOLE, values)
    sent = part.values.copy()
    list(rule.encode(part, {}))
    return PeerMessage("part", worker, "a", round, WHOLE, sent, extras=part.extras, norm=reduce.norm(sent))


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize(("reached", "minority"), [((), []), ((2,), [2]), ((2, 11), [5]), (WORKERS, [])])
def test_if_a_last_gradient_reaches_only_some_workers_the_minority_joins_again(reached, minority, resumes):
    """Worker 7 dies while it publishes round 2."""

    def rule_of(worker):
        gradients = GradientRule(SIZE, "delayed", True, BufferPool())
        rule = GradientMessages(worker, make_layout(SIZE), gradients, 0, BufferPool())
        rule.roster = SimpleNamespace(arbiter=object(), peers={7, *WORKERS} - {worker})
        return rule

    rules, expelled = {worker: rule_of(worker) for worker in WORKERS}, []
    for round in range(1, 6):
        messages = [published(rule, worker, round, full(1)) for worker, rule in rules.items()]
        assert round > 2 or not any(one.extras for one in messages), "a complete run sends no checksum"
        for worker, rule in list(rules.items()):
            received = [one for one in messages if one.sender != worker]
            if round == 1 or round == 2 and worker in reached:
                received.append(published(rule_of(7), 7, round, full(1)))
            try:
                rule.collect(round, full(0), received, len(received))
            except LeaseExpiredError:
                expelled.append(worker)
                del rules[worker]
                continue
            if resumes:
                rules[worker] = rule_of(worker)
                rules[worker].load_state(*rule.state())
    assert expelled == minority


@pytest.mark.parametrize(("codec", "kept"), [("raw", 0), ("float16", 1)])
def test_after_dropping_the_parts_in_flight_only_unsent_gradients_are_pending(codec, kept):
    rule, part = GradientRule(SIZE, "lookahead", True, BufferPool()), Slice(0, 1)
    rule.feedback.reserve(CODECS[codec].is_exact)
    rule.feedback.encode(CODECS[codec], part, rule.take(part, np.float32([2049, 2, 3])))
    rule.drop_in_flight()
    assert rule.pending.tolist() == [kept, 2, 3]


@pytest.mark.parametrize(("slack", "expected"), [(0, 3), (None, 2)])
@pytest.mark.parametrize(("span", "value"), [(Slice(0, 1), 9), (WHOLE, np.nan)])
def test_an_unusable_part_does_not_hide_those_of_later_workers(slack, expected, span, value):
    """With a bound the mean is over the two usable parts; without one, each of three workers counts a third."""
    rule = ParameterRule(2, make_layout(SIZE), full(0), slack)
    published(rule, 2, 1, full(0))
    received = [contribution(5, "a", 1, span, full(value)[: span.size]), contribution(11, "a", 1, WHOLE, full(6))]
    assert rule.collect(1, full(0), received, 2).tolist() == [expected] * SIZE


def test_a_window_on_a_device_is_sent_when_the_parts_become_one():
    rule = GradientRule(SIZE, "immediate", True, BufferPool())
    rule.take(Slice(0, 1), RemoteArray(full(1)))
    assert rule.take(WHOLE, RemoteArray(full(10)))().tolist() == [10, 11, 11]


def test_a_joiner_corrects_the_rounds_in_flight_as_its_helper_does():
    """Worker 5 joins after round 2, with a slack of 2, while the workers 2 and 11 are apart."""
    helper, joiner, other = (ParameterRule(worker, make_layout(SIZE), full(0), 2) for worker in WORKERS)
    rounds = [[published(helper, 2, round, full(0)), published(other, 11, round, full(8))] for round in (1, 2)]
    joiner.load_shared(*helper.shared(), helper=2, round=2, applied=0)
    weights = full(0)
    for round, messages in enumerate(rounds, 1):
        published(joiner, 5, round + 2, weights)
        assert joiner.collect(round, weights, messages, 2).tolist() == [4] * SIZE


@pytest.mark.parametrize(("codec", "step"), [("raw", 2 + MIN_CHANGE * 100), ("float16", 2)])
def test_a_part_reports_the_norm_of_its_update_and_not_of_the_weights(codec, step):
    rule = ParameterRule(2, make_layout(SIZE, 1, codec), full(100), 0)
    rule.roster = SimpleNamespace(growth=Growth(30.0, scale=100.0))
    assert published(rule, 2, 1, full(102)).extras["norm"] == pytest.approx(reduce.norm(full(step)))


@pytest.mark.parametrize("codec", ["raw", "float16"])
def test_without_a_bound_the_flush_gives_the_plain_mean(codec):
    rule = ParameterRule(2, make_layout(SIZE, 1, codec, may_be_whole=True), full(100), None)
    rule.begin_flush()
    published(rule, 2, 1, full(102))
    received = [contribution(5, "a", 1, WHOLE, full(106), is_whole=True)]
    assert rule.collect(1, full(102), received, 1).tolist() == [104] * SIZE


def test_parts_begin_with_round_one():
    layout = make_layout(SIZE)
    assert layout.allows("part", 1, WHOLE)
    assert not layout.allows("part", 0, WHOLE) and not layout.allows("stop", 1, WHOLE)


def test_an_array_returns_to_the_pool_when_its_round_is_no_longer_in_flight():
    returned = []
    sent = SentRounds(2, 3, SimpleNamespace(give=lambda array: returned.append(array[0])))
    for round in range(1, 6):
        sent.hold(round, [], full(round))
        sent.note(round, 10 * round)
    assert (returned, list(sent.in_flight), sent.ends) == ([1, 2, 3], [4, 5], {3: 30, 4: 40, 5: 50})


# --- streams -----------------------------------------------------------------------------------


def streams(codec, aggregate):
    layout = make_layout(SIZE, 1, codec, may_be_whole=True)
    return {
        worker: DilocoRule(worker, layout, full(100), 0, OuterStep(1, 0), BufferPool(), aggregate, UpdateFilter(worker))
        for worker in WORKERS
    }


@pytest.mark.parametrize("codec", ["raw", "float16"])
def test_a_stream_clips_the_steps_and_not_the_weights(codec):
    clip, steps = reduce.build("clipped_mean"), dict(zip(WORKERS, (1, 2, 8), strict=True))
    rules = streams(codec, clip)
    messages = [published(rules[worker], worker, 1, full(100 + step)) for worker, step in steps.items()]
    expected = 100 + clip([full(step) for step in steps.values()])
    np.testing.assert_allclose(rules[2].collect(1, full(101), messages[1:], 2), expected, rtol=1e-6)


@pytest.mark.parametrize("codec", ["raw", "float16"])
def test_a_worker_without_work_moves_to_the_others_mean_and_is_not_malformed(codec):
    rules = streams(codec, reduce.mean)
    for rule, work in zip(rules.values(), (0, 0.25, 0.75), strict=True):
        rule.end_pass(1, work)
    messages = [published(rules[worker], worker, 1, full(value)) for worker, value in ((2, 100), (5, 104), (11, 108))]
    assert rules[2].collect(1, full(100), messages[1:], 2).tolist() == [107] * SIZE and not rules[2].counts


@pytest.mark.parametrize(("codec", "final_rounds"), [("raw", 0), ("float16", 1)])
def test_a_synchronous_stream_repairs_nan_and_needs_a_final_round_only_if_it_is_lossy(codec, final_rounds):
    rules = streams(codec, reduce.mean)
    given = {2: np.nan, 5: 104, 11: 108}
    messages = [published(rules[worker], worker, 1, full(value)) for worker, value in given.items()]
    assert rules[2].collect(1, full(np.nan), messages[1:], 2).tolist() == [106] * SIZE
    assert rules[2].begin_flush() == final_rounds


def test_a_synchronous_stream_of_weights_adopts_the_mean_without_a_rounding_error():
    rules = streams("raw", reduce.median)
    given = {2: 2.0**30, 5: 101, 11: 103}
    messages = [published(rules[worker], worker, 1, full(value)) for worker, value in given.items()]
    assert rules[2].collect(1, full(given[2]), messages[1:], 2).tolist() == [103] * SIZE


@pytest.mark.parametrize(("sent", "diverged"), [(Sent.ALIGNMENT, []), (Sent.DIFFERENCES, [0])])
def test_only_an_alignment_of_the_peers_replaces_the_one_that_is_due(sent, diverged):
    stream = Contributions(WeightRule(full(1)), [WHOLE], is_relative=True)
    stream.note_diverged([0])
    assert stream.judge(1, [Label(sent, 1.0)]) is sent and stream.diverged_parts() == diverged


def test_a_label_needs_each_field_within_its_range():
    def label(extras):
        return label_of(PeerMessage("part", 1, "a", 1, extras=extras))

    lowest, highest = {"k": 0, "n": 0, "b": 0}, {"k": 3, "n": MAX_WEIGHT, "b": 2**32 - 1}
    assert label(lowest) == Label(Sent.DIFFERENCES, 0, 0)
    assert label(highest) == Label(Sent.FINAL, MAX_WEIGHT, 2**32 - 1)
    for key, too_large in {"k": 4, "n": 2 * MAX_WEIGHT, "b": 2**32}.items():
        assert label(lowest | {key: -1}) is label(lowest | {key: too_large}) is None
        assert label({other: 0 for other in lowest if other != key}) is None


@pytest.mark.parametrize("part", range(SIZE))
def test_only_the_part_that_has_diverged_is_aligned_and_each_time(part):
    stream = Contributions(WeightRule(full(1)), [Slice(start, start + 1) for start in range(SIZE)], is_relative=True)
    void, found = [1 + part, 10 + part], {}
    for round in range(1, 19):
        own = stream.label(round, 1.0)
        found[round] = stream.judge(round, [own, own._replace(check=own.check + 1) if round in void else own])
        assert round not in void or stream.diverged_parts() == [part]
    expected = dict.fromkeys(void) | {round + SIZE: Sent.ALIGNMENT for round in void}
    assert found == dict.fromkeys(found, Sent.DIFFERENCES) | expected and stream.void_rounds == 2


@pytest.mark.parametrize("sent", [Sent.ALIGNMENT, Sent.FINAL])
def test_a_plain_mean_takes_no_outer_step_and_resets_the_velocity_of_its_part(sent):
    rule, weights = WeightRule(full(0), OuterStep(0.5, 0.5)), full(0)
    rule.apply(weights, WHOLE, Sent.DIFFERENCES, full(4), None)
    rule.apply(weights, Slice(1, 2), sent, np.float32([7]), None)
    assert weights.tolist() == [3, 7, 3] and rule.vectors()["velocity"].tolist() == [-4, 0, -4]
