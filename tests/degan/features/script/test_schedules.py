"""A site that has missed rounds, against one that has trained in all of them."""

import pytest
import torch
from torch.optim import lr_scheduler as schedulers

from degan.features.script.iterations import Iterations
from degan.features.script.schedules import Schedules

EPOCHS = 12


def cosine(optimiser, total):
    return schedulers.CosineAnnealingLR(optimiser, total)


def warm_up(optimiser, total):
    return schedulers.LinearLR(optimiser, 0.1, total_iters=total // 4)


SCHEDULERS = {
    "step": lambda one, total: [schedulers.StepLR(one, total // 4, 0.5)],
    "cosine": lambda one, total: [cosine(one, total)],
    "lambda": lambda one, total: [schedulers.LambdaLR(one, lambda step: 1 - step / total)],
    "one cycle": lambda one, total: [schedulers.OneCycleLR(one, 1.0, total_steps=total)],
    "restarts": lambda one, total: [schedulers.CosineAnnealingWarmRestarts(one, total // 3)],
    "sequential": lambda one, total: [
        schedulers.SequentialLR(one, [warm_up(one, total), cosine(one, total)], [total // 4])
    ],
    "chained": lambda one, total: [schedulers.ChainedScheduler([warm_up(one, total), cosine(one, total)])],
    "two": lambda one, total: [schedulers.ExponentialLR(one, 0.9), schedulers.CosineAnnealingLR(one, total, 0.01)],
}


class Site:
    """Records the rate and momentum of each optimiser step, by epoch."""

    def __init__(self, make, per_epoch=1):
        self.optimiser = torch.optim.SGD([torch.zeros(1)], lr=1.0, momentum=0.9)
        self.per_epoch, self.kept = per_epoch, make(self.optimiser, EPOCHS * per_epoch)
        self.warnings, self.rates, self.passes = [], {}, 0
        self.schedules = Schedules([self.optimiser, *self.kept], Iterations(), self.warnings.append)

    def train(self, epochs, may_repeat=True):
        for epoch in epochs:
            self.schedules.begin(range(epoch, epoch + 1))
            self.run_pass(epoch)
            if may_repeat and self.schedules.is_misplaced():
                self.schedules.rewind()
                self.run_pass(epoch)
            self.schedules.end()
        return self.rates

    def run_pass(self, epoch):
        self.passes += 1
        self.rates[epoch] = []
        for _ in range(self.per_epoch):
            self.rates[epoch].append([self.optimiser.param_groups[0][key] for key in ("lr", "momentum")])
            self.optimiser.step()
            self.step(epoch)

    def step(self, epoch):
        for scheduler in self.kept:
            scheduler.step()


@pytest.mark.slow
@pytest.mark.parametrize("per_epoch", [1, 7])
@pytest.mark.parametrize("name", SCHEDULERS)
@pytest.mark.parametrize("epochs", [[8, 9, 10, 11], [0, 1, 7, 8, 11], [0, 1, 1, 2]])
def test_the_rates_are_those_of_a_site_that_was_always_there(name, per_epoch, epochs):
    expected = Site(SCHEDULERS[name], per_epoch).train(range(EPOCHS))
    site = Site(SCHEDULERS[name], per_epoch)
    assert site.train(epochs) == {epoch: expected[epoch] for epoch in epochs}
    assert site.passes == len(epochs) + (epochs[0] > 0 and per_epoch > 1) and not site.warnings


def test_the_pace_outlasts_a_restart():
    whole, first, again = (Site(SCHEDULERS["lambda"], 5) for _ in range(3))
    first.train(range(2))
    again.optimiser.load_state_dict(first.optimiser.state_dict())
    again.kept[0].load_state_dict(first.kept[0].state_dict())
    again.schedules.resume(first.schedules.done, first.schedules.counts())
    assert again.train([9]) == {9: whole.train(range(EPOCHS))[9]} and again.passes == 1


def test_a_pass_that_cannot_be_repeated_is_the_only_wrong_one_unless_the_pace_is_declared():
    whole, late, declared = (Site(SCHEDULERS["cosine"], 5) for _ in range(3))
    expected = whole.train(range(EPOCHS))
    assert late.train([8, 9], may_repeat=False)[9] == expected[9] and len(late.warnings) == 1

    declared.schedules.expect(declared.kept[0], 5)
    assert declared.train([8], may_repeat=False) == {8: expected[8]} and not declared.warnings


def test_a_script_that_sets_the_position_itself_is_left_alone():
    class SetsPosition(Site):
        def step(self, epoch):
            self.kept[0].step(epoch + 0.5)

    site = SetsPosition(SCHEDULERS["restarts"])
    site.train([9])
    assert site.passes == 1 and not site.warnings


class WithoutCount(schedulers.LRScheduler):
    def __init__(self, optimiser):
        self.optimizer = optimiser


class WithOwnCount(schedulers.LRScheduler):
    def step(self):
        self.count = getattr(self, "count", 0) + 1


@pytest.mark.parametrize(
    ("make", "said"),
    [
        (lambda one, total: [WithoutCount(one)], "WithoutCount"),
        (lambda one, total: [WithOwnCount(one)], "WithOwnCount"),
        (lambda one, total: [schedulers.ReduceLROnPlateau(one)], "ReduceLROnPlateau"),
        (lambda one, total: [cosine(one, total)], "does not step evenly"),
        (lambda one, total: [cosine(one, total)][:0], "not in keep"),
    ],
)
def test_a_position_that_cannot_be_known_gets_one_warning(make, said):
    class NeverSteps(Site):
        def step(self, epoch):
            pass

    site = NeverSteps(make)
    site.train([4, 8])
    assert len(site.warnings) == 1 and said in site.warnings[0]


@pytest.mark.parametrize(("steps", "expected"), [(None, ("epoch", 9)), (4, ("update", 9))])
def test_a_scheduler_that_takes_its_position_as_an_argument_gets_the_scripts_number(steps, expected):
    class LikeTimm:
        t_in_epochs = steps is None

        def step(self, epoch):
            self.position = "epoch", epoch

        def step_update(self, updates):
            self.position = "update", updates

    scheduler = LikeTimm()
    Schedules([scheduler], Iterations(range(1, 20), steps)).begin(range(8, 9))
    assert scheduler.position == expected


def joining(site, helper):
    site.schedules.adopt(helper.schedules.describe(helper.schedules.done, lambda obj: obj.state_dict()))
    return site


class EveryThirdPass(Site):
    def step(self, epoch):
        if epoch % 3 == 2:
            super().step(epoch)


@pytest.mark.parametrize("name", ["step", "chained", "two"])
@pytest.mark.parametrize(("before", "joined"), [(0, 2), (0, 7), (0, 8), (2, 9), (4, 10)])
def test_an_uneven_schedule_goes_to_the_helpers_position(name, before, joined):
    helper, site = EveryThirdPass(SCHEDULERS[name]), EveryThirdPass(SCHEDULERS[name])
    for one in (helper, site):
        one.schedules = Schedules([one.optimiser, *one.kept], Iterations(steps=1), one.warnings.append)
    helper.train(range(joined))
    site.train(range(before))
    rates = joining(site, helper).train(range(joined, EPOCHS))
    expected = helper.train(range(joined, EPOCHS))
    assert rates == {epoch: expected[epoch] for epoch in rates}
    assert site.passes == len(rates) and not site.warnings


@pytest.mark.parametrize(("per_epoch", "passes"), [(5, 1), (4, 2), (1, 2)])
def test_a_site_with_another_pace_than_its_helper_keeps_its_own(per_epoch, passes):
    helper, site = Site(SCHEDULERS["cosine"], 5), Site(SCHEDULERS["cosine"], per_epoch)
    helper.train(range(8))
    assert joining(site, helper).train([8])[8] == Site(SCHEDULERS["cosine"], per_epoch).train(range(9))[8]
    assert site.passes == passes and not site.warnings


def test_a_scheduler_that_follows_a_metric_takes_the_helpers_state_and_scales_its_own_rate():
    class Plateau(Site):
        def step(self, epoch):
            self.kept[0].step(1.0)

    def make(factor):
        def with_rate(optimiser, total):
            optimiser.param_groups[0]["lr"] *= factor
            return [schedulers.ReduceLROnPlateau(optimiser, factor=0.5, patience=1)]

        return with_rate

    helper, site = Plateau(make(1)), Plateau(make(2))
    helper.train(range(6))
    rates, expected = joining(site, helper).train([6, 7]), helper.train([6, 7])
    assert [rates[epoch][0][0] for epoch in (6, 7)] == [2 * expected[epoch][0][0] for epoch in (6, 7)] == [0.5, 0.25]
    assert not site.warnings
