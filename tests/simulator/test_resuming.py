"""Workers that were stopped one by one resume from the newest checkpoint, without a launcher."""

import shutil

import numpy as np
import pytest

from degan.storage.artifacts.checkpoints import read
from degan.storage.runs.lines import read_lines
from launch.placement import checkpoints_of
from tests.simulator.scenario import Fault, Scenario
from tests.simulator.scheduler import sleep
from tests.simulator.simulation import Simulation
from tests.simulator.test_shutdown import GOSSIP, MODES
from tests.support.tiers import release_except

pytestmark = pytest.mark.slow
LAST_STEP = 24
LOOKAHEAD = MODES["lookahead"]


class OneByOne(Simulation):
    """Each host stops in its step of `stops`, and `meanwhile` changes the run folder. `saved` has the checkpoints."""

    def __init__(self, mode, stops, meanwhile=lambda folder: None, **more):
        step_s = (0.3 / mode.get("local_steps", 1),) * len(stops)
        super().__init__(Scenario(mode, step_s, [Fault(0, "stop_in_turn", (), 90)], last_round=LAST_STEP, **more))
        self._stops, self._meanwhile = stops, meanwhile

    def stop_in_turn(self, seconds):
        while any(host.is_running for host in self.hosts):
            for host, step in zip(self.hosts, self._stops, strict=True):
                if host.round >= step - 1:
                    host.leave()
            sleep(0.1)
        self.saved = [read(max(checkpoints_of(self.folder / f"w{host.number}").values())) for host in self.hosts]
        self._meanwhile(self.folder)
        for host in self.hosts:
            host.lines.clear()
            self.network.node(host.name).empty()
        for host in self.hosts:
            host.boot()
            sleep(0.3)

    def check_resumed_at(self, step):
        lines = [line for host in self.hosts for line in host.lines if line.startswith(("begins at", "joins at"))]
        starts, timeline = [int(line.split()[3].rstrip(";")) for line in lines], "\n".join(self.timeline)
        assert all(host.outcome == "finished" for host in self.hosts), timeline
        if step == LAST_STEP:
            assert not starts and all(f"finished after {step} " in "".join(host.lines) for host in self.hosts), timeline
        else:
            assert len(starts) == len(self.hosts) and min(starts) == step and max(starts) <= step + 6, timeline
        if self.scenario.has_history and self.scenario.options["name"] != "multi_discriminator":
            assert all(np.array_equal(host.weights, self.hosts[0].weights) for host in self.hosts), timeline


@pytest.mark.parametrize(
    "stops",
    release_except([[11, 13, 16], [14, 3, 14], [5, 99, 12], [99, 99, 99, 99, 7], [12, 15, 9, 4, 4]], [11, 13, 16]),
    ids=str,
)
@pytest.mark.parametrize("name", release_except(MODES, "lookahead", "reduced stream", "leader"))
def test_the_newest_checkpoint_wins(name, stops):
    run = OneByOne(MODES[name], stops).run()
    run.check_resumed_at(max(one.step for one in run.saved))


def test_a_finished_worker_gives_the_others_its_model():
    OneByOne(MODES["multi-discriminator"], (5, 99, 12)).run().check_resumed_at(LAST_STEP)


def test_the_newest_step_spreads_over_a_graph():
    run = OneByOne(GOSSIP, (4, 4, 4, 4, 15)).run()
    run.check_resumed_at(15)


def test_a_damaged_checkpoint_yields_to_the_next_newest_and_is_kept(tmp_path):
    def damage(folder):
        (folder / "w2/checkpoints/000019/model.safetensors").write_bytes(b"torn")

    OneByOne(LOOKAHEAD, (11, 13, 19), damage).run(tmp_path).check_resumed_at(13)
    assert (tmp_path / "w2/yielded/resume-1/000019").is_dir()


@pytest.mark.parametrize("name", release_except(MODES, "lookahead"))
def test_the_checkpoint_of_a_stop_fits_a_periodic_one_of_that_step(name):
    def kill(folder):
        shutil.rmtree(folder / "w1/checkpoints/000014")

    OneByOne(MODES[name], (10, 14), kill).run().check_resumed_at(10)


def test_an_empty_host_replaces_worker_0():
    OneByOne(LOOKAHEAD, (16, 11, 13), lambda folder: shutil.rmtree(folder / "w0")).run().check_resumed_at(13)


@pytest.mark.parametrize("settings", [{"keep_local": ["discriminator"]}, {}], ids=str)
def test_a_joiner_keeps_its_place_in_the_data(tmp_path, settings):
    OneByOne(LOOKAHEAD, (11, 16), settings=settings).run(tmp_path).check_resumed_at(16)
    drawn = [read_lines(tmp_path / f"w{worker}/stats.jsonl")[-1]["images"] for worker in (0, 1)]
    assert drawn == [4 * (LAST_STEP - 5), 4 * LAST_STEP]


def test_a_joiner_takes_the_bases_of_soap():
    """With other bases, the same gradients would move its replica elsewhere."""
    run = OneByOne(LOOKAHEAD, (7, 16), settings={"optimiser": {"algorithm": "soap"}}).run()
    run.check_resumed_at(16)
    assert not any("differ" in line for host in run.hosts for line in host.lines)


def test_a_private_run_returns_to_a_common_step_and_says_so(tmp_path):
    run = OneByOne(GOSSIP | {"noise": {"kind": "gaussian", "std": 0.001}}, (11, 13, 16)).run(tmp_path)
    run.check_resumed_at(10)
    assert sorted(int(one.name) for one in tmp_path.glob("w*/yielded/*/[0-9]*")) == [11, 13, 16]
    assert any("repeats steps 11 to 16" in line for line in run.hosts[2].lines)


def test_a_run_by_the_clock_keeps_the_time_of_its_newest_checkpoint():
    run = OneByOne(LOOKAHEAD, (4, 12), settings={"run": {"minutes": 0.4}, "keep_local": ["discriminator"]}).run()
    run.check_resumed_at(12)
    # A step takes 1.2 s.
    assert 18 <= run.hosts[0].round == run.hosts[1].round <= 21
