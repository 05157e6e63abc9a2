"""`Averaging` begins from one worker's weights, and stops a loop in which the means are useless."""

import copy
import uuid
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from peers.averaging import Averaging
from peers.errors import SetupError
from tests.support.fleets import in_threads

pytestmark = pytest.mark.slow


def network(seed):
    generator = torch.Generator().manual_seed(seed)
    net = nn.Linear(8, 4)
    for one in net.parameters():
        one.data.normal_(generator=generator)
    net.register_buffer("projection", torch.randn(3, 3, generator=generator))
    return net


def flat(net):
    return torch.cat([one.reshape(-1) for one in net.state_dict().values()])


def together(url, count, work):
    """Call `work(worker, connect)` in a thread for each worker; returns the results, or the refusals."""
    run = uuid.uuid4().hex

    def one(worker):
        try:
            return work(worker, partial(Averaging, run, worker, [url] * count, lease_s=60, log=lambda line: None))
        except SetupError as error:
            return error

    return in_threads([partial(one, worker) for worker in range(count)])


@pytest.mark.parametrize(
    ("count", "options"),
    [
        (2, {"codec": "int8"}),
        (3, {"route": "all_reduce", "slack": 1}),
        (5, {"graph": "ring"}),
        (2, {"parts": 2, "slack": 1, "outer_momentum": 0.5}),
        (2, {"parts": 2, "route": "all_reduce"}),
    ],
    ids=str,
)
def test_unseeded_workers_begin_and_stay_with_the_lowest_workers_weights(redis_url, count, options):
    def work(worker, connect):
        net = network(worker)
        with connect(module=net, **options) as mean:
            first = flat(net)
            for _ in range(3):
                mean.average()
        return first, flat(net)

    for first, last in together(redis_url, count, work):
        assert torch.equal(first, flat(network(0)))
        torch.testing.assert_close(last, first)


def test_a_stream_of_arrays_has_one_start_but_plain_arrays_are_averaged(redis_url):
    def work(worker, connect, **options):
        with connect(np.full(4, 1.0 + worker), **options) as mean:
            mean.average()
        return mean.values[0]

    assert together(redis_url, 2, partial(work, parts=2)) == [1, 1]
    assert together(redis_url, 2, work) == [1.5, 1.5]


def test_different_integer_buffers_are_refused(redis_url):
    def work(worker, connect):
        net = network(0)
        net.register_buffer("order", torch.arange(4).roll(worker))
        connect(module=net)

    assert all("order" in str(error) for error in together(redis_url, 2, work))


class Stateful(torch.optim.Optimizer):
    """With `anchors`, dual averaging as in MADGRAD: the weights are their first values minus all gradients."""

    def __init__(self, parameters, anchors):
        super().__init__(parameters, {})
        self.anchors = anchors

    def step(self):
        for one in self.param_groups[0]["params"]:
            state = self.state[one]
            total = state.setdefault("sum", torch.zeros_like(one)).add_(one.grad)
            start = state.setdefault("start", one.data.clone()) if self.anchors else one.data
            one.data.copy_(start - 0.01 * total)


def train(worker, connect, make, is_seeded_alike=False, declares=False):
    net = network(0)
    optimiser, generator = make(net.parameters()), torch.Generator().manual_seed(0 if is_seeded_alike else worker)

    def step():
        optimiser.zero_grad()
        net(torch.randn(4, 8, generator=generator)).square().mean().backward()
        optimiser.step()

    step()
    state = [one for values in optimiser.state.values() for one in values.values()]
    with connect(module=[*net.parameters(), *state] if declares else net) as mean:
        for _ in range(8):
            step()
            mean.average()


@pytest.mark.parametrize(
    ("options", "refusal"),
    [
        ({"make": partial(Stateful, anchors=True)}, "'start' of Stateful"),
        ({"make": torch.optim.Adam, "is_seeded_alike": True}, "the same update"),
        ({"make": partial(Stateful, anchors=True), "declares": True}, None),
        ({"make": partial(Stateful, anchors=False)}, None),
        ({"make": torch.optim.ASGD}, None),
    ],
)
def test_only_a_loop_that_wastes_the_means_is_refused(redis_url, options, refusal):
    for result in together(redis_url, 2, partial(train, **options)):
        assert result is None if refusal is None else refusal in str(result)


@pytest.mark.parametrize(
    ("updaters", "options"),
    [
        ({0}, {}),
        ({1}, {"route": "all_reduce", "slack": 1}),
        ({2}, {"parts": 2, "outer_momentum": 0.5}),
        ({0, 1, 2}, {}),
    ],
    ids=str,
)
def test_an_untrained_ema_stays_out_of_a_trained_one(redis_url, updaters, options):
    def work(worker, connect):
        net = network(0)
        ema, expected = copy.deepcopy(net), copy.deepcopy(net)
        optimiser = torch.optim.SGD(net.parameters(), lr=0.03)
        with connect(module=nn.ModuleList([net, ema]), **options) as mean:
            for _ in range(12):
                optimiser.zero_grad()
                (net(torch.eye(8)) - worker**2).square().sum().backward()
                optimiser.step()
                for model in (ema, expected) if worker in updaters else ():
                    for average, weight in zip(model.parameters(), net.parameters(), strict=True):
                        average.data.lerp_(weight.data, 0.2)
                mean.average()
        return flat(ema), flat(expected)

    emas, expected = zip(*together(redis_url, 3, work), strict=True)
    if len(updaters) == 3:
        for ema in emas:
            torch.testing.assert_close(ema, sum(expected) / 3)
        return
    (updater,) = updaters
    torch.testing.assert_close(emas[updater], expected[updater])
    assert (emas[updater - 1] - emas[updater]).norm() < (flat(network(0)) - emas[updater]).norm() / 2
