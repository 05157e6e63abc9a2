"""The order of a script's batches continues after a resume; under a secure sum it depends on a secret."""

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from degan.features.script.samplers import BatchOrder, reseed_samplers

DATA = list(range(40))


def shuffled():
    return [DataLoader(DATA, shuffle=True, generator=torch.Generator().manual_seed(0))]


def of_two_ranks():
    return [DataLoader(DATA, sampler=DistributedSampler(DATA, 2, rank)) for rank in (0, 1)]


@pytest.mark.parametrize("build", [shuffled, of_two_ranks])
def test_each_secret_gives_another_order_of_all_samples(build):
    orders = set()
    for secret in (None, 1, 2):
        loaders = build()
        if secret:
            reseed_samplers(secret)
        orders.add(tuple(int(one) for loader in loaders for one in loader))
    assert len(orders) == 3 and all(sorted(order) == DATA for order in orders)


@pytest.mark.parametrize("is_secret", [False, True])
@pytest.mark.parametrize("build", [shuffled, lambda: [DataLoader(DATA, shuffle=True)]], ids=["own", "global"])
def test_a_resume_finds_the_order_of_its_epoch_unless_that_is_secret(build, is_secret):
    with torch.random.fork_rng():
        before, after = build(), build()
        order, resumed = BatchOrder(before), BatchOrder(after)
        list(before[0])
        order.begin_epoch()
        epoch = list(before[0])
        saved = order.state_dict()
        following = list(before[0])

        resumed.load_state_dict(saved)
        resumed.rewind(is_secret)
        assert (list(after[0]) != epoch) == is_secret
        resumed.restore()
        assert list(after[0]) == following
