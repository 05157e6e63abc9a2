"""Mixed precision, accumulation, channels-last and backward passes within a loss, against plain PyTorch."""

import copy

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import degan.settings
from degan.core.runtime.split_step import SplitStep
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.errors import UsageError
from degan.features.one_shot.auxiliary_gan import AuxiliaryGan
from degan.storage.artifacts import learner_state
from degan.training.device import precision
from degan.training.gan.gan_pair import GanPair
from degan.training.learner.accumulation import Batches
from tests.support import tasks

SGD = {"algorithm": "sgd", "lr": 0.01}
CPU = torch.device("cpu")


def set_up(optimiser=None, batch_size=8, **parts):
    data = {"name": "own", "batch_size": batch_size}
    return tasks.set_up({"optimiser": SGD | (optimiser or {}), "data": data}, **parts)


def trained(setup, steps):
    """The weights after so many steps behind the guard."""
    training = Training(setup.settings, setup.learner, lambda line: None)
    for _ in range(steps):
        training.begin(setup.shard.next_batch)
        training.train()
    return tasks.weights(setup)


def plain(setup, loss, steps, dtype=None):
    """The same by the loop of torch's documentation; returns the weights and the loss scale."""
    network = copy.deepcopy(setup.learner.modules["classifier"])
    optimiser, shard = torch.optim.SGD(network.parameters(), SGD["lr"]), setup.shard.rewound()
    scaler = torch.amp.GradScaler("cpu", enabled=dtype == torch.float16)
    for _ in range(steps):
        optimiser.zero_grad()
        with torch.autocast("cpu", dtype, enabled=dtype is not None):
            value = loss(network, shard.next_batch().samples)
        scaler.scale(value).backward()
        scaler.step(optimiser)
        scaler.update()
    return nn.utils.parameters_to_vector(network.parameters()).detach(), scaler.get_scale()


def by_layers(model, batch):
    return (model[2](model[1](model[0](batch[0])))[:, 0] - batch[1]).square().mean()


# --- precision ------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("name", ["bfloat16", "float16"])
def test_mixed_precision_is_autocast_and_a_grad_scaler_around_the_whole_loss(name):
    setup = set_up({"mixed_precision": name}, loss=by_layers)
    expected, scale = plain(setup, by_layers, 12, getattr(torch, name))
    torch.testing.assert_close(trained(setup, 12), expected, rtol=0, atol=1e-7)
    assert (expected - trained(set_up(loss=by_layers), 12)).abs().max() > 1e-5
    if name == "float16":
        assert setup.learner.passes.state()["loss_scale.classifier"][0] == scale < 2**16


@pytest.mark.slow
def test_a_checkpoint_has_the_loss_scale():
    first, second = (set_up({"mixed_precision": "float16"}) for _ in range(2))
    trained(first, 8)
    second.restore(first.checkpoint(8, ({}, {})))
    assert torch.equal(trained(first, 3), trained(second, 3))


def test_the_scale_doubles_after_its_interval_and_stays_at_least_one():
    scale = precision.LossScale(torch.tensor(4.0), torch.tensor(precision.GROWTH_INTERVAL - 2.0))
    found = []
    for value in (1.0, 1.0, *[torch.nan] * 4, 1.0):
        scale = scale.unscale([torch.tensor([value])])
        found.append(float(scale.factor))
    assert found == [4, 8, 4, 2, 1, 1, 1]


@pytest.mark.slow
def test_a_frozen_base_in_16_bits_is_evaluated_under_autocast():
    def model():
        return nn.Sequential(nn.Linear(4, 8).bfloat16().requires_grad_(False), nn.Linear(8, 1), nn.Flatten(0))

    setup = set_up({"mixed_precision": True}, model=model, metrics=tasks.metrics)
    assert 0 < setup.learner.measure(setup.evaluator.evaluate)[0].value < 20


@pytest.mark.costly
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:The .grad attribute")
@pytest.mark.parametrize("is_in_place", [False, True])
def test_a_compiled_network_computes_in_bfloat16(is_in_place):
    class Telling(nn.Linear):
        def forward(self, inputs):
            outputs = super().forward(inputs)
            return outputs[:, 0], outputs.element_size()

    def model():
        network = Telling(4, 1)
        if not is_in_place:
            return torch.compile(network, backend="aot_eager")
        network.compile(backend="aot_eager")
        return network

    def loss(model, batch):
        outputs, size = model(batch[0])
        sizes.append(size)
        return (outputs - batch[1]).square().mean()

    sizes = []
    setup = set_up({"mixed_precision": True}, model=model, loss=loss)
    sizes.clear()
    trained(setup, 2)
    assert sizes == [2, 2]


