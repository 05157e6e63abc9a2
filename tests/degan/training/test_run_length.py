"""The estimate of a run's last step, and the schedule that follows it."""

import math

import numpy as np
import pytest
from msgspec.structs import replace

import degan.settings
from degan.training.optim import schedule
from degan.training.optim.run_length import RunLength, Spent


def settings_with(*overrides):
    return degan.settings.load("smoke", ["run.steps=1000000", "optimiser.schedule=linear", *overrides])


def play(settings, step_s, shards=(100,), batch=4, earlier=None, stop=math.inf):
    """The final length, and each step's rate share and end time; and the number of estimates.

    Args:
        earlier: the result of the part of the run that is resumed.
    """
    length = RunLength.at_start(settings.run)
    shares, times_s, estimates = [], [0.0], 0
    if earlier:
        length = earlier[0].resumed(settings, len(earlier[1]))
        shares, times_s = list(earlier[1]), [0.0, *earlier[2]]
    while (step := len(times_s)) <= min(length.last, stop):
        shares.append(length.rate_share(settings.optimiser, step))
        times_s.append(times_s[-1] + step_s(step))
        if (due := length.due) and step == due + length.lag:
            # Later workers have joined later, so their clocks are behind.
            drawn = batch * (due - length.step)
            spent = [Spent(n, times_s[due] / (1 + n), drawn, size, may_lag=True) for n, size in enumerate(shards)]
            length = length.after(due, spent, settings.optimiser.warm_up)
            estimates += 1
    return length, shares, times_s[1:], estimates


@pytest.mark.parametrize("seed", range(12))
def test_epochs_have_the_steps_and_the_rates_of_a_counted_run(seed):
    random = np.random.default_rng(seed)
    shards, batch = random.integers(5, 400, random.integers(1, 5)).tolist(), int(random.integers(1, 40))
    epochs, warm_up = random.choice([0.01, 0.5, 1, 7]), random.choice([0, 3, 30])
    settings = settings_with(f"run.epochs={epochs}", f"optimiser.warm_up={warm_up}")
    steps = math.ceil(epochs * sum(shards) / (batch * len(shards)))

    length, shares, _, _ = play(settings, lambda step: 1, shards, batch)
    assert shares == [schedule.share(settings.optimiser, step, steps) for step in range(1, steps + 1)]
    assert length.limit == "run.epochs"


SPEEDS = {
    "even": lambda step: 0.2,
    "a slow first step": lambda step: 40 if step == 1 else 0.2,
    "a fast warm start": lambda step: 0.05 if step <= 50 else 0.2,
    "evaluations": lambda step: 0.2 + 10 * (step % 250 == 0),
    "slower": lambda step: 0.2 if step < 1000 else 0.6,
    "faster": lambda step: 0.4 if step < 500 else 0.2,
}


@pytest.mark.parametrize("speed", SPEEDS)
def test_minutes_end_in_time_and_the_rates_follow_the_clock(speed):
    settings = settings_with("run.minutes=10", "run.epochs=1e5")
    length, shares, times_s, estimates = play(settings, SPEEDS[speed], (100, 30))
    assert times_s[-1] == pytest.approx(600, rel=0.02) and length.limit == "run.minutes" and estimates < 25
    assert 0 < shares[-1] < 0.01
    errors = np.abs(np.array(shares) - (1 - np.array(times_s) / 600))
    assert errors.max() < 0.3 and errors.mean() < 0.04
    # A worker that replays its steps has only the newest estimate.
    assert shares == [length.rate_share(settings.optimiser, step + 1) for step in range(len(shares))]


def test_a_first_step_of_half_the_budget_does_not_end_the_run():
    _, _, times_s, _ = play(settings_with("run.minutes=1"), lambda step: 35 if step == 1 else 0.1)
    assert times_s[-1] == pytest.approx(60, rel=0.03)


def test_the_first_limit_ends_the_run():
    length, *_ = play(settings_with("run.minutes=10", "run.steps=70"), lambda step: 1)
    assert (length.last, length.limit) == (70, "run.steps")


