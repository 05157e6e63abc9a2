"""`keep_local`, and its companion promise: evaluating, drawing and checkpointing never change what is trained."""

import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import degan.settings
from degan import assemble, user_code
from degan.assemble import build_setup
from degan.core.job.setup import read
from degan.data.base import Batch
from degan.datasets import dataset
from degan.errors import SettingsError
from degan.training import build
from degan.training.learner.guard import NonFiniteGuard
from degan.worker.prepare import check_fit
from tests.degan.features.arena.test_world import assert_equal_bits, simulated
from tests.golden.runs import live, silent
from tests.support.learner_views import tensors_of

CLASSIFIER = {"classifier": {"name": "mlp", "hidden": 8, "image_size": 8}}
GAN = {"model": {"name": "dcgan", "latent": 4, "width": 8}, "regularisation": {"spectral_norm": True}}
HEAD = CLASSIFIER | {"keep_local": ["classifier.head"]}
# The discriminator, and the generator's first BatchNorm layer.
PRIVATE = GAN | {"keep_local": ["discriminator", "generator.body.1.*"]}
STEPS = 8

PARAMETERS = {"name": "partial_exchange", "parts": 2, "slack": 3, "codec": "int8"}
GRADIENTS = {"name": "partial_exchange", "exchange": "gradients", "own": "delayed", "slack": 2}
FEDERATED = {"name": "federated", "local_steps": 2, "fraction": 1, "leaders": 1}
GOSSIP = {"name": "gossip", "graph": {"kind": "complete"}}
AVERAGING = [PARAMETERS, GRADIENTS, FEDERATED, GOSSIP]

PERSONAL = """
from degan.algorithms import OnRounds

BODY = 64 * 8 + 8

class Personal(OnRounds):
    def answer(self, asked):
        model = self.model.copy()
        model[:BODY] = asked["model"][:BODY]
        self.model = model
        self.train()
        return {"body": self.model[:BODY]}

    def merge(self, shared, answers):
        model = shared["model"].copy()
        model[:BODY] = answers.mean("body")
        return {"model": model}
"""


def blocks(mode, networks, **run):
    return {
        "name": "local-tensors",
        "peers": 3,
        "device": "cpu",
        "data": {"name": "digits", "batch_size": 4, "split": {"kind": "dirichlet"}},
        "mode": mode,
        "run": {"steps": STEPS, "evaluate_every": 0, "snapshot_every": 0, **run},
        **networks,
    }


def experiment(mode, networks, **run):
    return degan.settings.build(blocks(mode, networks, **run))


def final(run):
    return [load_file(run / f"w{worker}/checkpoints/{STEPS:06d}/model.safetensors") for worker in range(3)]


def trained(settings, run):
    live(settings, run)
    return final(run)


def differing(one, other):
    return {name for name in one if not torch.equal(one[name], other[name])}


def assert_sync_points_change_nothing(quiet, busy, tmp_path):
    """Also after a resume from one of them."""
    expected = trained(quiet, tmp_path / "quiet")
    assert [*map(differing, expected, trained(busy, tmp_path / "busy"), strict=True)] == [set()] * 3

    for worker in range(3):
        for step in (STEPS - 1, STEPS):
            shutil.rmtree(tmp_path / f"busy/w{worker}/checkpoints/{step:06d}")
    live(busy, tmp_path / "busy", resumes=True)
    assert [*map(differing, expected, final(tmp_path / "busy"), strict=True)] == [set()] * 3


def named(mode):
    return "-".join(str(mode[key]) for key in ("name", "exchange") if key in mode)


@pytest.mark.costly
@pytest.mark.parametrize("mode", AVERAGING, ids=named)
def test_local_tensors_differ_between_workers_and_the_arena_has_the_same(mode, tmp_path):
    settings = experiment(mode, PRIVATE, checkpoint_every=3)
    first, second, _ = trained(settings, tmp_path)

    gaps = {name: float((first[name] - second[name]).abs().max()) for name in first if "num_batches" not in name}
    of_generator = {name for name, gap in gaps.items() if name.startswith("generator.") and gap > 1e-6}
    assert of_generator == {f"generator.body.1.{key}" for key in ("weight", "bias", "running_mean", "running_var")}
    assert all(gap > 0 for name, gap in gaps.items() if name.startswith("discriminator.") and "original" in name)
    # A worker that may not lead has an EMA of its local tensors too.
    assert not torch.equal(second["ema.body.1.bias"], torch.zeros_like(second["ema.body.1.bias"]))
    assert_equal_bits(simulated(settings), tmp_path)


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("networks", [GAN, PRIVATE], ids=["shared", "local"])
@pytest.mark.parametrize("mode", AVERAGING, ids=named)
def test_drawing_and_checkpointing_change_nothing(mode, networks, tmp_path):
    busy = experiment(mode, networks, snapshot_every=3, checkpoint_every=1)
    assert_sync_points_change_nothing(experiment(mode, networks), busy, tmp_path)


