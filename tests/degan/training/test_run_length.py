"""The estimate of a run's last step, and the schedule that follows it."""

from __future__ import annotations

import math

import numpy as np
import pytest

import config
from degan.training import schedule
from degan.training.run_length import RunLength, Spent


def settings_with(*overrides):
    return config.load("smoke", ["run.steps=1000000", "optimiser.schedule=linear", *overrides])


def play(settings, step_s, shards=(100,), batch=4):
    """The final length, and each step's rate share and end time; and the number of estimates."""
    length = RunLength.at_start(settings.run)
    shares, times_s, estimates = [], [0.0], 0
    while (step := len(times_s)) <= length.last:
        shares.append(length.rate_share(settings.optimiser, step))
        times_s.append(times_s[-1] + step_s(step))
        if step == length.due:
            # Later workers have joined later, so their clocks are behind.
            drawn = batch * (step - length.step)
            spent = [Spent(n, times_s[-1] / (1 + n), drawn, size) for n, size in enumerate(shards)]
            length = length.after(step, spent, settings.optimiser.warm_up)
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