def test_a_resume_keeps_the_length_unless_a_limit_changes():
    settings = settings_with("run.minutes=1")
    length, *_ = play(settings, lambda step: 1)
    assert length.resumed(settings, 60) == length and length.last == 60
    assert length.resumed(settings_with("run.minutes=3"), 60).last == 180
    assert length.resumed(settings_with("run.minutes=0.5"), 60).last == 60
    assert length.resumed(settings_with("run.steps=99"), 60).last == 99


def test_no_estimate_lags_beside_a_worker_without_a_poll():
    length, *_ = play(settings_with("run.minutes=10"), lambda step: 0.2, stop=100)
    lags = [length.after(length.due, [Spent(0, 50, 9, 9, True), Spent(1, 50, 9, 9, may)], 0).lag for may in (1, 0)]
    assert lags[0] > 0 == lags[1]


@pytest.mark.parametrize(
    ("minutes", "more", "step_s"), [(10, 20, 0.2), (600, 10, 0.6), (600, 10, 0.05), (10, 0.01, 0.2)]
)
def test_an_extension_takes_its_minutes_also_on_other_machines(minutes, more, step_s):
    first = play(settings_with(f"run.minutes={minutes}"), lambda step: 2 if step < 100 else 0.2)
    total = first[2][-1] / 60 + more
    _, shares, times_s, _ = play(settings_with(f"run.minutes={total}"), lambda step: step_s, earlier=first)
    assert len(shares) > len(first[1]) and times_s[-1] - first[2][-1] == pytest.approx(60 * more, rel=0.03, abs=0.3)


def in_two_stages(limit):
    model = "model={name: projected, image_size: 128, two_stages: true}"
    return settings_with(model, "optimiser.schedule=two_stages", limit)


def second_stage(settings, length, steps):
    return [step for step in steps if length.progress(settings.optimiser, step) >= schedule.SECOND_STAGE]


@pytest.mark.parametrize("key", ["run.steps={}00", "run.minutes={}"])
def test_each_extension_runs_both_stages_in_the_added_time(key):
    # A minute has 100 steps.
    played = play(in_two_stages(key.format(10)), lambda step: 0.6)
    for before, total in [(1000, 30), (3000, 35)]:
        settings = in_two_stages(key.format(total))
        interrupted = play(settings, lambda step: 0.6, earlier=played, stop=before + 350)
        played = length, shares, *_ = play(settings, lambda step: 0.6, earlier=interrupted)

        steps = second_stage(settings, length, range(before + 1, length.last + 1))
        assert steps[0] == pytest.approx(before + 0.6 * (100 * total - before), abs=3)
        assert steps == list(range(steps[0], length.last + 1)) and length.last == pytest.approx(100 * total, abs=2)
        assert shares[before] == schedule.RESTART_FACTOR and shares[before + 120] == 1


def test_a_first_stage_that_is_not_over_only_gets_longer():
    length, *_ = play(in_two_stages("run.steps=100"), lambda step: 1, stop=40)
    settings = in_two_stages("run.steps=200")
    assert second_stage(settings, length.resumed(settings, 40), range(1, 201))[0] == 121


def test_a_limit_that_does_not_end_the_run_restarts_no_stage():
    length, *_ = play(in_two_stages("run.minutes=1"), lambda step: 1, stop=50)
    settings = in_two_stages("run.minutes=1")
    settings = replace(settings, run=replace(settings.run, steps=2000000))
    assert length.resumed(settings, 50).segments == length.segments


def test_the_estimate_of_another_side_keeps_the_rates_of_the_lag():
    settings = settings_with("run.minutes=10")
    own, *_ = play(settings, lambda step: 0.2, stop=100)
    other, *_ = play(settings, lambda step: 0.5, stop=400)
    adopted = own.followed_by(other, 0)
    steps = range(1, own.due + own.lag + 1)
    assert own.lag and adopted.last == other.last != own.last
    assert [adopted.rate_share(settings.optimiser, step) for step in steps] == [
        own.rate_share(settings.optimiser, step) for step in steps
    ]
    assert own.followed_by(adopted, 0) == adopted
