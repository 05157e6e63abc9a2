"""The simulation of `benchmarks.more_workers.gan_speed` has the weights of real workers, and the times of its link."""

import numpy as np
import pytest
import torch

import config
import degan
from benchmarks import ROOT
from benchmarks.more_workers.gan_speed import results, runs, timeline
from benchmarks.more_workers.gan_speed.team import Team
from degan.compat import recipe_search
from degan.datasets import load
from degan.planning.plan import plan
from degan.settings import dotted, recipes
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.training import schedule
from peers.doctor.link import Link
from tests.support.plans import MACHINES, images

UPDATES = recipes.EXCHANGES["update_parts"] | recipes.SOAP | recipes.ALTERNATING


@pytest.mark.slow
@pytest.mark.parametrize(
    "exchange",
    [
        recipe_search.partitioned_gradients(3),
        UPDATES,
        # Each of these passes has one step.
        UPDATES | {"mode.parts": 2, "mode.slack": 1, "mode.local_time_s": 1e-6},
    ],
)
def test_the_team_has_the_weights_of_real_workers(tmp_path, exchange):
    values = exchange | {"optimiser.schedule": "linear"}
    values |= {"discriminator_steps": 2, "data.flip": True}
    values["run"] = {"steps": 8, "checkpoint_every": 7, "evaluate_every": 0, "snapshot_every": 0}
    blocks = dotted.with_values(config.parse(degan.settings.dump(config.load("smoke"))), values)
    degan.train(blocks, out=tmp_path, processes=False)

    settings = config.build(blocks)
    team = Team(settings, load(settings.data, settings.image_size, "train"))
    for step in range(1, 8):
        team.step(schedule.share(settings.optimiser, step, 8))
    real = Checkpoints(tmp_path / "w2" / "checkpoints", 1).load(7).model
    torch.testing.assert_close(team.workers[2].learner.live_tensors(), real, rtol=0, atol=0)


@pytest.mark.parametrize(("part_bytes", "slack", "step_s"), [(10, 1, 0.2), (10, 0, 0.28), (100, 1, 0.4)])
def test_a_slack_hides_the_delay_but_not_the_bytes(monkeypatch, part_bytes, slack, step_s):
    monkeypatch.setattr(timeline, "TRANSPORT_S", 0)
    clock = timeline.SspClock(4, slack, Link(0.1, 1000))
    for _ in range(20):
        before_s = clock.now_s
        clock.advance(np.full(4, 0.2), part_bytes)
    assert clock.now_s - before_s == pytest.approx(step_s)


@pytest.mark.parametrize("count", [32, 4000])
def test_all_rivals_have_the_recipes_optimiser_and_send_no_discriminator(monkeypatch, tmp_path, count):
    monkeypatch.setattr(runs, "survey", lambda options, has_data: plan(options, images(count), MACHINES["2 cores"]))
    settings = {name: runs.settings_of(tmp_path, one.values) for name, one in runs.CONTESTANTS.items()}
    for name in runs.RACE:
        assert settings[name].optimiser.algorithm == "soap"
        assert settings[name].has_local_discriminator == (name != "alone")


def test_the_manual_has_the_table_of_the_stored_races():
    for series in (results.SERIES, results.VARIANTS):
        assert results.table(results.read(), series) in (ROOT / "docs" / "results.md").read_text(encoding="utf-8")
