"""`mode.route: all_reduce`, from settings to checkpoints: equal to the other route, resumable, and what it refuses."""

import shutil

import numpy as np
import pytest
from safetensors.numpy import load_file

import degan.settings
from degan.algorithms import OnRounds
from degan.assemble import build_setup, dry_run, program_of
from degan.core.runtime.training import Training
from degan.errors import SettingsError, UsageError
from degan.settings import agreed
from degan.storage.runs.lines import read_lines
from tests.golden.runs import live
from tests.support.algorithms import experiment_of

STEPS = 6
REDUCED = {"route": "all_reduce"}
ROUNDS = {"local_steps": 2, "fraction": 1.0}
CLASSIFIER = {"classifier": {"name": "mlp", "hidden": 64, "image_size": 8}}
# With BatchNorm and an EMA.
GAN = {"model": {"name": "dcgan", "latent": 4, "width": 4, "image_size": 32}}


def experiment(mode, networks=CLASSIFIER, peers=3, **more):
    run = {"steps": STEPS, "evaluate_every": 0, "snapshot_every": 0, "checkpoint_every": 3, "keep_checkpoints": 2}
    data = {"name": "digits", "batch_size": 4, "split": {"kind": "dirichlet", "alpha": 1.0}}
    values = {"name": "reduced", "peers": peers, "device": "cpu", "data": data, "mode": mode, "run": run}
    return degan.settings.build(values | networks | more)


def final(run, worker=0):
    return load_file(run / f"w{worker}/checkpoints/{STEPS:06d}/model.safetensors")


def assert_same(one, other):
    assert one.keys() == other.keys()
    for name in one:
        np.testing.assert_array_equal(one[name], other[name], name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "networks"),
    [
        ({"name": "federated", **ROUNDS}, GAN),
        ({"name": "federated", "optimiser_state": "average", "weighting": "uniform", **ROUNDS}, CLASSIFIER),
        ({"name": "diloco", **ROUNDS}, CLASSIFIER),
        ({"name": "fedadam", **ROUNDS}, CLASSIFIER),
        ({"name": "partial_exchange", "codec": "raw", "parts": 1, "slack": 0}, GAN),
        ({"name": "partial_exchange", "codec": "raw", "exchange": "gradients", "own": "delayed"}, CLASSIFIER),
    ],
    ids=["federated", "moments", "diloco", "fedadam", "weights", "gradients"],
)
def test_the_route_changes_no_weight(mode, networks, tmp_path):
    live(experiment(mode, networks), tmp_path / "other")
    live(experiment(mode | REDUCED, networks), tmp_path / "reduced")
    for worker in range(3):
        other, reduced = final(tmp_path / "other", worker), final(tmp_path / "reduced", worker)
        if mode["name"] != "partial_exchange":
            assert_same(other, reduced)
        for name in other:
            np.testing.assert_allclose(reduced[name], other[name], atol=1e-5, err_msg=name)


@pytest.mark.costly
@pytest.mark.parametrize(
    "mode",
    [
        {"name": "partial_exchange"},
        {"name": "partial_exchange", "exchange": "gradients", "codec": "topk"},
        {"name": "diloco", "codec": "bfloat16", **ROUNDS},
    ],
    ids=["weights", "gradients", "diloco"],
)
def test_a_resumed_run_ends_alike(mode, tmp_path):
    settings = experiment(mode | REDUCED, GAN)
    live(settings, tmp_path)
    ends = [final(tmp_path, worker) for worker in range(3)]
    for folder in tmp_path.glob(f"w*/checkpoints/{STEPS:06d}"):
        shutil.rmtree(folder)
    live(settings, tmp_path, resumes=True)
    for worker, end in enumerate(ends):
        assert_same(final(tmp_path, worker), end)
    assert read_lines(tmp_path / "w0/stats.jsonl")[-1]["repeated_ballots"] == 0


