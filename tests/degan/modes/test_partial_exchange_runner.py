"""The runner of partial exchange beside a real peer on the memory bus: begin, join, stop, end, and what it loads."""

import itertools
import threading

import numpy as np
import pytest
import torch

import degan.settings
from degan.core.runtime.checkpoint_lag import checkpoint_lag, kept_checkpoints
from degan.core.runtime.connect import agreed_values, fingerprint
from degan.training.gan.gan_pair import GanPair
from peers.bus.states import post_state
from peers.errors import BusError, LeaseExpiredError, MessageError, StalledError
from tests.degan.modes.test_partial_exchange_mode import RATES, SHAPE, close, experiment
from tests.support import fleets
from tests.support.learner_views import counters_of, unlabelled
from tests.support.memory_bus import MemoryHub
from tests.support.runners import new_runner

REAL = unlabelled(torch.zeros(4, *SHAPE))
EXACT = {"parts": 1, "slack": 0, "codec": "raw"}


def weights(runner):
    pair = runner.context.learner
    return pair.parameters((0, pair.size)).copy()


def step(runner, number):
    return runner.step(number, lambda: REAL, is_sync_point=False)


def together(*jobs):
    return fleets.in_threads(list(jobs))


class Run:
    """The incarnations of some workers on one hub."""

    def __init__(self, workers, **mode):
        self.settings, self.hub = experiment(workers, **EXACT | mode), MemoryHub()
        self.runners, self.lines = [], []

    def new(self, worker, **context):
        others = tuple(peer for peer in range(self.settings.workers) if peer != worker)
        bus = self.hub.bus(worker, others, f"life-{len(self.runners)}")
        pair = GanPair(self.settings, SHAPE, worker, torch.device("cpu"))
        self.runners.append(new_runner(self.settings, pair, bus, log=self.lines.append, **context))
        return self.runners[-1]

    def begun(self, **context):
        """All workers at step 0; `context` is for worker 0."""
        runners = [self.new(0, **context), *map(self.new, range(1, self.settings.workers))]
        assert not any(together(*(lambda one=one: one.begin([], {}, None) for one in runners)))
        return runners

    def lease(self, worker):
        return self.hub.leases[worker][0]


@pytest.fixture
def run_of():
    runs = []
    yield lambda workers=2, **mode: runs.append(Run(workers, **mode)) or runs[-1]
    fleets.close([runner for run in runs for runner in run.runners])


def sends(runner, vector):
    """Let a worker's algorithm agree on this vector in the place of its weights; returns the list of its results."""
    algorithm, results = runner.driver.algorithm, []
    algorithm.step = lambda: results.append(algorithm.agree(vector.copy()))
    return results


@pytest.mark.parametrize(
    ("overrides", "lag", "kept"),
    [
        (["mode.slack=2", "run.checkpoint_every=1"], 3, 4),
        (["mode.slack=4", "run.checkpoint_every=2"], 6, 4),
        (["mode.slack=2", "run.checkpoint_every=7", "run.keep_checkpoints=1"], 7, 2),
        (["mode.slack=2", "run.checkpoint_every=20", "run.keep_checkpoints=1"], 0, 1),
        (["mode.slack=0", "run.checkpoint_every=1"], 0, 3),
    ],
)
def test_workers_keep_enough_checkpoints_to_have_one_in_common(overrides, lag, kept):
    settings = degan.settings.load("smoke", ["run.evaluate_every=10", "run.snapshot_every=0", *overrides])
    assert (checkpoint_lag(settings), kept_checkpoints(settings)) == (lag, kept)


# --- beginning ------------------------------------------------------------------------------------


@pytest.mark.parametrize("updates", ["simultaneous", "alternating"])
def test_a_restarted_worker_loads_its_checkpoint_and_replays_its_peer_from_there(run_of, updates):
    run = run_of(updates=updates, slack=2)
    first, second = run.begun()
    together(*(lambda one=one: (step(one, 1), one.synchronise(1)) for one in (first, second)))
    arrays, values = second.state()
    # It crashes, so its lease stays.
    second.bus.release_lease = lambda: None
    second.close()
    step(first, 2)

    again, loaded = run.new(1), []
    again.bus.may_take_over = True
    assert again.begin([1], values, lambda number: loaded.append(number) or (arrays, values)) == 1
    assert loaded == [1] and "replays at step 1 with worker 0" in run.lines


