"""Drawn and scripted faults under a virtual clock; `make simulate` draws many more."""

import os
import subprocess
import sys

import numpy as np
import pytest

from peers.averaging import PACED
from peers.errors import AbsentError, DisagreementError, PeersError, SetupError
from tests.simulator.churn import churn, goodput
from tests.simulator.ledger import COMMON
from tests.simulator.scenario import PASS_S, Fault, Scenario, draw, draw_all, draw_basic, draw_shipped
from tests.simulator.simulation import Simulation, ViolationError

STREAM = {"parts": 2, "slack": 2, "seconds": PASS_S}
# Seeds of `draw`, `draw_basic` and `draw_shipped` that have found a bug.
FOUND = [106, 131, 205, 909, 30177, 40316, 50169, 50300, 60153, 6246659]
BASIC = [112, 153, 183, 254, 334, 380, 478, 499, 1264, 1314, 1447, 1481, 2900, 2986, 3314, 3532, 3905, 4310, 5633, 9349]
SHIPPED = [(47, "none"), (77, "none")]
on_both_routes = pytest.mark.parametrize("route", ["direct", "all_reduce"])


def costly_except(seeds, *in_ci):
    """CI runs the seeds that kill the mutants."""
    return [seed if seed in in_ci else pytest.param(seed, marks=pytest.mark.costly) for seed in seeds]