# --- accumulation ---------------------------------------------------------------------------------


def zeroing(model, batch):
    model.zero_grad(set_to_none=False)
    return tasks.loss(model, batch)


@pytest.mark.slow
@pytest.mark.parametrize("loss", [tasks.loss, zeroing])
@pytest.mark.parametrize("more", [{}, {"clip": 0.5}])
def test_accumulated_batches_are_one_large_batch(loss, more):
    # An epoch drops its incomplete batch, so both batch sizes must divide the data.
    data = (tasks.INPUTS[:96], tasks.TARGETS[:96]), tasks.DATA[1]
    small, large = set_up({"accumulate": 3} | more, loss=loss, dataset=data), set_up(more, 24, dataset=data)
    torch.testing.assert_close(trained(small, 6), trained(large, 6), rtol=0, atol=1e-6)
    assert small.shard.drawn == large.shard.drawn == 144


def pair_of(*changes):
    settings = degan.settings.load("smoke", ["mode.name=local", "model.hidden=8", "optimiser.algorithm=sgd", *changes])
    return GanPair(settings, (1, 4, 4), 0, CPU)


@pytest.mark.parametrize("updates", ["simultaneous", "alternating"])
def test_a_gan_accumulates_the_gradients_of_its_batches(updates):
    pieces = [Batch(torch.rand(4, 1, 4, 4), torch.zeros(4, dtype=torch.int64)) for _ in range(2)]
    pair, single = pair_of(), pair_of()
    whole = 0, pair.size
    expected = np.mean([single.gradients(whole, piece)[0].copy() for piece in pieces], axis=0)

    for section in pair.sections(updates):
        found = pair.gradients(section, Batches.of(pieces, is_raw=False))[0]
        np.testing.assert_allclose(found, expected[slice(*section)], atol=1e-7)
    assert torch.equal(pair.draw(1), single.draw(1))
    assert torch.equal(pair.generator.statistics(), single.generator.statistics())


def test_the_gan_beside_a_one_shot_teacher_takes_one_step_for_the_accumulated_batches():
    pair = pair_of("optimiser.accumulate=2", "optimiser.algorithm=adam")
    batches = [Batch(torch.rand(4, 1, 4, 4), torch.zeros(4, dtype=torch.int64))] * 2
    AuxiliaryGan(pair.settings, pair, print).train(1, batches)
    assert pair.state()[1]["generator"] == 1


@pytest.mark.parametrize("mode", ["multi_discriminator", "cellular"])
def test_modes_with_steps_of_their_own_refuse_accumulation(mode):
    with pytest.raises(UsageError, match=f"optimiser.accumulate: mode {mode}"):
        degan.settings.load("smoke", [f"mode.name={mode}", "optimiser.accumulate=2"])


def test_the_split_step_of_a_gan_unscales_its_gradients():
    found = []
    for name in ("false", "float16"):
        step = SplitStep(pair := pair_of(f"optimiser.mixed_precision={name}"))
        pair.passes._initial_scale = 256.0
        fakes = step.make_fakes(1, 8)
        feedback, _ = step.feedback(fakes[0].detach().numpy())
        found.append(np.concatenate([feedback.ravel(), step.generator_gradient(fakes, [feedback])]))
    assert 0 < np.linalg.norm(found[1] - found[0]) < 0.05 * np.linalg.norm(found[0])


# --- a loss that does more ------------------------------------------------------------------------


def in_halves(model, batch):
    if torch.is_grad_enabled():
        (tasks.loss(model, [part[:4] for part in batch]) / 2).backward()
    return tasks.loss(model, [part[4:] for part in batch]) / 2


def adversarial(model, batch):
    inputs = batch[0].clone().requires_grad_()
    tasks.loss(model, (inputs, batch[1])).backward()
    model.zero_grad()
    return tasks.loss(model, (inputs.detach() + 0.1 * inputs.grad.sign(), batch[1]))


def looking(model, batch):
    value = tasks.loss(model, batch)
    value.backward(retain_graph=True)
    model.zero_grad()
    return value


def zeroed_first(model, batch):
    model.zero_grad()
    return in_halves(model, batch)


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("loss", [in_halves, adversarial, looking, zeroed_first])
def test_a_backward_pass_within_the_loss_counts_as_in_a_plain_loop(loss):
    setup = set_up(loss=loss)
    expected, _ = plain(setup, loss, 4)
    torch.testing.assert_close(trained(setup, 4), expected, rtol=0, atol=1e-7)


