"""Learner of a person in the learners: frozen parts, own modes, counts, and callbacks that leave no trace."""

import copy
import functools
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import prune, spectral_norm, weight_norm

import degan.settings
from degan import user_code
from degan.assemble import program_of
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.alone import AloneRunner
from degan.core.runtime.context import Context
from degan.core.runtime.final_exchange.bundle import Bundle
from degan.core.runtime.final_exchange.bundles import run_digest
from degan.core.runtime.rivals import Rivals
from degan.data.base import Batch
from degan.errors import SettingsError, UsageError
from degan.features.one_shot.teachers import Teacher
from degan.models.evaluating import evaluating
from degan.storage.artifacts import learner_state
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.trained.saved import Saved
from degan.training import build
from degan.training.learner.protocol import Learner
from tests.support.learner_views import tensors_of, unlabelled
from tests.support.outputs import outputs_of
from tests.support.torchscript import needs_torchscript

SHAPE, LATENT = (1, 4, 4), 3
CPU = torch.device("cpu")


class Generator(nn.Module):
    """A frozen part, a BatchNorm layer that stays in `eval()`, dropout, a count of steps and a running mean."""

    def __init__(self):
        super().__init__()
        self.features = nn.Linear(LATENT, 8).requires_grad_(False)
        self.kept, self.norm = nn.BatchNorm1d(8).eval(), nn.BatchNorm1d(8)
        self.last = nn.Sequential(nn.Dropout(0.1), nn.Linear(8, 16))
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))
        self.register_buffer("mean", torch.zeros(8))
        self.register_buffer("order", torch.randperm(8))

    def forward(self, latents):
        found = self.norm(self.kept(self.features(latents)))[:, self.order]
        if self.training:
            self.steps = self.steps + 1
            self.mean = 0.5 * self.mean + 0.5 * found.mean(dim=0).detach() + 1
        return torch.tanh(self.last(found - self.mean)).view(-1, *SHAPE)


def discriminator():
    return nn.Sequential(nn.Flatten(), nn.Linear(16, 8), nn.LeakyReLU(0.2), nn.Linear(8, 1))


@pytest.fixture(autouse=True)
def code():
    yield user_code.give({"generator": Generator, "discriminator": discriminator})
    user_code.give({})


def settings_of(**more):
    return degan.settings.build(
        {
            "name": "own",
            "peers": 1,
            "data": {"name": "digits", "batch_size": 4},
            "model": {"name": "own", "latent": LATENT},
            "mode": {"name": "local"},
        }
        | more
    )


def new_learner(**more) -> Learner:
    return build.build(settings_of(**more), SHAPE, 2, 0, CPU)


def train(learner, steps=3, seed=1):
    mode, generator = AloneRunner(program_of(learner.settings), 0, learner), torch.Generator().manual_seed(seed)
    for step in range(steps):
        mode.step(step + 1, lambda: unlabelled(torch.rand(4, *SHAPE, generator=generator)), False)
    return learner


def test_a_frozen_part_stays_and_the_average_has_all_that_the_generator_has():
    learner = new_learner()
    before = tensors_of(learner)
    after = tensors_of(train(learner))
    still = [name for name in before if name.startswith("generator.") and torch.equal(before[name], after[name])]
    of_frozen = {"features.weight", "features.bias", "order"}
    assert set(still) == {
        f"generator.{name}"
        for name in of_frozen | {"kept.running_mean", "kept.running_var", "kept.num_batches_tracked"}
    }
    assert after["generator.steps"] == after["ema.steps"] == 3
    assert all(torch.equal(after[f"generator.{name}"], after[f"ema.{name}"]) for name in of_frozen)
    assert (after["ema.mean"] > 0.1).all(), "the average follows a buffer that is assigned anew"


@torch.no_grad()
def look(networks):
    """A callback that does all that a careless one does."""
    networks["generator"](torch.randn(5, LATENT))
    for network in networks.values():
        network.eval().requires_grad_(False)
        network.zero_grad()
        assert not any(module.training for module in network.modules())
        network.half()
    random.random(), np.random.rand(), torch.rand(3)


def test_a_callback_leaves_no_trace_in_the_training():
    disturbed, expected = new_learner(), new_learner()
    for learner in (disturbed, expected):
        torch.manual_seed(5)
        train(learner)
        if learner is disturbed:
            states = random.getstate(), np.random.get_state()[1].tolist()
            with learner.lent(7) as networks:
                drawn = torch.rand(1)
                look(networks)
            assert states == (random.getstate(), np.random.get_state()[1].tolist())
            with learner.lent(7):
                assert torch.rand(1) == drawn, "its own numbers are those of the seed"
        train(learner, seed=2)
    found, wanted = tensors_of(disturbed), tensors_of(expected)
    assert [name for name in wanted if not torch.equal(found[name], wanted[name])] == []


