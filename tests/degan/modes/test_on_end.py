"""Algorithms whose workers speak once, after their last step: parallel SGD, and one of a person's own."""

import time
from functools import partial

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from safetensors.numpy import save_file

import degan.settings
from degan import user_code
from degan.algorithms import OnEnd, Weight
from degan.assemble import build_setup, needs, program_of
from degan.core.runtime.alone import AloneRunner
from degan.core.runtime.final_model import StopRequestedError
from degan.errors import UsageError
from degan.features.privacy.gossip.releases import noise_of
from degan.settings.algorithms import class_settings
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs.lines import read_lines
from degan.storage.runs.recordings import BUNDLES, Recording
from degan.training import build
from tests.support.ends import Killed, live
from tests.support.memory_bus import still_hub

RESNET = {"name": "resnet", "depth": 8, "width": 8, "norm": "batch", "image_size": 8}
LEARNERS = {
    "classifier": {"classifier": {"name": "mlp", "image_size": 8}},
    "gan": {"model": {"name": "mlp", "image_size": 8, "latent": 4}},
}


def experiment(workers, mode, learner="classifier", **algorithms):
    return degan.settings.build(
        {
            "name": "end",
            "peers": workers,
            "data": {"name": "digits", "batch_size": 16},
            **LEARNERS[learner],
            "mode": mode,
            "bus": {"lease_s": 2},
            "run": {"steps": 6, "evaluate_every": 0, "snapshot_every": 0, "checkpoint_every": 4},
        },
        **algorithms,
    )


def networks(learner):
    """All weights and running statistics."""
    return {name: vector for name, vector in learner.state()[0].items() if "exp_avg" not in name}


def trained_alone(workers, learner):
    """The networks of each worker after the same steps of the local mode, and the numbers of samples."""
    settings, found, samples = experiment(workers, {"name": "local"}, learner), [], []
    for worker in range(workers):
        setup = build_setup(settings, worker)
        runner = AloneRunner(program_of(settings), worker, setup.learner)
        for step in range(1, 7):
            runner.step(step, setup.shard.next_batch, is_sync_point=False)
        found.append(networks(setup.learner))
        samples.append(len(setup.shard))
    return found, samples


@pytest.mark.slow
@pytest.mark.parametrize("learner", LEARNERS)
def test_parallel_sgd_is_the_mean_of_workers_that_trained_alone(learner, tmp_path):
    settings = experiment(2, {"name": "parallel_sgd", "codec": "raw"}, learner)
    ends = [networks(mode.context.learner) for mode in live(settings, tmp_path).values()]
    alone, samples = trained_alone(2, learner)
    for name, vector in ends[0].items():
        assert np.array_equal(vector, ends[1][name])
        mean = np.average([one[name] for one in alone], axis=0, weights=samples) if vector.size else vector
        np.testing.assert_allclose(vector, mean, rtol=1e-5, atol=1e-7)


def test_one_worker_ends_as_in_the_local_mode(tmp_path):
    (mode,) = live(experiment(1, {"name": "parallel_sgd", "codec": "raw"}), tmp_path).values()
    ((alone,), _) = trained_alone(1, "classifier")
    assert all(np.array_equal(vector, alone[name]) for name, vector in networks(mode.context.learner).items())


@pytest.mark.parametrize("network", [{"classifier": RESNET}, {"model": {"name": "dcgan", "width": 4}}])
def test_an_attack_finds_the_networks_in_a_bundle(network, tmp_path):
    settings = degan.settings.build({"name": "seen", "peers": 2, "data": {"name": "digits"}, **network})
    learner = build.build(settings, (1, settings.image_size, settings.image_size), 10, 0, torch.device("cpu"))
    bundle = tmp_path / BUNDLES / "1.safetensors"
    bundle.parent.mkdir()
    save_file(networks(learner), bundle)
    weights, statistics = Recording(1, 0, bundle).read()[1]
    assert np.array_equal(weights, learner.parameters((0, learner.size)))
    assert statistics.size and np.array_equal(statistics, learner.statistics())


@pytest.mark.slow
def test_a_mixture_takes_samples_that_are_no_images(tmp_path):
    points = {"data": {"name": "gaussian-ring"}, "model": {"name": "mlp", "latent": 4, "hidden": 8}}
    settings = degan.settings.build(
        degan.settings.parse(degan.settings.dump(experiment(2, {"name": "mixture"}, "gan"))) | points
    )
    assert [mode.bundles.workers for mode in live(settings, tmp_path).values()] == [[0, 1]] * 2


@pytest.mark.release
def test_the_default_deadline_waits_for_a_worker_that_still_trains(tmp_path, monkeypatch):
    monkeypatch.setattr("degan.core.runtime.final_exchange.bundles.STALL_TIMEOUT_S", 4.0)

    def slow_down(worker, runner):
        step = runner.step
        runner.step = lambda *arguments: time.sleep(worker) or step(*arguments)

    modes = live(experiment(2, {"name": "parallel_sgd", "deadline_s": None}), tmp_path, change=slow_down)
    assert modes[0].bundles.workers == [0, 1]


