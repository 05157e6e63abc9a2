"""The simulated world: the weights of a real run, times by hand, and deaths that stop nobody."""

import math

import numpy as np
import pytest
from safetensors.torch import load_file

import degan.settings
from degan import user_code
from degan.datasets import load
from degan.features.arena import world
from degan.features.arena.conditions import Conditions, Range, TraceChange
from degan.features.arena.world.workers import World
from launch.__main__ import main as launch
from tests.golden.runs import live
from tests.support.learner_views import tensors_of
from tests.support.tiers import at_release, release_except

CLASSIFIER = {"classifier": {"name": "mlp", "hidden": 8, "image_size": 8}, "optimiser": {"schedule": "cosine"}}
GAN = {"model": {"name": "dcgan", "latent": 4, "width": 8}}
INSTANT = Conditions(bandwidth=Range(math.inf, math.inf), delay=Range(0, 0))
UNEVEN = Conditions(Range(1, 100), Range(1, 100), Range(0, 200))
RING = {"graph": {"kind": "ring"}}


def experiment(mode, networks=CLASSIFIER, workers=4, steps=6):
    return degan.settings.build(
        {
            "name": "arena",
            "peers": workers,
            "device": "cpu",
            "data": {"name": "digits", "batch_size": 4, "split": {"kind": "dirichlet"}},
            "mode": mode,
            "run": {"steps": steps, "evaluate_every": 0, "snapshot_every": 0, "checkpoint_every": 4},
            **networks,
        }
    )


def simulated(settings, conditions=INSTANT):
    played = World(settings, load(settings.data, settings.image_size, "train"), conditions)
    world.play(played)
    return played


def assert_equal_bits(played, run):
    for worker in played.workers:
        played.enter(worker)
        real = load_file(run / f"w{worker.number}/checkpoints/{played.settings.run.steps:06d}/model.safetensors")
        for name, tensor in tensors_of(played.learner).items():
            assert tensor.numpy().tobytes() == real[name].numpy().tobytes(), (worker.number, name)


SAME = [
    ({"name": "local"}, GAN),
    ({"name": "gossip", "codec": "int8", **RING}, GAN),
    ({"name": "gossip", "averaging_rounds": 3, "gossip": "chebyshev", **RING}, CLASSIFIER),
    ({"name": "gossip", "noise": {"kind": "zip", "std": 0.01, "seed": 1}, **RING}, CLASSIFIER),
    ({"name": "gossip", "share": {"kind": "random"}, "dropout": {"rate": 0.3}}, CLASSIFIER),
    *(({"name": name}, CLASSIFIER) for name in ("choco", "epidemic_learning", "gradient_tracking")),
    ({"name": "push_sum", "graph": {"kind": "epidemic", "degree": 2}}, CLASSIFIER),
    ({"name": "sparseloco", "local_steps": 2}, GAN),
    ({"name": "fedper", "local_steps": 2}, CLASSIFIER),
    *(({"name": name, "local_steps": 2}, CLASSIFIER) for name in ("scaffold", "fedadam", "slowmo", "fedprox")),
    ({"name": "diloco", "local_steps": 2, "codec": "float16"}, GAN),
    ({"name": "fednova", "local_steps": 4, "codec": "float16", "stragglers": {"fraction": 0.5}}, CLASSIFIER),
    ({"name": "federated", "local_steps": 2, "sampling": "balanced", "weighting": "kl"}, CLASSIFIER),
    ({"name": "federated", "local_steps": 2, "optimiser_state": "average"}, CLASSIFIER),
    ({"name": "federated", "local_steps": 2, "optimiser_state": "reset", "reduce": "median"}, CLASSIFIER),
    ({"name": "multi_discriminator", "swap_every": 0.02, "batches": 2}, GAN),
    ({"name": "partial_exchange"}, GAN),
    ({"name": "partial_exchange", "exchange": "gradients", "slack": 0, "codec": "topk"}, CLASSIFIER),
    ({"name": "partial_exchange", "exchange": "gradients", "own": "delayed"}, CLASSIFIER),
    ({"name": "partial_exchange", "exchange": "gradients", "own": "lookahead"}, GAN),
]


@pytest.mark.slow
@pytest.mark.costly(in_ci=8)
@pytest.mark.parametrize(("mode", "networks"), SAME, ids=[mode["name"] for mode, _ in SAME])
def test_the_weights_are_those_of_real_workers(tmp_path, mode, networks):
    settings = experiment(mode, networks)
    live(settings, tmp_path)
    assert_equal_bits(simulated(settings, UNEVEN), tmp_path)


