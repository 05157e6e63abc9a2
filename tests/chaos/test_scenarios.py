"""The quick scenarios of `make chaos`, and the schedule of a seed."""

import pytest

from peers.chaos.faults import Faults
from tests.chaos import cuts, distant_faults, join_faults, soak
from tests.chaos.__main__ import main, schedule
from tests.chaos.fleet import Fleet
from tests.chaos.table import scenarios
from tests.chaos.trial import attempt

SEED = 7
QUICK = [pytest.param(one, id=f"{one.number} {one.name}") for one in scenarios() if one.is_quick]


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("scenario", QUICK)
def test_a_fault_is_survived(scenario):
    """Only `make chaos`, which has the machine to itself, checks the limits on wall time."""
    row = attempt(scenario, SEED, {}, is_timed=False)
    assert row.ok, f"{row.injected}: {row.cause}; {row.seen}"


@pytest.mark.release
@pytest.mark.parametrize(
    "scenario", [*distant_faults.scenarios(), *join_faults.scenarios()], ids=lambda one: f"{one.number} {one.mode}"
)
def test_a_fault_between_distant_hosts_is_survived(scenario):
    row = attempt(scenario, SEED, {}, is_timed=False)
    if row.skipped:
        pytest.skip(row.skipped)
    assert row.ok, f"{row.injected}: {row.cause}; {row.seen}"


@pytest.mark.slow
def test_the_same_seed_is_the_same_schedule(capsys):
    first, again, other = (schedule(seed) for seed in (7, 7, 8))
    assert first == again and first != other
    assert main(["--schedule", "--seed", "7"]) == 0
    assert capsys.readouterr().out.splitlines() == first


def test_every_fault_of_the_table_has_a_scenario():
    assert {one.number for one in scenarios()} == set(range(1, 33))


def test_the_faults_of_every_scenario_can_be_read():
    scripts = {one.script(seed) for one in scenarios() for seed in range(5)}
    assert len(scripts) > 100
    for script in scripts:
        assert str(Faults.parse(script, 4)) == script


def test_the_soak_does_nothing_that_only_a_worker_can_do_to_itself():
    faults = Faults.parse(soak.script(7, workers=4, minutes=60), 4).faults
    assert [fault.step for fault in faults] == list(range(1, 61))
    assert {fault.action for fault in faults if not fault.is_redis} <= {"kill", "term", "stop"}
    assert not any(fault.hook for fault in faults)


def test_a_figure_is_flat_by_its_thirds():
    rising = [(float(minute), 10.0 + minute) for minute in range(30)]
    assert soak.flatness(rising) == (24.5, 34.5)
    assert soak.flatness(rising, from_peak=True) == (29.0, 37.0)
    late_restart = [(float(minute), 8.0 if 20 <= minute < 27 else 5.0) for minute in range(30)]
    assert soak.flatness(late_restart, from_peak=True) == (5.0, 5.0)
    assert soak.flatness([(0.0, 5.0)] * 9) == (5.0, 5.0)


@pytest.mark.release
@pytest.mark.parametrize("workers", [2, 3])
def test_a_run_goes_on_after_each_of_its_connections_was_cut_a_hundred_times(workers, tmp_path, monkeypatch):
    """The reconnects of redis-py's pool ended after 100 cuts, and no worker could connect again."""
    monkeypatch.setenv("PYTHONFAULTHANDLER", "1")
    with Fleet(tmp_path, workers, by_command=True) as fleet:
        result = cuts.run(fleet, 105, is_timed=False)
    assert result.faults() == []
