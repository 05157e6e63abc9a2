"""Drawn lives of a run folder: whole workers crash, and resume on other machines, in other numbers."""

import os
import random
import shutil

import numpy as np
import pytest

import degan.settings
from degan.core.job.process.signals import ThreadSignals
from degan.storage.artifacts.checkpoints import Checkpoints, read
from launch.placement import MACHINE, checkpoints_of, place
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.simulation import Simulation
from tests.simulator.test_workers import LEADER, REDUCED, STREAM, WEIGHTS

pytestmark = pytest.mark.slow
GRADIENTS = {"name": "partial_exchange", "parts": 2, "slack": 1}
MODES = [
    *(mode | route for mode in (STREAM, LEADER, WEIGHTS, GRADIENTS) for route in ({}, REDUCED)),
    LEADER | {"name": "diloco"},
    LEADER | {"name": "scaffold"},
]
FIRST_SEED = int(os.environ.get("DEGAN_FIRST_SEED", 0))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("DEGAN_REGROUPINGS", len(MODES))))


def compressed(mode):
    return mode | {"codec": "int8" if "parts" in mode else "float16"}


def train(folder, mode, workers, steps, seed=0, **bus):
    simulation = Simulation(Scenario(mode, (0.5,) * workers, [], last_round=steps, bus=bus, seed=seed)).run(folder)
    assert [host.outcome for host in simulation.hosts] == ["finished"] * workers, "\n".join(simulation.timeline)
    return simulation


def crash(folder, worker, after):
    for step, checkpoint in checkpoints_of(folder / f"w{worker}").items():
        if step > after:
            shutil.rmtree(checkpoint)
    (folder / f"w{worker}" / "events.jsonl").unlink(missing_ok=True)


@pytest.mark.costly
@pytest.mark.parametrize("seed", SEEDS)
def test_a_run_continues_from_its_newest_checkpoint_on_any_machines(tmp_path, seed):
    draw = random.Random(seed)
    mode = draw.choice([dict, compressed])(MODES[seed % len(MODES)])
    machines, steps = list("abc"), 20
    train(tmp_path, mode, 3, steps, begin_with=1)
    for _ in range(2):
        reached = [draw.choice([0, steps - 10, steps - 10, steps]) for _ in machines]
        reached[draw.randrange(len(machines))] = newest = max(*reached, steps - 10)
        for worker, machine in enumerate(machines):
            crash(tmp_path, worker, reached[worker])
            (tmp_path / f"w{worker}" / MACHINE).write_text(machine)
        saved = read(checkpoints_of(tmp_path / f"w{reached.index(newest)}")[newest])

        machines, steps = draw.sample("abcde", draw.randint(1, 4)), newest + 30
        placement = place(tmp_path, degan.settings.load(tmp_path, [f"peers={len(machines)}"]), machines)
        placement.apply()
        machines = placement.machines
        simulation = train(tmp_path, mode, len(machines), steps, seed, begin_with=1)

        timeline = "\n".join([*placement.lines(), *simulation.timeline])
        assert placement.step == newest and " void" not in timeline, timeline
        for host in simulation.hosts:
            assert newest - 10 <= min(host.work.keys() - {0}) < newest + 10 and len(host.work) > 20, timeline
            # Replicas that exchange gradients are only close.
            distance = np.abs(host.weights - simulation.hosts[0].weights).max()
            assert distance <= (0.01 if mode.items() >= GRADIENTS.items() else 0), timeline
        before, after = saved.values["history"], read(checkpoints_of(tmp_path / "w0")[steps]).values["history"]
        assert after["identity"] == before["identity"] and after["work"] > before["work"]


@pytest.mark.parametrize("mode", [STREAM, STREAM | REDUCED], ids=["direct", "all_reduce"])
def test_parts_in_flight_have_no_effect_after_a_change_of_the_workers_numbers(tmp_path, monkeypatch, mode):
    load, spoiled = Checkpoints.load, []

    def load_spoiled(*arguments):
        checkpoint = load(*arguments)
        for name, tensor in checkpoint.optimiser.items():
            if name.startswith(("mode.outgoing.", "mode.sent.", "mode.all_reduce.")):
                checkpoint.optimiser[name] = 0 * tensor
                spoiled.append(name)
        return checkpoint

    mode, run = compressed(mode), tmp_path / "run"
    run.mkdir()
    train(run, mode, 3, 14)
    for worker, machine in enumerate("abc"):
        crash(run, worker, after=10)
        (run / f"w{worker}" / MACHINE).write_text(machine)
    place(run, degan.settings.load(run, ["peers=2"]), ["b", "c"]).apply()
    copy = shutil.copytree(run, tmp_path / "copy", symlinks=True)

    expected = train(run, mode, 2, 16).hosts[0].weights
    monkeypatch.setattr(Checkpoints, "load", load_spoiled)
    assert np.array_equal(train(copy, mode, 2, 16).hosts[0].weights, expected) and spoiled


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", MODES)
def test_room_for_newcomers_changes_no_weight_also_across_a_resume(tmp_path, mode):
    mode = compressed(mode)
    expected = train(tmp_path, mode, 2, 14).hosts
    for worker in range(2):
        crash(tmp_path, worker, after=10)
    for folder in (tmp_path, tmp_path / "new"):
        for host, other in zip(train(folder, mode, 2, 14, max_workers=18).hosts, expected, strict=True):
            assert np.array_equal(host.weights, other.weights)


def test_a_worker_that_waits_for_lost_peers_obeys_a_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(ThreadSignals, "is_together", True)
    faults = [Fault(0.0, "kill", (1,)), Fault(90.0, "hang", (1,))]
    scenario = Scenario(LEADER, (0.5, 0.5), faults, last_round=9, bus={"begin_with": 2})
    assert any("stopped while waiting" in line for line in Simulation(scenario).run(tmp_path).timeline)