@pytest.mark.slow
def test_every_header_has_the_fingerprint_of_the_agreed_settings(run_of):
    marks = []
    for slack in (1, 1, 2):
        run = run_of(slack=slack)
        first, _ = run.begun()
        step(first, 1)
        first.state()
        marks.append(fingerprint(agreed_values(run.settings, first.context.learner, {})))
        headers = [header for _, header, _ in run.hub.streams[0, first.bus.incarnation, -1].entries]
        assert headers and all(marks[-1] in header for header in headers)
    assert marks[0] == marks[1] != marks[2] and len(marks[0]) == 8 and any(marks[0])


def helper_after_two_steps(run):
    """Worker 0, whose peer has left at once."""
    helper, gone = run.begun()
    gone.leave(is_together=False)
    gone.close()
    for number in (1, 2):
        step(helper, number)
    return helper


@pytest.mark.parametrize("updates", ["simultaneous", "alternating"])
def test_a_joiner_stands_at_the_step_of_its_helper_with_its_state(run_of, updates):
    run = run_of(updates=updates)
    helper, joiner, joined = helper_after_two_steps(run), run.new(1), []

    def serve():
        while not joined:
            with run.hub.changed:
                run.hub.changed.wait(0.01)
            helper.serve(2)

    def join():
        try:
            return joiner.begin([], {}, None)
        finally:
            joined.append(True)

    assert together(join, serve)[0] == 2
    np.testing.assert_array_equal(weights(joiner), weights(helper))
    assert counters_of(joiner.context.learner) == counters_of(helper.context.learner)
    assert (run.lease(1).phase, run.lease(1).step) == ("training", 2)


def join_with_checkpoint(helper, joiner, load):
    is_done = threading.Event()

    def serve():
        for number in itertools.count(3):
            if is_done.wait(0.01):
                return
            step(helper, number)

    def join():
        try:
            joiner.begin([1], {}, load)
        finally:
            is_done.set()
            joiner.leave(is_together=False)

    together(join, serve)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "history", "keeps_own"),
    [
        ({}, "sound", True),
        ({"slack": 1, "local_time_s": 0.001}, "sound", True),
        ({"route": "all_reduce"}, "sound", True),
        ({"exchange": "gradients"}, "sound", False),
        ({}, "diverged", False),
        ({}, "not finite", False),
    ],
)
def test_a_joiner_with_a_checkpoint_is_sent_no_optimiser_state(run_of, monkeypatch, mode, history, keeps_own):
    run, posted = run_of(**mode), set()
    helper, joiner = helper_after_two_steps(run), run.new(1)
    pair, saved = joiner.context.learner, np.inf if history == "not finite" else 7.0
    moments = {name: np.full(size, saved, np.float32) for name, size in pair.sizes.items() if "exp_avg" in name}
    if history == "diverged":
        joiner.meeting.history.growth.note_diverged({})

    def post(bus, layout, board, number, vectors, *rest, **named):
        posted.update(vectors)
        post_state(bus, layout, board, number, vectors, *rest, **named)

    monkeypatch.setattr("peers.membership.join.post_state", post)
    join_with_checkpoint(helper, joiner, lambda number: pair.load(moments, {"generator": 1, "discriminator": 1}))

    assert posted >= pair.sizes.keys() - moments.keys()
    assert posted & moments.keys() == (set() if keeps_own else moments.keys())
    assert all((pair.view(name) == saved).all() == keeps_own for name in moments)
    assert (counters_of(pair)["generator"] == 1) == keeps_own and counters_of(pair)["applied"] > 2


