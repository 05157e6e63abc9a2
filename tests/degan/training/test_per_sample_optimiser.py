"""An optimiser in the manner of Opacus: it reads, and must clear, what each backward pass leaves on the parameters."""

import pytest
import torch
from torch import nn

from degan import user_code
from degan.errors import SettingsError
from tests.support import tasks


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


class Clipping(torch.optim.SGD):
    def __init__(self, parameters):
        super().__init__(parameters, 0.1, momentum=0.5)

    def step(self):
        (weight,) = self.param_groups[0]["params"]
        (by_sample,) = weight.by_sample
        weight.grad = by_sample.renorm(2, 0, 0.1).sum(0, keepdim=True)
        super().step()

    def zero_grad(self):
        self.param_groups[0]["params"][0].by_sample = []
        super().zero_grad()


def model():
    layer = nn.Linear(4, 1, bias=False)
    nn.init.ones_(layer.weight)
    return layer


def loss(model, batch):
    outputs = model(batch[0])
    if outputs.requires_grad:
        outputs.register_hook(lambda gradient: model.weight.by_sample.append(gradient * batch[0]))
    return (outputs[:, 0] - batch[1]).square().mean()


def test_it_trains_as_in_a_plain_loop(caplog):
    setup = tasks.set_up(model=model, loss=loss, optimiser=Clipping)
    plain, shard = model(), setup.shard.rewound()
    optimiser = Clipping(plain.parameters())
    for _ in range(3):
        optimiser.zero_grad()
        loss(plain, shard.next_batch().samples).backward()
        optimiser.step()
    assert torch.equal(tasks.weights(tasks.train(setup, 3)), plain.weight[0]) and not caplog.text

    whole = 0, setup.learner.size
    gradient, _ = setup.learner.gradients(whole, setup.shard.next_batch())
    assert gradient.any()
    setup.learner.apply(whole, gradient + 1)
    assert "the algorithm has changed the gradient" in caplog.text


def test_no_custom_optimiser_takes_the_trial_steps_of_a_lookahead():
    def optimiser(model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def loss(model, batch):
        return model(batch[0]).square().mean()

    mode = {"name": "partial_exchange", "exchange": "gradients", "own": "lookahead"}
    with pytest.raises(SettingsError, match="^mode.own"):
        tasks.set_up({"mode": mode}, model=model, loss=loss, optimiser=optimiser)
    tasks.set_up({"mode": mode | {"own": "delayed"}}, model=model, loss=loss, optimiser=optimiser)


def test_it_cannot_apply_averaged_gradients():
    mode = {"name": "partial_exchange", "exchange": "gradients", "parts": 1}
    with pytest.raises(SettingsError, match="^mode.exchange"):
        tasks.set_up({"mode": mode}, model=model, loss=loss, optimiser=Clipping)
