"""Two unlike sites average after each pass; only an optimiser with a copy of the weights is warned of."""

import copy
import gc
import uuid
from functools import partial

import pytest
import torch

from peers.averaging import Averaging
from peers.vectors.discards import WARNING, DiscardWatch, TorchTypes
from tests.support.copying_optimisers import COPYING
from tests.support.fleets import in_threads

TYPES = TorchTypes(torch.Tensor, torch.nn.Parameter, torch.optim.Optimizer)


def ordinary(kind, **options):
    return lambda weight, rate: kind([weight], rate, **options)


ORDINARY = {
    "sgd": ordinary(torch.optim.SGD),
    "momentum": ordinary(torch.optim.SGD, momentum=0.9),
    "adam": ordinary(torch.optim.Adam),
    "adagrad": ordinary(torch.optim.Adagrad),
}


@pytest.fixture(scope="module", autouse=True)
def small_heap():
    """Hides the other tests' optimisers, and makes a search quick."""
    gc.freeze()
    yield
    gc.unfreeze()


def site(make, rate, curvature, target, warnings):
    model = torch.nn.Linear(8, 1, bias=False)
    weight, best = model.weight, copy.deepcopy(model)
    weight.data.copy_(torch.linspace(-0.2, 0.3, 8))
    optimiser, anchor = make(weight, rate), weight.detach().clone()
    watch = DiscardWatch([weight], lambda: [weight], TYPES, "", warnings.append)
    while True:
        watch.begin_pass()
        anchor.copy_(weight.detach())
        for _ in range(4):
            weight.grad = curvature * (weight.detach() - target)
            optimiser.step()
        # Copies that the training never reads.
        snapshot = copy.deepcopy(model.state_dict())
        best.load_state_dict(snapshot)
        watch.end_pass()
        yield weight.data


@pytest.mark.slow
@pytest.mark.parametrize("rate", [0.05, 1.0])
@pytest.mark.parametrize("name", [*ORDINARY, *COPYING])
def test_only_a_copy_that_undoes_the_mean_is_warned_of(name, rate):
    warnings = []
    sites = [site((ORDINARY | COPYING)[name], rate, *problem, warnings) for problem in ((0.2, 1.0), (1.8, 0.0))]
    for _ in range(10):
        one, other = map(next, sites)
        other.copy_(one.lerp_(other, 0.5))
    assert len(warnings) in ((1, 2) if name in COPYING else (0,))


@pytest.mark.slow
@pytest.mark.parametrize("has_masters", [False, True])
def test_a_watch_that_pauses_still_tells_master_weights_from_ordinary_training(has_masters):
    weights, warnings = [torch.nn.Parameter(torch.linspace(1, 2, 8)) for _ in range(2)], []
    trained = [one.detach().clone() if has_masters else one.data for one in weights]
    watch = DiscardWatch(weights[:1], lambda: weights, TYPES, "", warnings.append)
    watch.pause = 31
    for step in range(300):
        watch.begin_pass()
        for weight, master, target in zip(weights, trained, (3.0, 0.0), strict=True):
            # The training begins when the watch has begun to pause.
            master.lerp_(torch.tensor(target), 0.01 if step > 40 else 0.0)
            weight.data.copy_(master)
        watch.end_pass()
        weights[1].data.copy_(weights[0].data.lerp_(weights[1].data, 0.5))
    assert len(warnings) == has_masters


@pytest.mark.slow
def test_averaging_warns_of_master_weights(redis_url):
    run, lines = uuid.uuid4().hex, []

    def train(worker, target):
        weight = torch.nn.Parameter(torch.linspace(1, 2, 8))
        master = weight.detach().clone()
        with Averaging(run, worker, [redis_url] * 2, module=[weight], lease_s=60, log=lines.append) as mean:
            for _ in range(10):
                weight.data.copy_(master.lerp_(torch.tensor(target), 0.05))
                mean.average()

    in_threads([partial(train, 0, 3.0), partial(train, 1, 0.0)])
    assert any(WARNING in line for line in lines)
