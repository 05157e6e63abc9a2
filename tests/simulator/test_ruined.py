"""Nobody adopts ruined weights. The simulator itself fails if a host holds any that are not its own."""

import numpy as np
import pytest

from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs import final_weights
from launch.placement import SavedWorker, checkpoints_of
from peers.errors import AbsentError, DisagreementError
from peers.vectors.divergence import Health
from tests.simulator.host import MAX_WEIGHT
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.simulation import Simulation
from tests.simulator.test_workers import LEADER, REDUCED, STREAM, WEIGHTS

pytestmark = pytest.mark.slow
PLAIN, PARTS = {"route": "direct"}, {"route": "direct", "parts": 2, "slack": 1}
LOOPS = [PLAIN, PLAIN | {"slack": 2}, REDUCED, REDUCED | {"slack": 1}, PARTS, PARTS | REDUCED]
GRADIENTS = {"name": "partial_exchange", "exchange": "gradients", "parts": 2, "slack": 1, "own": "lookahead"}
with_both_kinds = pytest.mark.parametrize("kind", ["nan", "diverge"])


def run(options, step_s, *faults, last_round=None, folder=None):
    bus = {"norm_gate": 0, "begin_with": 1}
    faults = [Fault(*one) for one in faults]
    return Simulation(Scenario(options, step_s, faults, last_round=last_round, bus=bus)).run(folder).hosts


def are_sound(hosts):
    return all(host.outcome == "finished" and np.abs(host.weights).max() < MAX_WEIGHT for host in hosts)


@pytest.mark.costly(in_ci=2)
@with_both_kinds
@pytest.mark.parametrize("options", [*LOOPS, STREAM, LEADER, GRADIENTS], ids=str)
def test_more_work_wins_no_contest_with_ruined_weights(options, kind):
    faults = (8, "partition", (0,), 30), (25, kind, (0,))
    hosts = run(options, (0.4, 1), *faults, last_round=32 if "name" in options else None)
    assert are_sound(hosts)


@pytest.mark.costly(in_ci=4)
@with_both_kinds
@pytest.mark.parametrize("options", LOOPS, ids=str)
def test_a_restarted_worker_keeps_its_checkpoint_if_its_only_peer_is_ruined(options, kind):
    hosts = run(options, (0.5, 0.5), (16, "restart", (1,), 30), (30, kind, (0,)))
    assert are_sound(hosts) and [host.joins for host in hosts] == [1, 0]


def test_a_lone_leader_leaves_out_its_own_exploded_answer():
    lone, _ = run(LEADER, (0.5, 0.5), (8, "kill", (1,)), (25, "diverge", (0,)), last_round=16)
    assert np.abs(lone.weights).max() < MAX_WEIGHT and sum("is void" in line for line in lone.lines) == 1


def test_a_worker_without_a_checkpoint_refuses_to_join_a_ruined_one():
    _, joiner = run(PLAIN, (0.5, 0.5), (16, "wipe", (1,), 30), (30, "nan", (0,)), last_round=40)
    assert isinstance(joiner.outcome, AbsentError) and "diverged" in str(joiner.outcome)


def test_a_joiner_checks_the_state_of_a_helper_that_does_not_check_itself(monkeypatch):
    monkeypatch.setattr(Health, "inspect", lambda *_: None)
    _, *others = run(PLAIN, (0.5,) * 3, (8, "nan", (0,)), (16, "restart", (1,), 12), last_round=25)
    assert are_sound(others) and any("NaN" in line for line in others[0].lines)


@with_both_kinds
@pytest.mark.parametrize("options", [PLAIN, PARTS | REDUCED], ids=str)
def test_a_ruined_checkpoint_with_more_work_is_not_resumed(options, kind):
    faults = (8, "partition", (0,), 40), (25, kind, (0,)), (45, "blackout", (0,), 10)
    assert are_sound(run(options | {"max_workers": 3}, (0.4, 1), *faults))


def test_a_whole_worker_resumes_from_its_last_sound_checkpoint(tmp_path):
    ruined, _ = run(WEIGHTS, (0.5, 0.5), (24, "kill", (1,)), (45, "diverge", (0,)), last_round=30, folder=tmp_path)
    assert ruined.has_reported_ruin
    assert max(checkpoints_of(tmp_path / "w0")) == 30 > max(SavedWorker.read(tmp_path, tmp_path / "w0").steps)
    assert are_sound(run(WEIGHTS, (0.5, 0.5), (1, "hang", (0,)), last_round=32, folder=tmp_path))


def test_an_unmarked_checkpoint_with_nan_is_not_resumed(tmp_path):
    run(WEIGHTS, (0.5, 0.5), last_round=12, folder=tmp_path)
    checkpoints = Checkpoints(tmp_path / "w0/checkpoints", keep=9, log=print)
    saved = checkpoints.load(12)
    saved.model.update({name: one * np.nan for name, one in saved.model.items()})
    checkpoints.save(saved)
    assert are_sound(run(WEIGHTS, (0.5, 0.5), last_round=20, folder=tmp_path))


@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("step_s", [(0.4, 1), (1, 0.4)], ids=["ends first", "ends last"])
@pytest.mark.parametrize("options", [PARTS, STREAM], ids=["loop", "worker"])
def test_ruined_weights_lose_the_final_comparison(options, step_s, tmp_path):
    faults = (8, "partition", (0,), 65), (25, "diverge", (0,))
    ruined, sound = run(options, step_s, *faults, last_round=20, folder=tmp_path)
    assert np.abs(sound.weights).max() < MAX_WEIGHT and not isinstance(sound.outcome, DisagreementError)
    if step_s[0] == 1:
        assert isinstance(ruined.outcome, DisagreementError) or np.array_equal(ruined.weights, sound.weights)
    elif options is STREAM:
        assert final_weights.disagreement(tmp_path).endswith("w1")
