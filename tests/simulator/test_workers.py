"""Scripted faults of whole workers under a virtual clock."""

from types import SimpleNamespace

import numpy as np
import pytest

from degan.cli.status import show
from degan.reports.assessment import assess_run
from degan.reports.sections.faults import fault_sentences
from degan.storage.artifacts.checkpoints import read
from degan.storage.runs import facts, final_weights
from degan.storage.runs.events import ActivityTracker
from degan.storage.runs.folder import read_run
from degan.storage.runs.lines import Tail
from launch.local.run import conclude
from launch.local.supervise import RunOutcome
from launch.output import Output
from launch.status.progress import ProgressBoard
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.simulation import Simulation, ViolationError
from tests.simulator.worker_host import KNOWN_STEP

pytestmark = pytest.mark.slow
STREAM = {"name": "streaming_diloco", "local_steps": 1, "parts": 2, "slack": 2}
LEADER = {"name": "federated", "local_steps": 1, "fraction": 1.0}
WEIGHTS = {"name": "partial_exchange", "exchange": "parameters", "parts": 2, "slack": 1}
GOSSIP = {"name": "gossip", "local_steps": 1, "graph": {"kind": "ring"}}
REDUCED = {"route": "all_reduce"}


def simulated(mode, *faults, folder=None, step_s=(0.5, 0.5, 0.5), last_round=25, **bus):
    scenario = Scenario(mode, step_s, [Fault(*one) for one in faults], last_round=last_round, bus=bus)
    return Simulation(scenario).run(folder).hosts


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mode", "at_s"),
    [
        (STREAM, 20),
        (LEADER, 0.1),
        (LEADER, 20),
        (LEADER | REDUCED, 0.1),
        (WEIGHTS, 20),
        (WEIGHTS | REDUCED, 0.1),
        (GOSSIP, 20),
    ],
)
def test_a_diverging_worker_is_left_out_and_reset_without_the_update_filter(mode, at_s, tmp_path):
    hosts = simulated(mode, (at_s, "diverge", (0,)), folder=tmp_path, norm_gate=0)
    assert all(host.outcome == "finished" and np.abs(host.weights).max() < 5 for host in hosts)
    assert any(worker.dropped.get("worker 0 diverged") for worker in read_run(tmp_path).workers.values())


def test_a_diverging_gradient_is_left_out_of_an_all_reduce():
    hosts = simulated({"name": "partial_exchange", "parts": 1, "slack": 1} | REDUCED, (20, "diverge", (0,)))
    assert [host.joins for host in hosts] == [1, 0, 0]


@pytest.mark.parametrize("mode", [STREAM, LEADER])
def test_the_limit_0_turns_the_check_off(mode):
    with pytest.raises(ViolationError, match="ruined"):
        simulated(mode, (5, "diverge", (0,)), norm_gate=0, divergence_limit=0)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("link", [(2, 0), (0, 1)])
def test_steps_count_once_although_a_cut_link_has_left_the_workers_with_different_references(link):
    mode = WEIGHTS | {"route": "direct", "slack": 2, "codec": "int8"}
    faults = [Fault(5.32, "cut", link, 22)]
    scenario = Scenario(mode, (0.7, 0.7, 0.6), faults, delay_s=0.05, has_known_steps=True, calm_rounds=24)
    simulation = Simulation(scenario).run()
    for host in simulation.hosts:
        assert (host.weights - host.initial)[3] / KNOWN_STEP < simulation.steps + 0.01


def test_a_lone_leaders_higher_term_does_not_erase_the_others_work():
    hosts = simulated(LEADER, (10, "partition", (2,), 40), last_round=40)
    assert [host.joins for host in hosts] == [0, 0, 1] and hosts[2].joint_with == (0, 1)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", [STREAM, LEADER])
def test_sides_that_end_apart_are_reported(mode, tmp_path, capsys):
    hosts = simulated(mode, (10, "partition", (0, 1), 300), folder=tmp_path, step_s=(0.5,) * 5, begin_with=2)
    assert [host.joint_with for host in hosts[:3]] == [(1,), (0,), (3, 4)]
    assert "w2, w3, w4 against w0, w1" in (difference := final_weights.disagreement(tmp_path))
    assert difference in next(fault_sentences(read_run(tmp_path))) and assess_run(read_run(tmp_path)).tone == "bad"
    assert final_weights.read(tmp_path / "w0").unconfirmed == (2, 3, 4)

    assert show(str(tmp_path), False, False, Output()) == 0 and difference in capsys.readouterr().out
    worker = SimpleNamespace(number=0, stats=Tail(tmp_path / "w0/stats.jsonl"), state=lambda seen: "finished")
    board = ProgressBoard(SimpleNamespace(path=tmp_path), [worker], 25)
    assert conclude("", tmp_path, board, Output(), RunOutcome(0), lambda: None) == 3


@pytest.mark.costly
def test_a_side_that_ends_later_with_less_work_takes_the_others_model(tmp_path):
    hosts = simulated(STREAM, (10, "partition", (0, 1), 110), folder=tmp_path, step_s=(1.5, 1.5, 0.5, 0.5, 0.5))
    assert [host.outcome for host in hosts] == ["finished"] * 5 and not final_weights.disagreement(tmp_path)
    taken, given_up, theirs = (
        read(tmp_path / one / "000025").model for one in ("w0/checkpoints", "w0/yielded", "w2/checkpoints")
    )
    assert all(taken[name].equal(theirs[name]) for name in theirs)
    assert not all(given_up[name].equal(theirs[name]) for name in theirs)


