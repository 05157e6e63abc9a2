"""Under a secure sum, the order of a script's batches depends on a secret."""

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from degan.features.script.samplers import reseed_samplers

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