def test_new_weights_of_a_callback_count_and_their_buffers_too():
    learner = new_learner()
    with learner.lent(1) as networks:
        weight = networks["generator"].last[1].weight
        weight.data = torch.full_like(weight, 0.25)
        networks["generator"].steps.fill_(7)
        networks["discriminator"](torch.ones(2, *SHAPE))
    assert (learner.parameters((0, learner.size)) == 0.25).sum() == 8 * 16
    assert tensors_of(learner)["generator.steps"] == 7


def test_a_callback_that_changes_the_networks_is_refused_by_name():
    learner = new_learner()
    message = r"generator\.last\.1\.bias was 16 at the start, and now it is not there"
    with pytest.raises(UsageError, match=message), learner.lent(1) as networks:
        networks["generator"].last[1] = nn.Identity()


def test_a_parameter_of_both_networks_is_refused_by_its_names():
    layer = nn.Linear(16, 16)
    user_code.give(
        {
            "generator": lambda: nn.Sequential(nn.Linear(LATENT, 16), layer, nn.Unflatten(1, SHAPE)),
            "discriminator": lambda: nn.Sequential(nn.Flatten(), layer, nn.Linear(16, 1)),
        }
    )
    with pytest.raises(UsageError, match=r"generator\.1\.weight and discriminator\.1\.weight"):
        new_learner()


def test_a_saved_learner_goes_on_to_the_same_weights():
    first, other = train(new_learner()), new_learner()
    saved = learner_state.model_tensors(first), learner_state.optimiser_tensors(first), learner_state.counters(first)
    saved = copy.deepcopy(saved)
    expected = tensors_of(train(first, seed=2))
    learner_state.load(other, *saved)
    found = tensors_of(train(other, seed=2))
    assert [name for name in expected if not torch.equal(found[name], expected[name])] == []


def test_what_does_not_learn_has_figures_that_tell_hosts_apart():
    facts = [new_learner().untrained_metadata() for _ in range(2)]
    names = ("features.weight", "features.bias", "order")
    assert facts[0] == facts[1] and set(facts[0]) == {f"model (values of generator.{name})" for name in names}

    def other():
        generator = Generator()
        generator.order = generator.order.flip(0)
        generator.register_buffer("mask", torch.tensor([0.0, -torch.inf, torch.nan]))
        generator.register_buffer("wave", torch.tensor([1 + 2j]))
        for number in range(30):
            generator.register_buffer(f"b{number}", torch.tensor(2.0 + number))
        return generator

    user_code.give({"generator": other, "discriminator": discriminator})
    changed = new_learner().untrained_metadata()
    assert changed == new_learner().untrained_metadata()
    assert {name for name in facts[0] if facts[0][name] != changed[name]} == {"model (values of generator.order)"}
    assert len(changed) == 21 and "model (values of 15 more tensors)" in changed


def test_a_kept_teacher_of_an_earlier_version_is_still_of_its_run():
    settings = settings_of(
        mode={"name": "one_shot"}, model=None, classifier={"name": "resnet", "norm": "batch"}, peers=2
    )
    learner = build.build(settings, (1, 32, 32), 2, 0, CPU)
    contexts = [
        Context(settings, 0, learner, {"data": 1} | more, {}, print, outgoing_of(settings))
        for more in ({}, {"model (values of a)": 3.5})
    ]
    assert run_digest(contexts[0]) == run_digest(contexts[1])


@pytest.mark.parametrize("change", [weight_norm, functools.partial(prune.l1_unstructured, name="weight", amount=0.5)])
@pytest.mark.filterwarnings("ignore:.*weight_norm.*:FutureWarning")
def test_a_network_that_is_an_object_is_copied_with_what_it_has_computed(change):
    layer = nn.Linear(LATENT, 16)
    change(layer)
    user_code.give({"generator": nn.Sequential(layer, nn.Unflatten(1, SHAPE)), "discriminator": discriminator})
    before, after = tensors_of(new_learner()), tensors_of(train(new_learner()))
    assert not torch.equal(before["generator.0.bias"], after["generator.0.bias"])


def test_a_second_norm_of_a_layer_is_refused_by_its_name():
    def normed():
        network = discriminator()
        spectral_norm(network[1])
        return network

    user_code.give({"generator": Generator, "discriminator": normed})
    with pytest.raises(SettingsError, match=r"spectral_norm: layer 1 "):
        new_learner(regularisation={"spectral_norm": True})


def test_a_function_that_returns_one_network_again_is_refused():
    network = Generator()
    user_code.give({"generator": lambda: network, "discriminator": discriminator})
    new_learner()
    with pytest.raises(UsageError, match=r"generator\.kept\.weight has a gradient already; return a new network"):
        new_learner()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("make", [lambda given: given, lambda given: lambda: given])