@pytest.mark.costly
@pytest.mark.parametrize("pattern", ["generator", "*.running_*"])
@pytest.mark.parametrize("mode", [PARAMETERS, FEDERATED, GOSSIP, {"name": "parallel_sgd"}], ids=named)
def test_a_whole_generator_or_only_statistics_may_be_local(mode, pattern):
    played = simulated(experiment(mode, GAN | {"keep_local": [pattern]}))
    states = []
    for worker in played.workers[:2]:
        played.enter(worker)
        states.append(tensors_of(played.learner))
    for name, is_local in (
        ("generator.body.1.running_mean", True),
        ("generator.body.0.weight", pattern == "generator"),
    ):
        assert torch.allclose(states[0][name], states[1][name], atol=1e-6) != is_local, name
    assert torch.allclose(states[0]["discriminator.body.3.weight"], states[1]["discriminator.body.3.weight"])


@pytest.mark.slow
@pytest.mark.parametrize("leaders", [1, 3])
def test_evaluating_leaves_the_personal_layers_of_a_users_algorithm(leaders, tmp_path):
    (tmp_path / "my.py").write_text(PERSONAL)
    file, code = tmp_path / "experiment.yaml", str(tmp_path / "my.py")
    file.write_text(degan.settings.dump(experiment(FEDERATED | {"leaders": leaders}, CLASSIFIER)))
    quiet = ["mode.name=personal"]
    busy = [*quiet, "run.evaluate_every=1", "run.checkpoint_every=1"]
    try:
        user_code.use(code)
        quiet_run, busy_run = (degan.settings.load(file, words, code=code) for words in (quiet, busy))
        assert_sync_points_change_nothing(quiet_run, busy_run, tmp_path)
    finally:
        user_code.give({})
    # The same algorithm by the setting.
    by_setting = trained(experiment(FEDERATED, HEAD), tmp_path / "setting")
    assert torch.equal(by_setting[0]["classifier.body.weight"], final(tmp_path / "busy")[0]["classifier.body.weight"])


def test_local_tensors_are_in_nothing_that_a_runner_can_send():
    learner = build_setup(experiment(FEDERATED, PRIVATE), 0).learner
    marker = 123.0
    with torch.no_grad():
        modules = learner.modules
        for module in (modules["discriminator"], modules["generator"].body[1], modules["ema"].body[1]):
            for tensor in module.state_dict().values():
                tensor.fill_(marker)
    before = tensors_of(learner)

    vectors, counters = learner.state()
    sent = np.concatenate([*vectors.values(), learner.parameters((0, learner.size)), learner.statistics()])
    assert marker not in sent and marker not in counters.values()
    assert not any(name.startswith("discriminator") for name in vectors)

    learner.load({name: np.full_like(vector, 7) for name, vector in vectors.items()}, dict.fromkeys(counters, 7))
    kept = before.keys() - differing(before, tensors_of(learner))
    assert kept == {name for name, tensor in before.items() if (tensor == marker).all()}


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("mode", [PARAMETERS, GRADIENTS, FEDERATED | {"local_steps": 1}, GOSSIP], ids=named)
@pytest.mark.parametrize("networks", [CLASSIFIER, {"model": GAN["model"]}], ids=["classifier", "gan"])
def test_with_every_parameter_local_a_mode_is_the_local_mode(mode, networks):
    """No spectral norm: on some processors its matrix-vector products round by the address of the weights."""

    def train(settings):
        setup = build_setup(settings, 1)
        runner = assemble.build(setup.context(silent))
        runner.begin([], {}, None)
        for step in range(1, 4):
            runner.step(step, setup.shard.next_batch, False)
        return tensors_of(setup.learner)

    alone = train(experiment({"name": "local"}, networks))
    assert not differing(alone, train(experiment(mode, networks | {"keep_local": ["*"]})))


def test_a_local_gradient_that_is_not_finite_is_not_applied():
    learner = build.build(experiment(FEDERATED, HEAD), (1, 8, 8), 10, 0, torch.device("cpu"))
    learner.modules["classifier"].head.bias.register_hook(lambda gradient: gradient * np.nan)
    before, whole = tensors_of(learner), (0, learner.size)

    batch = Batch(torch.ones(4, 1, 8, 8), torch.arange(4))
    gradient, _, is_fine = NonFiniteGuard(learner, silent).gradients(whole, batch)
    learner.apply(whole, gradient)
    assert not is_fine and not differing(before, tensors_of(learner))


@pytest.mark.parametrize(
    ("mode", "networks", "patterns", "said"),
    [
        (FEDERATED, CLASSIFIER, ["discriminator"], "keep_local: 'discriminator' matches no tensor.*classifier.head"),
        (FEDERATED, CLASSIFIER, ["classifier.head", "head"], "keep_local: 'head' matches no tensor"),
        (FEDERATED, GAN, [""], "keep_local: '' matches no tensor"),
        (FEDERATED, GAN, ["ema"], "keep_local: 'ema' matches no tensor"),
        ({"name": "multi_discriminator"}, GAN, ["*.body.1"], "keep_local: names generator.body.1"),
        ({"name": "multi_discriminator", "swap_every": 1}, GAN, ["discriminator"], "mode.swap_every"),
        ({"name": "cellular"}, GAN, ["discriminator"], "keep_local: mode cellular"),
        ({"name": "one_shot"}, CLASSIFIER, ["classifier.head"], "keep_local: mode one_shot"),
    ],
)
def test_patterns_that_cannot_work_are_refused_before_the_workers_start(mode, networks, patterns, said):
    with pytest.raises(SettingsError, match=said):
        settings = experiment(mode, networks | {"keep_local": patterns})
        check_fit(settings, read(dataset, settings).source)