@pytest.mark.parametrize(
    ("mode", "more", "named"),
    [
        ({"name": "partial_exchange", "slack": None}, {}, "mode.slack"),
        ({"name": "partial_exchange", "parts": "auto"}, {}, "mode.parts"),
        ({"name": "partial_exchange", "exchange": "gradients", "parts": 1, "codec": "rank2"}, {}, "mode.codec"),
        ({"name": "partial_exchange", "reduce": "clipped_mean"}, {}, "mode.reduce"),
        ({"name": "partial_exchange"}, {"bus": {"norm_gate": 3}}, "bus.norm_gate"),
        ({"name": "federated"}, {}, "mode.fraction"),
        ({"name": "federated", "cohort": 2}, {}, "mode.cohort"),
        ({"name": "diloco", "weighting": "kl"}, {}, "mode.weighting"),
        ({"name": "diloco", "leaders": 1}, {}, "mode.leaders"),
        ({"name": "diloco", "quorum": 0.9}, {}, "mode.quorum"),
        ({"name": "diloco", "deadline": {"floor_s": 3}}, {}, "mode.deadline"),
        ({"name": "federated", "fraction": 1.0}, {"privacy": {"secure_sum": "all"}}, "privacy.secure_sum"),
        ({"name": "gossip"}, {}, "mode.route"),
    ],
)
def test_a_setting_that_the_route_cannot_honour_is_refused(mode, more, named):
    with pytest.raises(SettingsError, match=named):
        experiment(mode | REDUCED, **more)


def test_the_default_route_is_not_among_what_workers_and_checkpoints_compare():
    for name in ("partial_exchange", "diloco"):
        assert "mode.route" not in agreed(experiment({"name": name}))
        assert agreed(experiment({"name": name} | REDUCED))["mode.route"] == "all_reduce"


class Nearest(OnRounds):
    def merge(self, shared, answers):
        return answers[min(answers)]


class Chooser(OnRounds):
    def choose(self, live):
        return live[:1]


class Counter(OnRounds):
    def answer(self, asked):
        return {"model": asked["model"], "seen": np.arange(3)}


@pytest.mark.parametrize(("algorithm", "named"), [(Nearest, "merge"), (Chooser, "choose"), (Counter, "answer")])
def test_an_algorithm_that_needs_a_leader_is_refused_before_the_workers_meet(algorithm, named):
    settings = experiment_of(algorithm, fraction=1.0, **REDUCED)
    with pytest.raises(UsageError, match=rf"{algorithm.__name__}\.{named}.*mode\.route: leader"):
        dry_run(settings, build_setup(settings, 0).learner)


class Restless(OnRounds):
    fraction = 1.0
    route = "all_reduce"

    def start(self):
        return {"model": self.model + np.float32(self.worker)}


@pytest.mark.slow
def test_shared_vectors_that_differ_are_averaged_once(tmp_path):
    run = {"steps": STEPS, "evaluate_every": 0, "snapshot_every": 0}
    live(experiment_of(Restless, 3, {"run": run}, local_steps=1, codec="bfloat16"), tmp_path)
    for worker in (1, 2):
        assert_same(final(tmp_path, worker), final(tmp_path))
    assert 0.8 < np.median(np.concatenate([one.ravel() for one in final(tmp_path).values()])) < 1.2


class WithSetting(OnRounds):
    route: int = 3


class WithAttribute(OnRounds):
    route = 3


class WithState(OnRounds):
    def __init__(self):
        self.route = 3


class WithMethod(OnRounds):
    def route(self):
        return 3


@pytest.mark.parametrize("algorithm", [WithSetting, WithAttribute, WithState, WithMethod])
def test_an_algorithm_keeps_its_own_use_of_the_name(algorithm):
    settings = experiment_of(algorithm)
    driver = program_of(settings).driver(0, Training(settings, build_setup(settings, 0).learner, print))
    route = driver.algorithm.route
    assert (route() if callable(route) else route) == 3 and not settings.mode.traits.all_reduces


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "mode", [{"name": "federated", **ROUNDS}, {"name": "partial_exchange", "parts": 1, "codec": "raw"}]
)
def test_a_worker_without_a_share_receives_less_and_changes_no_weight(mode, tmp_path):
    live(experiment(mode | REDUCED), tmp_path / "equal")
    live(experiment(mode | REDUCED, bus={"share": [0, 1, 0]}), tmp_path / "shared")
    assert_same(final(tmp_path / "equal"), final(tmp_path / "shared"))
    received = [read_lines(tmp_path / f"shared/w{worker}/stats.jsonl")[-1]["received_bytes"] for worker in range(3)]
    assert received[0] == pytest.approx(received[2], rel=0.1) and received[1] > 1.6 * received[0]


@pytest.mark.parametrize(
    ("mode", "share"), [({"name": "partial_exchange"}, 0), ({"name": "diloco", **ROUNDS, **REDUCED}, [1, 0])]
)
def test_a_share_without_an_all_reduce_or_for_too_few_workers_is_refused(mode, share):
    with pytest.raises(SettingsError, match=r"^bus\.share"):
        experiment(mode, bus={"share": share})
