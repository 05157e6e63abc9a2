"""The simulation of `benchmarks.more_workers.gan_speed` has the weights of real workers, and the times of its link."""

import numpy as np
import pytest
import torch

import degan
import degan.settings
from benchmarks import ROOT
from benchmarks.more_workers.gan_speed import results, runs, timeline
from benchmarks.more_workers.gan_speed.team import Team
from degan.datasets import load
from degan.settings import dotted, recipes
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.training.optim import schedule
from peers.doctor.link import Link
from tests.support.plans import Speed, images

UPDATES = recipes.EXCHANGES["update_parts"] | recipes.SOAP | recipes.ALTERNATING


@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [
        recipes.EXCHANGES["gradient_parts"] | recipes.ALTERNATING | {"mode.lookahead_scale": 0.58},
        UPDATES,
        # Each of these passes has one step.
        UPDATES | {"mode.parts": 2, "mode.slack": 1, "mode.local_time_s": 1e-6},
    ],
)
def test_the_team_has_the_weights_of_real_workers(tmp_path, exchange):
    values = exchange | {"optimiser.schedule": "linear"}
    values |= {"discriminator_steps": 2, "data.flip": True}
    values["run"] = {"steps": 8, "checkpoint_every": 7, "evaluate_every": 0, "snapshot_every": 0}
    blocks = dotted.with_values(degan.settings.parse(degan.settings.dump(degan.settings.load("smoke"))), values)
    degan.train(blocks, out=tmp_path, processes=False)

    settings = degan.settings.build(blocks)
    team = Team(settings, load(settings.data, settings.image_size, "train"))
    for step in range(1, 8):
        team.step(schedule.share(settings.optimiser, step, 8))
    real = Checkpoints(tmp_path / "w2" / "checkpoints", 1).load(7).model
    torch.testing.assert_close(team.workers[2].learner.live_tensors(), real, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("part_bytes", "slack", "step_s"), [(10, 1, 0.2), (10, 0, 0.28), (100, 1, 0.4), (100, 2, 0.35)]
)
def test_a_slack_hides_the_delay_but_not_the_bytes(monkeypatch, part_bytes, slack, step_s):
    monkeypatch.setattr(timeline, "TRANSPORT_S", 0)
    clock = timeline.SspClock(4, slack, Link(0.1, 1000))
    for _ in range(20):
        before_s = clock.now_s
        clock.advance(np.full(4, 0.2), part_bytes)
    assert clock.now_s - before_s == pytest.approx(step_s)


def test_all_rivals_have_the_recipes_optimiser_and_ddp_sends_no_discriminator(monkeypatch, tmp_path):
    monkeypatch.setattr(runs, "inspected", lambda options: (images(200), None))
    monkeypatch.setattr(runs, "ReferenceStopwatch", lambda *given: Speed())
    settings = {name: runs.settings_of(tmp_path, one, {}) for name, one in runs.CONTESTANTS.items()}
    assert {one.optimiser.algorithm for one in settings.values()} == {"soap"}
    assert [one.workers for one in settings.values()] == [1, 2, 4, 8, 4, 4]
    assert [name for name, one in settings.items() if one.has_local_discriminator] == ["ddp_near", "ddp_home"]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        # The lone worker has the levels 1, 3 and 5 after 2, 4 and 8 minutes.
        ([1, 2, 4, 5], "1.6 to 2.0 (3 of 3)"),
        ([0, 2, 3, 2], "1.3 to 1.3 (2 of 3)"),
        # Nothing is assumed about the time before the first measurement.
        ([9, 9, 9, 9], "2.0 to 8.0 (3 of 3)"),
        ([0, 0, 0, 0], "none of 3"),
    ],
)
def test_the_speed_up_is_a_range_over_the_lone_workers_improvements(values, expected):
    lone = results.Curve(np.array([2, 4, 6, 8]), np.array([1, 3, 2, 5]))
    assert results.speed_up(lone, results.Curve(np.array([1, 2, 3, 4]), np.array(values))) == expected


def test_the_manual_has_the_table_of_the_stored_races():
    assert results.table(results.read()) in (ROOT / "docs" / "results.md").read_text(encoding="utf-8")