def test_a_backward_pass_within_the_loss_gets_the_keywords_of_a_newer_pytorch(monkeypatch):
    def newer(*arguments, option=None, **others):
        options.append(option)
        backward(*arguments, **others)

    def loss(model, batch):
        if torch.is_grad_enabled():
            torch.autograd.backward(tasks.loss(model, batch), option="given")
        return tasks.loss(model, batch)

    backward, options = torch.autograd.backward, []
    monkeypatch.setattr(torch.autograd, "backward", newer)
    trained(set_up(loss=loss), 1)
    assert "given" in options


def spent(model, batch):
    value = tasks.loss(model, batch)
    value.backward()
    return value


def detached(model, batch):
    return spent(model, batch).detach()


def retained(model, batch):
    value = tasks.loss(model, batch)
    value.backward(retain_graph=True)
    return value


def regularised(model, batch):
    return retained(model, batch) + model[0].weight.square().sum()


def retained_after_a_half(model, batch):
    (tasks.loss(model, [part[:4] for part in batch]) / 2).backward()
    return retained(model, [part[4:] for part in batch]) / 2


def retained_before_a_discarded_pass(model, batch):
    value = retained(model, [part[4:] for part in batch])
    model.zero_grad()
    (tasks.loss(model, [part[:4] for part in batch]) / 2).backward()
    return value / 2


def retained_now_and_then(model, batch):
    return (retained if batch[1][0] > batch[1][1] else tasks.loss)(model, batch)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("loss", "same_as", "dtype"),
    [
        (retained, tasks.loss, None),
        (retained, tasks.loss, "float16"),
        (retained_now_and_then, tasks.loss, None),
        (regularised, lambda model, batch: tasks.loss(model, batch) + model[0].weight.square().sum(), None),
        (retained_after_a_half, tasks.loss, None),
        (retained_before_a_discarded_pass, tasks.loss, None),
    ],
)
def test_a_backward_pass_on_a_value_that_the_loss_returns_counts_once(loss, same_as, dtype):
    found, expected = (trained(set_up({"mixed_precision": dtype or False}, loss=one), 8) for one in (loss, same_as))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-7)


@pytest.mark.slow
def test_zero_grad_within_the_loss_keeps_the_accumulated_batches():
    found, expected = (trained(set_up({"accumulate": 2}, loss=one), 3) for one in (looking, tasks.loss))
    assert torch.equal(found, expected)


def scaled(model, batch):
    return torch.amp.GradScaler("cpu").scale(tasks.loss(model, batch))


@pytest.mark.parametrize(
    ("loss", "name", "fix"),
    [
        (spent, False, "optimiser.accumulate"),
        (detached, False, "optimiser.accumulate"),
        (in_halves, "float16", "optimiser.accumulate"),
        (scaled, False, "GradScaler.*optimiser.mixed_precision: float16"),
    ],
)
def test_a_loss_that_cannot_work_is_refused_with_the_setting(loss, name, fix):
    with pytest.raises(UsageError, match=fix):
        set_up({"mixed_precision": name}, loss=loss)


def test_an_optimiser_with_a_closure_is_refused_with_loss_scaling():
    with pytest.raises(UsageError, match="optimiser.mixed_precision: float16"):
        tasks.set_up(
            {"optimiser": {"mixed_precision": "float16"}}, optimiser=lambda parameters: torch.optim.LBFGS(parameters)
        )


# --- channels-last --------------------------------------------------------------------------------


@pytest.mark.slow
def test_channels_last_weights_stay_so_in_every_pass_and_row_major_in_the_vector():
    def model():
        return nn.Sequential(nn.Conv2d(3, 4, 3), nn.Conv2d(4, 2, 1)).to(memory_format=torch.channels_last)

    def loss(model, batch):
        seen.add((model[0].weight.stride(), model[1].weight.stride(), model[0](batch[0]).stride(1)))
        return F.mse_loss(model(batch[0]), batch[1])

    seen, data = set(), TensorDataset(torch.randn(24, 3, 4, 4), torch.randn(24, 2, 2, 2))
    setup = set_up(model=model, loss=loss, dataset=(data, data))
    network, expected = setup.learner.modules["classifier"], plain(setup, loss, 3)[0]
    seen.clear()

    torch.testing.assert_close(trained(setup, 3), expected, rtol=0, atol=1e-6)
    setup.learner.measure(setup.evaluator.evaluate)
    assert seen == {((27, 1, 9, 3), (4, 1, 4, 4), 1)}
    stored = learner_state.model_tensors(setup.learner)["classifier.0.weight"]
    assert np.array_equal(setup.learner.parameters((0, 108)), stored.flatten()) and torch.equal(
        stored, network[0].weight
    )