@pytest.mark.parametrize("codec", ["raw", "sign"])
def test_the_shared_weights_of_a_lone_workers_checkpoint_are_its_own(run_of, codec):
    (alone,) = run_of(1, parts=2, slack=1, codec=codec).begun()
    for number in (1, 2, 3):
        step(alone, number)
    saved = alone.state()

    run = run_of(2, parts=2, slack=1, codec=codec)
    team = [run.new(0), run.new(1)]
    for one in team:
        one.context.learner.load(*alone.context.learner.state())
    assert together(*(lambda one=one: one.begin([3], saved[1], lambda number: saved) for one in team)) == [3, 3]
    np.testing.assert_array_equal(team[0].shared_model(), weights(alone))


@pytest.mark.slow
def test_a_step_gives_the_state_to_a_joiner(run_of):
    run = run_of(slack=None)
    helper, joiner, joined = helper_after_two_steps(run), run.new(1), []

    def train():
        for number in itertools.takewhile(lambda _: not joined, itertools.count(3)):
            step(helper, number)

    def join():
        try:
            return joiner.begin([], {}, None)
        finally:
            joined.append(True)

    at = together(join, train)[0]
    assert at >= 3 and counters_of(joiner.context.learner)["applied"] == at


@pytest.mark.parametrize("error", [StalledError("x"), MessageError("malformed", "x")])
def test_a_join_that_fails_is_tried_in_another_incarnation(run_of, error):
    run = run_of()
    helper_after_two_steps(run)
    joiner = run.new(1)

    def stream(*arguments):
        raise error

    joiner.bus.stream_round = stream
    with pytest.raises(LeaseExpiredError, match="x"):
        joiner.begin([], {}, None)


def test_a_failure_of_the_heartbeat_ends_every_wait_and_is_no_failed_join(run_of):
    run = run_of()
    first, _ = run.begun()
    first.bus.renew_lease = lambda *arguments, **named: "taken"
    first.meeting.lease.leaving()
    with pytest.raises(BusError) as waited:
        first.meeting.pattern.roster.until(lambda: False, lambda: "nothing", fleets.HANG_S)
    with pytest.raises(BusError) as checked:
        first.meeting.check()
    with pytest.raises(BusError) as joined, first.meeting.joining():
        raise waited.value
    assert waited.value is checked.value is joined.value


# --- steps and stops ------------------------------------------------------------------------------


def test_after_a_step_the_lease_has_it_and_after_the_end_the_worker_is_leaving(run_of):
    run = run_of(1)
    (alone,) = run.begun()
    shown, show = [], alone.meeting.lease.show
    alone.meeting.lease.show = lambda **fields: (shown.append(fields), show(**fields))
    assert set(step(alone, 1)) == {"g_loss", "d_loss"}
    assert shown[-1]["step"] == 1
    alone.finish()
    assert shown[-1] == {"phase": "leaving"}


def test_all_stop_after_one_step_which_applies_no_part_early(run_of):
    """Under slack 1 the result of a step has the peer's part of the step before."""
    run = run_of(slack=1)
    first, second = run.begun()
    ones = np.ones_like(weights(first))
    first.ask_to_stop(0)
    results = sends(first, 0 * ones)

    def live(runner):
        for number in itertools.count(1):
            if runner is second:
                sends(second, np.float32(number) * ones)
            step(runner, number)
            if runner.is_stopping(number):
                return number

    assert together(lambda: live(first), lambda: live(second)) == [2, 2]
    assert not first.is_stopping(1) and first.is_stopping(3)
    assert [set(result.tolist()) for result in results] == [{0.0}, {0.5}]


@pytest.mark.parametrize("is_together", [True, False])
def test_the_lowest_live_worker_is_the_first_and_a_closed_one_gives_its_lease_back(run_of, is_together):
    run = run_of()
    first, second = run.begun()
    assert first.is_first() and not second.is_first() and not first.is_stopping(9)
    first.leave(is_together)
    first.close()
    assert 0 not in run.hub.leases
    with pytest.raises(BusError, match="closed"):
        first.bus.publish([(b"", b"")])
    step(second, 1)
    assert second.is_first()