def test_a_broken_links_void_rounds_are_counted_and_are_no_training(tmp_path):
    simulated(STREAM, (10, "cut", (1, 2), 30), folder=tmp_path, last_round=40)
    run = read_run(tmp_path)
    shares, void = facts.time_shares(run.workers[0]), run.workers[0].last("void_rounds")
    assert void and shares["void"] / (shares["void"] + shares["training"]) == pytest.approx(void / 40, rel=0.01)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("kind", "seconds"), [("kill", 0), ("restart", 1), ("freeze", 20)])
def test_a_leader_that_fails_costs_one_round_and_returns_as_a_follower(kind, seconds, tmp_path):
    hosts = simulated(LEADER, (24, kind, (0,), seconds), folder=tmp_path, last_round=30)
    assert hosts[2].joint_with == ((1,) if kind == "kill" else (0, 1))
    record = read_run(tmp_path).workers[2]
    assert record.last("leader") == 1 and record.last("void_rounds") <= 1


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mode", "fault", "setting"),
    [
        (WEIGHTS, (9, "hang", (1,), 40), "stall_timeout_s"),
        (WEIGHTS, (9, "freeze", (1,), 20), "bus.lease_s"),
        (LEADER | {"deadline": {"ceiling_s": 10}}, (15, "hang", (1,), 14), "mode.deadline.ceiling_s"),
    ],
)
def test_the_launcher_learns_which_setting_has_dropped_a_slow_worker(mode, fault, setting, tmp_path):
    simulated(mode, fault, folder=tmp_path, last_round=16)
    trackers = [ActivityTracker(home) for home in tmp_path.glob("w?")]
    for tracker in trackers:
        tracker.update()
    assert any(setting in notice for tracker in trackers for notice in tracker.notices)


@pytest.mark.parametrize("leaders", [4, 1])
def test_rounds_wait_for_a_slow_worker_by_default(leaders, tmp_path, monkeypatch):
    """Its rounds take longer than the stall timeout, but each step shows progress."""
    # Workers that follow only one leader do not compare their models.
    monkeypatch.setattr(Scenario, "compares_weights", leaders > 1)
    mode = LEADER | {"leaders": leaders}
    hosts = simulated(mode | {"local_steps": 12}, folder=tmp_path, step_s=(0.1, 0.1, 0.1, 2.5), last_round=3)
    assert all(host.outcome == "finished" and not host.joins for host in hosts)
    leader = read_run(tmp_path).workers[0]
    assert leader.last("answered") == 4 and leader.last("late") == 0


def test_a_hung_worker_does_not_block_rounds_without_a_deadline():
    hosts = simulated(LEADER, (9, "hang", (1,), 60), last_round=16)
    assert any("made no progress" in line for line in hosts[1].lines) and hosts[0].outcome == "finished"


def test_a_second_succession(tmp_path):
    faults = (9, "kill", (0,)), (30, "kill", (2,))
    hosts = simulated(LEADER | {"leaders": [0, 2, 1]}, *faults, folder=tmp_path, step_s=(0.5,) * 4)
    assert np.array_equal(hosts[1].weights, hosts[3].weights)
    assert any("leads from" in line for line in hosts[2].lines) and read_run(tmp_path).workers[3].last("leader") == 1


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("reduce", "joins"), [("mean", [1, 1, 0]), ("median", [0, 0, 1])])
def test_with_robust_aggregation_no_single_workers_claim_of_work_is_trusted(reduce, joins):
    hosts = simulated(STREAM | {"reduce": reduce}, (10, "partition", (2,), 30), step_s=(1, 1, 0.2), last_round=50)
    assert [host.joins for host in hosts] == joins


class Unfreezing(Simulation):
    def unfreeze(self, seconds, host):
        host.drift = 1.5


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", [STREAM, STREAM | REDUCED, LEADER, LEADER | REDUCED, WEIGHTS, GOSSIP])
def test_only_a_limit_that_the_user_has_set_leaves_out_an_update_as_large_as_the_weights(mode):
    def run(**bus):
        faults = [Fault(9, "unfreeze", (1,))]
        scenario = Scenario(mode | {"slack": 0} if "slack" in mode else mode, (0.5, 0.5), faults, last_round=7)
        scenario.bus = {"norm_gate": 0} | bus
        return Unfreezing(scenario).run().hosts[0]

    default, unchecked, strict = run(), run(divergence_limit=0), run(divergence_limit=29)
    assert np.array_equal(default.weights, unchecked.weights) and not np.array_equal(strict.weights, default.weights)
    assert sum("unusually large" in line for line in default.lines) == 1


@pytest.mark.parametrize("route", ["direct", "all_reduce"])
def test_a_helpers_steps_count_no_more_than_a_bystanders(route):
    mode, faults = WEIGHTS | {"route": route, "parts": 4, "codec": "raw"}, [Fault(9, "wipe", (2,), 12)]
    scenario = Scenario(mode, (0.5,) * 3, faults, last_round=20, bus={"norm_gate": 0}, has_known_steps=True)
    joiner = Simulation(scenario).run().hosts[2]
    first, second = (joiner.weights - joiner.initial)[:2]
    assert any("joins at" in line for line in joiner.lines) and first == pytest.approx(second, rel=1e-3)


def test_the_newest_step_wins_although_an_earlier_leaver_claims_more_work():
    faults = [Fault(34, "stop_in_turn", (2, 0, 1), 2)]
    Simulation(Scenario(WEIGHTS | {"slack": 2}, (0.7, 0.6, 0.6), faults, 100813, 0.05, last_round=24)).run()