def simulated(route, step_s, *faults, last_round=None, size=12, **options):
    faults = [Fault(*one) for one in faults]
    return (
        Simulation(Scenario(STREAM | options | {"route": route}, step_s, faults, last_round=last_round, size=size))
        .run()
        .hosts
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", costly_except([*range(64), *FOUND], 0, 1, 7, 12, 14, 17))
def test_the_invariants_hold(seed):
    for scenario in draw_all(seed):
        Simulation(scenario).run()


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize(("seed", "name"), [*((seed, None) for seed in range(30)), *SHIPPED])
def test_the_shipped_exchanges_keep_the_invariants(seed, name):
    Simulation(draw_shipped(seed, name)).run()


@pytest.mark.slow
@pytest.mark.parametrize("seed", costly_except(BASIC, 1314, 1447, 2900, 3532))
def test_earlier_bugs_stay_away(seed):
    Simulation(draw_basic(seed)).run()


@pytest.mark.costly
@pytest.mark.parametrize("seed", [38, 254])
def test_a_seed_replays_exactly(seed):
    first, second = (Simulation(draw(seed)).run() for _ in range(2))
    assert first.timeline == second.timeline
    assert first.scheduler.random.getstate() == second.scheduler.random.getstate()


@pytest.mark.costly
def test_a_seed_replays_in_another_process():
    command = [sys.executable, "-m", "tests.simulator", "1314"]
    first, second = (subprocess.check_output(command, env=os.environ | {"PYTHONHASHSEED": one}) for one in "12")
    assert first == second and b"is new" in first


def test_the_simulator_notices_ruined_weights():
    with pytest.raises(ViolationError, match="ruined"):
        simulated("direct", (0.5, 0.5), (10, "diverge", (0,)), divergence_limit=0)


@pytest.mark.slow
@on_both_routes
@pytest.mark.parametrize("at_s", [0.1, 50])
def test_a_diverging_worker_is_reset(route, at_s):
    hosts = simulated(route, (0.5, 0.5), (at_s, "diverge", (0,)))
    assert [host.joins for host in hosts] == [1, 0]


def test_a_diverged_worker_that_is_cut_off_during_its_reset_fails():
    healthy, diverged = Simulation(draw_basic(7946)).run().hosts
    assert healthy.outcome == "finished" and isinstance(diverged.outcome, AbsentError)


@pytest.mark.slow
@on_both_routes
def test_a_laptop_that_wakes_takes_the_others_model(route):
    hosts = simulated(route, (0.5, 0.5), (10, "suspend", (0,), 70))
    assert [host.joins for host in hosts] == [1, 0]


@pytest.mark.slow
@on_both_routes
def test_one_fast_worker_outranks_two_slow_ones(route):
    hosts = simulated(route, (1, 1, 0.2), (10, "partition", (2,), 40))
    assert [host.mean.yielded is not None for host in hosts] == [True, True, False]


@pytest.mark.slow
@on_both_routes
def test_a_worker_with_a_broken_link_is_left_out_and_says_so(route):
    *others, last = simulated(route, (0.5,) * 3, (10, "cut", (1, 2), 200), last_round=30)
    assert [host.mean.joint_with for host in others] == [(1,), (0,)]
    assert isinstance(last.outcome, AbsentError)


@pytest.mark.slow
@on_both_routes
def test_a_worker_that_wakes_after_the_end_does_not_pass_its_model_off_as_joint(route):
    hosts = simulated(route, (0.5,) * 3, (10, "suspend", (0,), 70), last_round=15)
    assert isinstance(hosts[0].outcome, DisagreementError) and hosts[1].mean.joint_with == (2,)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@on_both_routes
def test_a_guest_moves_to_another_members_redis(route):
    hosts = simulated(route, (0.5, 0.5), (5, "guest", (0,)), (30, "kill", (0,)), max_workers=3)
    assert hosts[2].mean.joint_with == (1,)


@pytest.mark.slow
@on_both_routes
def test_planned_workers_without_their_disks_join_the_newcomer(route):
    faults = (5, "newcomer", (0,)), (30, "wipe", (0,), 120), (30, "wipe", (1,), 120)
    newcomer = simulated(route, (0.5, 0.5), *faults, max_workers=3)[2]
    assert not newcomer.joins and newcomer.mean.joint_with == (0, 1)


class TwoHolders(Simulation):
    """A partition whose sides each admit a newcomer."""

    def partition(self, seconds):
        pairs = [(f"host{one}", f"host{other}") for one in range(4) for other in range(4) if (one + other) % 2]
        self._hold(self.network.cuts, pairs, seconds)

    def _may_fail(self, host):
        return "also got the number 2" in str(host.outcome)


@pytest.mark.slow
@on_both_routes
@pytest.mark.parametrize("kinds", [("newcomer", "newcomer"), ("guest", "newcomer"), ("guest", "guest")], ids="-".join)
@pytest.mark.parametrize(("step_s", "loser"), [((0.4, 1.0), 3), ((1.0, 0.4), 2)])
def test_of_two_newcomers_with_one_number_that_of_the_weaker_side_stops(route, kinds, step_s, loser):
    faults = [Fault(5, "partition", (), 70), Fault(20, kinds[0], (0,)), Fault(21, kinds[1], (1,))]
    hosts = TwoHolders(Scenario(STREAM | {"route": route, "max_workers": 4}, step_s, faults)).run().hosts
    assert [host for host in hosts if host.outcome != "finished"] == [hosts[loser]]
    assert [sum("is new" in line for line in hosts[one].lines) for one in (3 - loser, loser - 2)] == [1, 2]


@pytest.mark.costly
@on_both_routes
def test_a_checkpoint_outranks_a_run_that_has_just_begun_again(route):
    faults = (50, "wipe", (0,), 5), (50, "wipe", (1,), 5), (50, "restart", (2,), 30)
    hosts = simulated(route, (0.5,) * 3, *faults, max_workers=3)
    assert [host.joins for host in hosts] == [1, 1, 0]


@pytest.mark.slow
def test_two_workers_keep_training_beside_a_faster_one_that_hears_neither():
    first, *_ = simulated("direct", (1, 1, 0.2), (10, "cut", (2, 0), 60), (10, "cut", (2, 1), 60))
    assert first.joins == 1 and not any("cannot reach" in line for line in first.lines)


@pytest.mark.slow
def test_two_established_histories_do_not_mix():
    faults = (20, "wipe", (0,), 5), (20, "wipe", (1,), 5), (20, "restart", (2,), 160)
    first, _, late = simulated("direct", (1,) * 3, *faults, max_workers=3)
    assert isinstance(late.outcome, DisagreementError) and not first.joins
    assert all(host.checkpoint[2]["history"]["identity"] in str(late.outcome) for host in (first, late))


@pytest.mark.slow
@on_both_routes
@pytest.mark.parametrize(("model_s", "is_admitted"), [(20, False), (1, True)])
def test_a_newcomers_thin_link_slows_nobody(route, model_s, is_admitted):
    first, _, new = simulated(route, (0.5, 0.5), (6, "thin", (0,), model_s), last_round=30, size=2**15, max_workers=3)
    assert new.joint_with == (0, 1) if is_admitted else type(new.outcome) is SetupError
    assert first.passes[0][-1][0] < 32 * PASS_S


@pytest.mark.slow
@on_both_routes
def test_a_newcomer_may_be_as_slow_as_the_members(route):
    options = STREAM | {"route": route, "max_workers": 3, "lease_s": 60, "stall_timeout_s": 600}
    scenario = Scenario(options, (0.5, 0.5), [Fault(6, "thin", (0,), 6)], bytes_per_s=3000, last_round=25, size=2**15)
    assert Simulation(scenario).run().hosts[2].joint_with == (0, 1)


@pytest.mark.costly
def test_a_run_outlives_all_its_planned_hosts():
    simulation = churn(workers=3, seconds=600, route="all_reduce", pass_s=10).run()
    assert simulation.hosts[3].joint_with == (4, 5) and 0.8 < goodput(simulation) < 1


@pytest.mark.slow
def test_on_a_ring_a_worker_that_is_far_behind_takes_a_neighbours_values():
    scenario = Scenario({"route": "direct", "graph": "ring"}, (1, 0.4, 0.4, 0.4), [Fault(10, "partition", (0,), 50)])
    assert [host.joins for host in Simulation(scenario).run().hosts] == [1, 0, 0, 0]


@pytest.mark.slow
def test_an_old_poll_does_not_drop_a_new_incarnation():
    hosts = simulated("direct", (0.5,) * 3, (5, "starve", (1,), 18), (10, "freeze", (2,), 10), slack=12)
    assert [host.joins for host in hosts] == [0, 0, 1]
    assert not any("worker 2 is gone" in line for line in hosts[1].lines)


def test_a_worker_that_hangs_until_after_the_end_says_so_and_ends_alone():
    scenario = Scenario({"route": "all_reduce", "slack": 1}, (0.5, 0.5), [Fault(5, "hang", (1,), 90)], last_round=10)
    late = Simulation(scenario).run().hosts[1]
    assert (late.outcome, late.peers) == ("finished", ()) and any("alone" in line for line in late.lines)


@pytest.mark.slow
@pytest.mark.parametrize("who", [0, 2])
def test_a_joiner_misses_no_part_of_a_lost_incarnation(who):
    """The fast worker is ahead when it dies, so its helper has not applied its last parts when it is back."""
    step_s = tuple(0.4 if worker == who else 1.0 for worker in range(3))
    scenario = Scenario({"route": "direct", "parts": 2, "slack": 4}, step_s, [Fault(25, "restart", (who,), 1)])
    hosts = Simulation(scenario).run().hosts
    assert len(hosts[who].passes) == 2 and all(steps for host in hosts for _, _, steps in host.passes[-1])


@pytest.mark.slow
@pytest.mark.parametrize("own", ["delayed", "lookahead"])
def test_replicas_become_equal_again_after_gradients_that_reached_only_some(own):
    faults = [Fault(10, "cut", (1, 2), 30), Fault(15, "kill", (2,))]
    scenario = Scenario({"route": "direct", "parts": 2, "slack": 2, "own": own}, (0.5,) * 3, faults)
    first, second, _ = Simulation(scenario).run().hosts
    assert (first.joins, second.joins) == (0, 1) and (first.weights == second.weights).all()


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@on_both_routes
@pytest.mark.parametrize("fault", [(11, "kill", (2,)), (11, "hang", (2,), 60)], ids=["death", "hang"])
def test_workers_by_the_clock_train_on_until_a_silent_peer_is_left_out(route, fault):
    first, *_ = simulated(route, (0.2,) * 3, fault, last_round=20, stall_timeout_s=PACED)
    (passes,) = first.passes
    assert 0.2 * sum(steps for _, _, steps in passes) > passes[-1][0] - 2.5 and passes[-1][0] < 28 * PASS_S


@pytest.mark.slow
def test_polls_of_the_directory_do_not_keep_a_wait_from_timing_out(monkeypatch):
    monkeypatch.setattr("peers.membership.roster.MIN_TRANSFER_BYTES", 1024)
    hosts = simulated("direct", (0.5,) * 3, (10, "kill", (2,)), min_peers=2, max_workers=4, last_round=30)
    assert all(isinstance(host.outcome, PeersError) for host in hosts[:2])


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [7.72, 8, 8.5, 9])
def test_nobody_waits_for_a_neighbour_that_joins_after_its_last_round(seconds):
    faults = [Fault(10.89, "freeze", (3,), seconds), Fault(5, "starve", (1,), 2.53)]
    options, step_s = {"route": "direct", "slack": 2, "graph": "ring"}, (0.5, 1.0, 0.5, 0.4, 0.5)
    scenario = Scenario(options, step_s, faults, 51795, delay_s=0.001, bytes_per_s=1e5, last_round=10)
    assert {host.outcome for host in Simulation(scenario).run().hosts} == {"finished"}


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("slack", [0, 1, 3])
@pytest.mark.parametrize("codec", ["raw", "float16"])
def test_the_path_of_large_parts_gives_the_same_weights(monkeypatch, codec, slack):
    options = {"route": "direct", "parts": 2, "slack": slack, "codec": codec, "outer_momentum": 0.5}
    scenario = Scenario(options, (0.2,) * 3, [], last_round=6, is_weighted=True)
    expected = Simulation(scenario).run().hosts[0].weights
    for name in (
        "exchange.diloco.MAX_KEPT_BYTES",
        "vectors.buffers.MAX_KEPT_BYTES",
        "exchange.parameters.MAX_DECODED_VALUES",
        "rules.weights.BLOCK",
    ):
        monkeypatch.setattr(f"peers.{name}", 5)
    assert all((host.weights == expected).all() for host in Simulation(scenario).run().hosts)


@pytest.mark.slow
@pytest.mark.costly(in_ci=5)
@on_both_routes
@pytest.mark.parametrize("codec", ["raw", "int8"])
@pytest.mark.parametrize(("parts", "slack"), [(3, 0), (4, 2), (2, 2), (1, 3)])
def test_a_join_counts_no_step_twice(route, codec, parts, slack):
    options = {"route": route, "own": "parameters", "parts": parts, "slack": slack, "codec": codec, "max_workers": 3}
    simulation = Simulation(Scenario(options, (0.5, 0.4), [Fault(15, "newcomer", (0,))])).run()
    shares = simulation.hosts[2].weights.reshape(parts, -1)[:, COMMON:] - 1
    assert set(np.round(6 * shares, 1).flat) == {0, 2, 3}