@pytest.mark.slow
def test_a_site_that_is_stopped_before_the_bundles_come_has_not_finished(tmp_path):
    mode = {"name": "mixture", "quorum": 1, "deadline_s": 1}
    settings = degan.settings.changed(experiment(2, mode, "gan"), security={"study": "study-0123"})
    hub = still_hub()

    def stop(worker, runner):
        runner.bundles.gather = partial(stopped_gather, runner.bundles.gather)

    def stopped_gather(gather, bus, incarnations):
        bus.is_stop_requested = True
        with pytest.raises(StopRequestedError):
            gather(bus, incarnations)
        raise Killed

    def kill(worker, runner):
        def give():
            raise Killed

        runner.give = give

    live(settings, tmp_path, change=lambda worker, runner: (stop, kill)[worker](worker, runner), hub=hub)
    assert Checkpoints(tmp_path / "w0" / "checkpoints", 2).steps() == [4]

    # The other site comes after the first has gone, and finds its bundle by the mark.
    assert live(settings, tmp_path, [1], hub=hub)[1].bundles.workers == [0, 1]


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("codec", "lr", "is_raw"), [("float16", 1e-6, True), ("int8", 1e-4, True), ("int8", 0.01, False)]
)
def test_a_bundle_is_raw_only_if_its_codec_would_erase_the_training(codec, lr, is_raw, tmp_path):
    ends, sent_bytes = [], []
    for name in (codec, "raw"):
        settings = experiment(2, {"name": "parallel_sgd", "codec": name})
        settings = replace(settings, optimiser=replace(settings.optimiser, lr=lr))
        mode = live(settings, tmp_path / name)[0]
        ends.append(networks(mode.context.learner)["classifier"])
        sent_bytes.append(mode.bus.sent_bytes)
    initial = networks(build_setup(settings, 0).learner)["classifier"]
    assert np.linalg.norm(ends[0] - ends[1]) < 0.1 * np.linalg.norm(ends[1] - initial)
    assert (sent_bytes[0] > 0.9 * sent_bytes[1]) == is_raw


# --- an algorithm of a person's own ---------------------------------------------------------------


class Tail(OnEnd):
    """The mean of the last models of all workers, on which each then trains further."""

    share: Weight = 0.5
    # Other modes have settings with these names, which are blocks there.
    noise: Weight = 0.0
    cooperate: bool = True

    def start(self):
        self.tail = self.model

    def step(self):
        self.train()
        self.tail = self.share * self.tail + (1 - self.share) * self.model

    def give(self):
        return {"tail": self.tail, "steps": np.float32([self.t])}

    def finish(self, given):
        assert given.mean("steps") == given[0]["steps"] == self.t - 1
        self.model = given.mean("tail")
        self.train()


class Growing(Tail):
    def give(self):
        return {"tail": self.tail[self.t :]}


class Late(Tail):
    """Its mistake comes after more steps than are rehearsed."""

    def finish(self, given):
        if self.t == 7:
            self.model = self.tail[1:]


class Wrong(Tail):
    def finish(self, given):
        self.model = given.mean("tale")


@pytest.fixture
def tail():
    """Gives the settings of a run with an algorithm of this file."""

    def settings(algorithm, **mode):
        user_code.give({}, classes={algorithm.__name__: algorithm})
        return experiment(2, {"name": algorithm.__name__.lower(), **mode}, own=class_settings(algorithm))

    yield settings
    user_code.give({})


@pytest.mark.slow
def test_a_killed_worker_finds_what_was_given_and_ends_as_if_nothing_had_been(tail, tmp_path, monkeypatch):
    settings = tail(Tail)
    whole = [networks(mode.context.learner) for mode in live(settings, tmp_path / "whole").values()]
    # Each worker has trained further, on its own data.
    assert not all(np.array_equal(vector, whole[1][name]) for name, vector in whole[0].items())
    finish, has_died = Tail.finish, []

    def die(algorithm, given):
        if algorithm.worker == 1 and algorithm.t == 7 and not has_died:
            has_died.append(1)
            raise Killed
        finish(algorithm, given)

    monkeypatch.setattr(Tail, "finish", die)
    live(settings, tmp_path / "killed")
    assert has_died
    # Its peer is gone. It repeats the steps after its checkpoint, because the algorithm has a state.
    again = live(settings, tmp_path / "killed", workers=[1])[1]
    assert all(np.array_equal(vector, whole[1][name]) for name, vector in networks(again.context.learner).items())
    assert [line["step"] for line in read_lines(tmp_path / "killed/w1/stats.jsonl")][-1] == 6


@pytest.mark.slow
def test_what_an_algorithm_gives_decides_what_it_needs(tail):
    settings = tail(Tail, codec="raw")
    learner = build_setup(settings, 0).learner
    assert needs(settings, learner).state_bytes == 4 * (learner.size + 1)
    assert noise_of(settings) is None


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize(
    ("algorithm", "problem"),
    [
        (Growing, r"Growing.give: tail \(.* values\) after step 1, and tail \(.* values\) after step 2"),
        (Wrong, "test_on_end.py, line .*KeyError: 'tale'"),
        (Late, "test_on_end.py, line .*model .* values.* shape"),
    ],
)
def test_a_mistake_at_the_end_is_one_line(tail, tmp_path, algorithm, problem):
    with pytest.raises(UsageError, match=problem):
        live(tail(algorithm), tmp_path)