@pytest.mark.parametrize("is_traced", [False, True])
@needs_torchscript
def test_a_network_of_torchscript_trains(is_traced, make):
    layers = nn.Sequential(nn.Linear(LATENT, 16), nn.BatchNorm1d(16), nn.Unflatten(1, SHAPE))
    compiled = torch.jit.trace(layers, torch.ones(2, LATENT)) if is_traced else torch.jit.script(layers)
    user_code.give({"generator": make(compiled), "discriminator": discriminator})
    learner = new_learner()
    before, after = tensors_of(learner), tensors_of(train(learner))
    assert not any(torch.equal(before[name], after[name]) for name in before if "num_" not in name)


class Drawing(nn.Module):
    """A layer whose inputs have an order that is drawn, and not saved."""

    def __init__(self):
        super().__init__()
        self.layer, self.order = nn.Linear(LATENT, 16), torch.randperm(16)
        self.register_buffer("scale", torch.rand(16), persistent=False)

    def forward(self, latents):
        return (self.layer(latents)[:, self.order] * self.scale).view(-1, *SHAPE)


def test_networks_that_are_built_again_draw_what_is_not_saved_again(tmp_path):
    user_code.give({"generator": Drawing, "discriminator": discriminator})
    learner = train(new_learner())
    latents = torch.randn(5, LATENT)
    population = learner.state()[0]
    assert torch.allclose(Rivals(learner).samples_of(population, latents), learner.generator.module(latents))
    settings = settings_of()
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(settings), encoding="utf-8")
    model, optimiser = learner_state.model_tensors(learner), learner_state.optimiser_tensors(learner)
    values = {"sample_shape": list(SHAPE)}
    Checkpoints(tmp_path / "w0" / "checkpoints", 1).save(Checkpoint(3, model, optimiser, values, {}))
    assert torch.allclose(Saved.load(tmp_path, 0).network(latents), learner.sample(latents))


def test_rivals_have_the_frozen_part_of_the_bench():
    learner = train(new_learner())
    learner.modules["generator"].features.weight.data.add_(1)
    latents = torch.randn(5, LATENT)
    with evaluating(learner.generator.module) as network:
        assert torch.allclose(Rivals(learner).samples_of(learner.state()[0], latents), network(latents))


class Critic(nn.Module):
    """A classifier with a frozen part, and an order that is drawn."""

    def __init__(self):
        super().__init__()
        self.features, self.norm = nn.Linear(16, 8).requires_grad_(False), nn.BatchNorm1d(8)
        self.last, self.order = nn.Linear(8, 2), torch.randperm(8)

    def forward(self, samples):
        return self.last(self.norm(self.features(samples.flatten(1)))[:, self.order])


def test_a_teacher_is_what_its_worker_has_trained():
    user_code.give({"classifier": Critic})
    learner = new_learner(model=None, classifier={"name": "own"})
    generator = torch.Generator().manual_seed(1)
    samples = torch.rand(6, *SHAPE, generator=generator)
    AloneRunner(program_of(settings_of()), 0, learner).step(1, lambda: Batch(samples, torch.arange(6) % 2), False)
    vectors = learner.state(["classifier", "classifier.buffers"])[0]
    settings = settings_of(
        model=None, classifier={"name": "own"}, mode={"name": "one_shot", "by": {"kind": "generators"}}
    )
    teacher = Teacher(settings, Bundle(0, vectors, (3.0, 3.0), 0.5, (0.0,), (1.0,)), SHAPE, CPU)
    assert torch.allclose(teacher.network(samples), outputs_of(learner, samples))


class Merging(nn.Linear):
    """Adds its trained part to its frozen weight in evaluation mode, as layers of LoRA do."""

    def __init__(self):
        super().__init__(LATENT, 16)
        self.weight.requires_grad_(False)
        self.more, self.is_merged = nn.Parameter(torch.zeros(16, LATENT)), False

    def train(self, mode=True):
        if self.is_merged == mode:
            self.weight.data.add_(self.more.detach(), alpha=-1 if mode else 1)
            self.is_merged = not mode
        return super().train(mode)

    def forward(self, latents):
        weight = self.weight if self.is_merged else self.weight + self.more
        return nn.functional.linear(latents, weight).view(-1, *SHAPE)


def test_layers_that_merge_their_weights_for_evaluation_show_and_save_what_was_trained():
    user_code.give({"generator": Merging, "discriminator": discriminator})
    learner = train(new_learner())
    latents = torch.randn(5, LATENT)
    saved = {name.removeprefix("ema."): one for name, one in tensors_of(learner).items() if name.startswith("ema.")}
    assert saved["more"].any()
    expected = nn.functional.linear(latents, saved["weight"] + saved["more"]).view(-1, *SHAPE)
    torch.testing.assert_close(learner.sample(latents), expected)
    with learner.lent(1) as networks:
        torch.testing.assert_close(networks["ema"](latents), expected)