# --- what is loaded -------------------------------------------------------------------------------


def test_the_agreed_weights_are_loaded_and_then_averaged_and_the_end_changes_neither(run_of):
    first, second = run_of().begun()
    pair = first.context.learner
    before = pair.ema.values.detach().numpy().copy()
    agreed = sends(second, np.full(pair.size, 0.5, np.float32))
    together(lambda: step(first, 1), lambda: step(second, 1))
    np.testing.assert_array_equal(weights(first), agreed[0])
    # In the first step the average takes 9 / 11 of the new weights.
    average = pair.ema.values.detach().numpy().copy()
    close(average, before * 2 / 11 + agreed[0][: before.size] * 9 / 11)

    sends(second, agreed[0])
    together(first.finish, second.finish)
    np.testing.assert_array_equal(weights(first), agreed[0])
    np.testing.assert_array_equal(pair.ema.values.detach().numpy(), average)


def test_alternating_updates_are_two_local_steps_and_one_exchange_of_all_weights(run_of):
    first, second = run_of(updates="alternating").begun()
    pair = first.context.learner
    border, steps, apply = pair.generator.size, [], pair.apply

    def noting(section, gradient):
        apply(section, gradient)
        steps.append((section, weights(first)))

    pair.apply, initial = noting, weights(first)
    agreed = sends(second, np.zeros(pair.size, np.float32))
    together(lambda: step(first, 1), lambda: step(second, 1))
    assert [section for section, _ in steps] == [(border, pair.size), (0, border)]
    (_, after_one), (_, after_both) = steps
    assert (after_one[:border] == initial[:border]).all() and (after_one[border:] != initial[border:]).any()
    assert (after_both[:border] != initial[:border]).any()
    close(agreed[0], after_both / 2)
    assert counters_of(pair)["applied"] == 1


def test_without_anything_left_the_end_applies_no_gradient(run_of):
    runners = run_of(exchange="gradients").begun()
    together(*(lambda one=one: step(one, 1) for one in runners))
    before = weights(runners[0])
    together(*(one.finish for one in runners))
    np.testing.assert_array_equal(weights(runners[0]), before)
    assert counters_of(runners[0].context.learner)["applied"] == 1 and runners[0].stats()["dropped"] == {}


@pytest.mark.parametrize("ends", [False, True])
def test_a_combined_gradient_that_is_no_number_is_not_applied(run_of, ends):
    (alone,) = run_of(1, exchange="gradients").begun()
    before, exchange = weights(alone), alone.meeting.pattern
    exchange.exchange = exchange.finish = lambda values, *rest: np.add(values, np.nan, out=values)
    alone.finish() if ends else step(alone, 1)
    np.testing.assert_array_equal(weights(alone), before)
    assert counters_of(alone.context.learner)["applied"] == 0 and alone.stats()["dropped"] == {"not_finite": 1}


@pytest.mark.parametrize("updates", ["simultaneous", "alternating"])
def test_an_attacker_sends_the_attack_in_place_of_its_step_and_does_not_run_away(run_of, updates):
    attacker, peer = run_of(updates=updates).begun(attack=lambda change: -3 * change)
    before, pair = weights(attacker), attacker.context.learner
    is_huge = np.arange(pair.size) % 2 == 1
    agreed = sends(peer, np.where(is_huge, np.float32(4e6), before))
    together(lambda: step(attacker, 1), lambda: step(peer, 1))

    # The mean is half of the attack away from the start, and Adam's first step moves a weight by at most its rate.
    honest = (before - agreed[0]) * 2 / 3
    rates = np.where(np.arange(pair.size) < pair.generator.size, *RATES)
    moved = np.abs(np.where(is_huge, weights(attacker) - before, honest))
    assert (moved < 1.01 * rates).all()
    for part in (is_huge, ~is_huge):
        assert np.isclose(moved, rates, rtol=1e-2)[part].any()
    np.testing.assert_array_equal(weights(attacker)[~is_huge], agreed[0][~is_huge])
