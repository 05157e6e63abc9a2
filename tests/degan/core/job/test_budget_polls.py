"""`Budget` with stand-ins for the workers: an estimate that is open while they train, and what a joiner is told."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import degan.settings
from degan.core.job.budget import Budget
from degan.storage.artifacts.checkpoints import Checkpoint
from degan.training.optim.run_length import RunLength
from peers.types import Lease, MembershipView
from tests.support.fleets import in_threads
from tests.support.memory_bus import still_hub


class Side:
    """A worker whose step takes a second, and draws `batch` of its 1,000 samples."""

    def __init__(self, settings, hub, worker, batch=1):
        bus = hub.bus(worker, (1 - worker,))
        bus.acquire_lease(Lease(worker, "1", "host", 1, "", phase="training"), 10, bool)
        self.settings, self.batch, self.step = settings, batch, 0
        self.workload = SimpleNamespace(settings=settings, worker=worker, drawn=0, samples=1000)
        view = MembershipView((1 - worker,), (), False)
        self.mode = SimpleNamespace(bus=bus, length=RunLength.at_start(settings.run), company=lambda: view)
        self.budget = Budget(self.workload, self.mode, print, lambda: False, now=lambda: self.step)

    def train(self, until=10**9):
        while self.step < min(until, self.mode.length.last):
            self.step += 1
            self.workload.drawn += self.batch
            self.budget.update(self.step)

    def checkpoint(self):
        return Checkpoint(self.step, {}, {}, self.budget.values(self.step), degan.settings.agreed(self.settings))

    def begin(self, step=0, checkpoint=None):
        self.step, self.workload.drawn = step, step * self.batch
        if checkpoint is not None:
            self.budget.load(checkpoint, float(checkpoint.step))
        self.budget.begin(step)


def pair(*overrides):
    settings, hub = degan.settings.load("smoke", ["peers=2", *overrides]), still_hub()
    return [Side(settings, hub, 0, batch=1), Side(settings, hub, 1, batch=3)]


def together(sides, act):
    in_threads([lambda side=side: act(side) for side in sides], timeout_s=60)


@pytest.fixture
def before_an_estimate():
    """Two workers, whose epoch has 500 steps, one step before a report."""
    sides = pair("run.epochs=1", "run.steps=null")
    together(sides, Side.begin)
    together(sides, lambda side: side.train(63))
    assert sides[0].mode.length.due == 64 and sides[0].mode.length.lag > 1
    yield sides
    for side in sides:
        side.budget.close()


def test_a_worker_trains_on_before_its_peer_has_reported(before_an_estimate):
    fast, slow = before_an_estimate
    length = fast.mode.length
    assert not fast.budget.is_sync_point(64)
    fast.train(64 + length.lag - 1)
    assert fast.mode.length == length

    together([fast, slow], lambda side: side.train(64 + length.lag))
    assert fast.mode.length == slow.mode.length and fast.mode.length.step == 64
    assert fast.mode.length.epochs == pytest.approx(64 * 4 / 2000)


def test_an_estimate_that_was_open_at_a_stop_is_made_at_the_resume(before_an_estimate):
    together(before_an_estimate, lambda side: side.train(66))
    saved = [side.checkpoint() for side in before_an_estimate]
    resumed = pair("run.epochs=1", "run.steps=null")
    together(resumed, lambda side: side.begin(66, saved[side.workload.worker]))

    together([*before_an_estimate, *resumed], Side.train)
    assert resumed[0].mode.length == resumed[1].mode.length == before_an_estimate[0].mode.length
    assert resumed[0].step == 500


@pytest.mark.parametrize("limit", ["run.steps={}", "run.epochs={}e-2"])
def test_a_joiner_learns_when_the_two_stages_have_begun_again(limit):
    model = "model={name: projected, image_size: 128, two_stages: true}"
    first = pair(model, "run.steps=999", limit.format(10))
    together(first, Side.begin)
    together(first, Side.train)

    member, joiner = pair(model, "run.steps=999", limit.format(30))
    end = first[0].step
    member.begin(end, first[0].checkpoint())
    joiner.begin(end)
    assert joiner.mode.length == member.mode.length
    assert joiner.mode.length.progress(joiner.settings.optimiser, end + 1) == 0

    # The extension is interrupted.
    again, _ = pair(model, "run.steps=999", limit.format(30))
    again.begin(end, member.checkpoint())
    assert again.mode.length == member.mode.length


def test_a_raised_limit_that_adds_no_step_is_a_warning():
    first = pair("run.steps=10", "run.epochs=1")
    together(first, Side.begin)
    together(first, Side.train)

    side, _ = pair("run.steps=10", "run.epochs=2")
    side.begin(10, first[0].checkpoint())
    warnings = []
    side.budget.check_extended(10, warnings.append)
    assert len(warnings) == 1 and "raise run.steps" in warnings[0]


def test_a_checkpoint_has_the_planned_lengths():
    planned = replace(degan.settings.load("smoke", ["peers=2"]), recipe_minutes=2.0, recipe_steps=10)
    assert Side(planned, still_hub(), 0).budget.values(0) == {"recipe_minutes": 2.0, "recipe_steps": 10}
