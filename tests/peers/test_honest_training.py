"""The divergence check leaves honest trainings bitwise alone, and still leaves out an explosion in each of them."""

import itertools

import numpy as np
import pytest
import torch
from torch import nn

from peers.averaging import Averaging
from peers.errors import PeersError
from tests.simulator.loop_host import LoopHost
from tests.simulator.scenario import Scenario
from tests.simulator.scheduler import sleep
from tests.simulator.simulation import Simulation

pytestmark = pytest.mark.slow

CHANGE, ROUNDS = 6, 10
ROUTES = [
    {"route": route} | options
    for route in ("direct", "all_reduce")
    for options in ({}, {"slack": 2, "codec": "int8"}, {"parts": 2, "slack": 1, "outer_momentum": 0.5})
]


class Training:
    """A site's regression by an MLP. Only the odd site changes its training, from the round `CHANGE` on."""

    EXPLOSION = 1e3

    def __init__(self, is_odd):
        torch.manual_seed(0)
        self.is_odd, self.net = is_odd, self.build()
        self.optimiser = torch.optim.Adam(self.net.parameters(), 1e-4)
        self.draws = torch.Generator().manual_seed(int(is_odd))
        self.steps, self.has_changed = 1, False

    def build(self):
        return nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 1))

    def averaged(self):
        return {"module": self.net}

    def change(self):
        self.steps, self.optimiser.param_groups[0]["lr"] = 4, 0.05

    def loss(self, x):
        return (self.net(x) - x[:, :1]).square().mean()

    def run_pass(self, mean):
        if self.is_odd and mean.round >= CHANGE:
            self.has_changed = True
            self.change()
        for _ in range(self.steps):
            self.optimiser.zero_grad()
            self.loss(torch.randn(16, 8, generator=self.draws)).backward()
            self.optimiser.step()

    def explode(self, mean):
        for weights in self.net.parameters():
            weights.data.mul_(self.EXPLOSION)


class WarmRestart(Training):
    pass


class Unfreezing(Training):
    def build(self):
        net = super().build()
        net[:-1].requires_grad_(False)
        return net

    def change(self):
        self.steps = 12
        self.net.requires_grad_(True)


class LoRA(Training):
    def build(self):
        self.base = nn.Linear(8, 64).requires_grad_(False)
        return nn.ParameterList([0.01 * torch.randn(8, 8), torch.zeros(8, 64)])

    def loss(self, x):
        return (self.base(x) + x @ self.net[0] @ self.net[1] - x[:, :1]).square().mean()


class RareTokens(Training):
    def build(self):
        return nn.Embedding(2000, 4)

    def change(self):
        self.steps = 6

    def loss(self, x):
        return self.net(torch.arange(2000 if self.has_changed else 1)).square().mean()


class UnlikeBatchNorm(Training):
    def build(self):
        return nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 2))

    def change(self):
        pass

    def loss(self, x):
        return self.net(x * (6e4 if self.has_changed else 255 if self.is_odd else 1)).square().mean()


class StateDictList(UnlikeBatchNorm):
    # In a list, the other site's variances count in the update with which an explosion is compared.
    EXPLOSION = 1e7

    def averaged(self):
        return {"module": list(self.net.state_dict().values())}


class MostlyBuffers(Training):
    def averaged(self):
        self.net.register_buffer("counts", torch.ones(20_000))
        return {"module": self.net.state_dict()}

    def change(self):
        self.net.counts += 1e4

    def explode(self, mean):
        super().explode(mean)
        self.net.counts *= 1e3


class WarmStartedGan(Training):
    def build(self):
        return nn.ModuleList([nn.Linear(8, 8), super().build()])

    def loss(self, x):
        generator, critic = self.net
        if not self.has_changed:
            return (generator(x) - x).square().mean()
        held = {name: one.detach() for name, one in critic.named_parameters()}
        logits = -critic(x + 2), critic(generator(x).detach()), -torch.func.functional_call(critic, held, generator(x))
        return nn.functional.softplus(torch.cat(logits)).mean()


class HundredToOne(Training):
    """The large site reaches a distant optimum in its first pass."""

    def __init__(self, is_odd):
        super().__init__(is_odd)
        self.steps = 100 if is_odd else 1
        self.optimiser = torch.optim.SGD(self.net.parameters(), 1e-3, momentum=0.9)

    def build(self):
        return nn.Linear(8, 1)

    def change(self):
        pass

    def loss(self, x):
        return (self.net(x) - 10 * x.sum(1, keepdim=True)).square().mean()


class RisingCounts(Training):
    def averaged(self):
        return {"values": np.zeros(200)}

    def run_pass(self, mean):
        mean.values = mean.values + (5000 if self.is_odd and mean.round >= CHANGE else 1)

    def explode(self, mean):
        mean.values = 1e8 * mean.values


TRAININGS = [*Training.__subclasses__(), StateDictList]


def train(kind, route, explodes=False, **options):
    """Returns both hosts, after a run under the simulator's clock."""

    class Site(LoopHost):
        def _main(self):
            training, must_explode = kind(is_odd=self.number == 1), explodes and self.number == 0
            given = self._place | training.averaged() | route | options
            with Averaging("run", **given, carry=[training.optimiser], log=self.log) as mean:
                while mean.round < (2 * ROUNDS if explodes else ROUNDS):
                    sleep(1.0)
                    training.run_pass(mean)
                    if must_explode and mean.round == 3:
                        must_explode = False
                        training.explode(mean)
                    mean.average()
                    self.joins += mean.has_joined
            self.outcome, self.weights = "finished", mean.values.copy()
            self.largest = max(float(one.detach().abs().max()) for one in training.net.parameters())

    class Run(Simulation):
        def _check_end(self):
            pass

    simulation = Run(Scenario(route, (1, 1), [], last_round=ROUNDS))
    simulation.program = Site
    return simulation.run().hosts


@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize(("kind", "route"), list(itertools.product(TRAININGS, ROUTES)))
def test_an_honest_training_is_the_same_without_the_check(kind, route):
    for checked, unchecked in zip(train(kind, route), train(kind, route, divergence_limit=0), strict=True):
        assert checked.weights.tobytes() == unchecked.weights.tobytes() and not checked.joins


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("kind", "route"), list(itertools.product(TRAININGS, ROUTES)))
def test_an_explosion_in_it_is_left_out(kind, route):
    hosts = train(kind, route, explodes=True)
    assert [host.joins for host in hosts] == [1, 0] and all(host.largest < 100 for host in hosts)


@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("kind", [Unfreezing, WarmRestart, LoRA, RareTokens, WarmStartedGan, RisingCounts])
def test_a_limit_that_the_user_has_set_counts_growth_alone(kind):
    """This also shows that the trainings are hard cases."""
    with pytest.raises(PeersError, match="diverged"):
        train(kind, {"route": "direct", "parts": 1, "slack": 2}, divergence_limit=30.0)


def test_a_nan_in_a_carried_optimiser_is_replaced_although_each_mean_repairs_the_weights():
    class Poisoned(WarmRestart):
        def explode(self, mean):
            for state in self.optimiser.state.values():
                state["exp_avg"].fill_(np.nan)

    assert [host.joins for host in train(Poisoned, {"route": "all_reduce"}, explodes=True)] == [1, 0]