OWN = """
import numpy as np
from torch import nn
from degan.algorithms import OnGraph

def classifier():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 9), nn.BatchNorm1d(9), nn.Dropout(), nn.Linear(9, 10))

class Twice(OnGraph):
    def step(self):
        for _ in range(2):
            self.train()
            received = self.exchange(lambda peer: {"model": self.model * np.float32(1 + self.random.random() / 100)})
            self.model = (self.model + received.mean("model")) / 2

class Offering(OnGraph):
    codec = "float16"

    def step(self):
        self.train()
        self.model = self.offer(model=self.model).mean("model")
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    "name", release_except(["twice", "offering", "parallel_sgd", "diloco", "sparseloco", "push_sum", "fedper"], "twice")
)
def test_four_processes_over_redis_equal_their_simulation(tmp_path, name):
    file, code = tmp_path / "experiment.yaml", tmp_path / "mine.py"
    file.write_text(degan.settings.dump(experiment({"name": "local"})))
    code.write_text(OWN)
    words = ["--code", str(code), "--set", f"mode.name={name}", "--out", str(tmp_path / "run")]
    assert launch(["local", str(file), *words]) == 0
    try:
        user_code.use(str(code))
        assert_equal_bits(simulated(degan.settings.load(file, [f"mode.name={name}"], code=str(code))), tmp_path / "run")
    finally:
        user_code.give({})


# The classifier has 610 values, and the wire takes one model in a tenth of a second.
MODEL_BYTES = 4 * 610
BY_HAND = Conditions(Range(10, 10), Range(80 * MODEL_BYTES / 1e6, 80 * MODEL_BYTES / 1e6), Range(30, 30))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "step_s", "models"),
    [
        ({"name": "local"}, 0.1, 0),
        ({"name": "dpsgd", "local_steps": 2}, 0.2 + 0.1 + 0.03, 1),
        ({"name": "gossip", "local_time_s": 0.5}, 0.5 + 0.1 + 0.03, 1),
        ({"name": "fedavg", "local_steps": 2, "fraction": 1}, 0.2 + 2 * (0.1 + 0.03), 1),
        ({"name": "fednova", "local_time_s": 0.5, "cohort": 1, "leader_trains": False}, 0.5 + 0.26, 1),
    ],
)
def test_time_and_bytes_of_two_workers_by_hand(mode, step_s, models):
    end = simulated(experiment(mode, workers=2), BY_HAND).moments()[-1]
    assert (end.work.time_s, end.work.received_bytes) == pytest.approx((6 * step_s, 6 * models * MODEL_BYTES), rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dpsgd", "partial_exchange"])
def test_slack_hides_the_delay(name):
    far = INSTANT._replace(delay=Range(25, 25))
    times_s = [
        simulated(experiment({"name": name, "slack": slack}, steps=4), far).moments()[-1].work.time_s
        for slack in (0, 3)
    ]
    assert times_s[0] >= 4 * 0.035 - 1e-9 and times_s[1] < 0.7 * times_s[0]


def test_a_death_costs_a_lease_and_a_trace_changes_a_speed():
    trace = TraceChange(0.015, 1, {"up": 0}), TraceChange(1.0, 0, {"speed": 1})
    end = simulated(experiment({"name": "dpsgd"}, workers=2), INSTANT._replace(trace=trace)).moments()[-1]
    assert (end.workers, end.work.time_s) == (1, pytest.approx(0.02 + 30 + 3))


def test_a_late_answer_is_left_out():
    slow = INSTANT._replace(trace=(TraceChange(0, 3, {"speed": 1e-6}),))
    mode = {"name": "fedavg", "local_steps": 1, "fraction": 1, "deadline": {"floor_s": 2, "ceiling_s": 2}}
    assert simulated(experiment(mode), slow).moments()[-1].work.time_s == pytest.approx(6 * 2.01)


MORTAL = [
    *({"name": name} for name in ("local", "parallel_sgd", "choco", "epidemic_learning", "partial_exchange")),
    *({"name": name, "slack": slack} for name in ("dpsgd", "epidemic_learning") for slack in (2, None)),
    {"name": "partial_exchange", "exchange": "gradients", "slack": None},
    {"name": "gossip", "noise": {"kind": "zip", "std": 0.01, "seed": 1}, **RING},
    {"name": "diloco", "local_steps": 1, "leaders": 8},
]


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", MORTAL, ids=lambda mode: mode["name"])
@pytest.mark.parametrize(("away", "left"), [(1.0, 5), at_release(0.2, 8)])
def test_the_others_go_on_and_the_dead_return(mode, away, left):
    for seed in (1, 2):
        settings = degan.settings.changed(experiment(mode, workers=8, steps=16), seed=seed)
        conditions = Conditions(Range(80, 100), Range(1, 100), Range(0, 200), deaths=0.4, away=away)
        played = simulated(settings, conditions)
        assert (played.moments()[-1].step, played.moments()[-1].workers) == (16, left)


@pytest.mark.slow
def test_a_worker_that_returns_ends_with_the_weights_of_the_others():
    played = simulated(experiment({"name": "partial_exchange"}, steps=20), UNEVEN._replace(deaths=0.3, away=0.2))
    weights = []
    for worker in played.workers:
        played.enter(worker)
        weights.append(played.learner.state(["classifier"])[0]["classifier"])
    assert np.ptp(weights, axis=0).max() == 0
