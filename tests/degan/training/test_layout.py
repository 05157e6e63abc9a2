"""Every tensor that a network gets is aligned, and the padding never leaves the learner."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

import degan
import degan.settings
from degan.data.base import Batch
from degan.training import build
from degan.training.device.layout import Layout
from degan.training.device.random_generators import CPU

SHAPES = st.lists(st.lists(st.integers(0, 5), max_size=3).map(tuple), max_size=7)


@given(SHAPES, st.data())
def test_the_dense_vector_is_the_tensors_in_order(shapes, data):
    layout = Layout(shapes)
    memory = torch.zeros(layout.padded_size)
    values = torch.arange(1.0, layout.size + 1)
    layout.dense(memory).write(values)

    views = layout.views(memory)
    assert [view.shape for view in views] == shapes
    assert all(view.storage_offset() % 4 == 0 for view in views if view.numel())
    assert torch.cat([torch.zeros(0), *(view.flatten() for view in views)]).tolist() == values.tolist()
    assert memory.count_nonzero() == layout.size and sum(map(math.prod, layout.padded_shapes)) == len(memory)

    start, stop = sorted(data.draw(st.tuples(st.integers(0, layout.size), st.integers(0, layout.size))))
    section = layout.dense(memory, (start, stop))
    assert section.read().tolist() == values[start:stop].tolist()
    section.write(-values[start:stop])
    assert layout.dense(memory).read().tolist() == [*values[:start], *-values[start:stop], *values[stop:]]


class Checked(nn.Sequential):
    """Layers of odd sizes."""

    def forward(self, inputs):
        tensors = [inputs, *self.parameters(), *(one.grad for one in self.parameters() if one.grad is not None)]
        assert [one.data_ptr() % 16 for one in tensors] == [0] * len(tensors)
        return super().forward(inputs)


def generator():
    return Checked(nn.Linear(3, 3), nn.BatchNorm1d(3), nn.Linear(3, 9), nn.Tanh(), nn.Unflatten(1, (1, 3, 3)))


def discriminator():
    return Checked(nn.Flatten(), nn.Linear(9, 5), nn.BatchNorm1d(5), nn.Linear(5, 1))


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    [
        {"optimiser": {"algorithm": "soap", "accumulate": 2}},
        {"keep_local": ["generator.1.*", "discriminator.1.bias"]},
    ],
)
def test_both_networks_the_ema_and_local_tensors_are_aligned(more, tmp_path):
    settings = {"mode": {"name": "local"}, "model": {"name": "own", "latent": 3}, "data": {"batch_size": 3}}
    settings["run"] = {"steps": 3, "evaluate_every": 0, "snapshot_every": 3, "evaluate_batch_size": 3}
    images = 2 * torch.rand(20, 1, 3, 3) - 1
    parts = {"generator": generator, "discriminator": discriminator, "data": images}
    run = degan.train(settings | more, out=tmp_path, worker=0, **parts)
    assert list(run.folder.glob("fakes-000003.png"))


def pair_with_gaps(**optimiser):
    model = {"name": "mlp", "latent": 2, "hidden": 3, "image_size": 5}
    settings = degan.settings.build({"name": "a", "data": {"name": "digits"}, "model": model, "optimiser": optimiser})
    return build.build(settings, (1, 5, 5), 1, 0, CPU)


@pytest.mark.parametrize("algorithm", ["adam", "soap", "sgd"])
def test_the_state_has_no_padding(algorithm):
    pair, other = (pair_with_gaps(algorithm=algorithm, momentum=0.5 * (algorithm == "sgd")) for _ in range(2))
    whole, batch = (0, pair.size), Batch(torch.rand(4, 1, 5, 5), torch.zeros(4, dtype=torch.int64))
    gradient, _ = pair.gradients(whole, batch)
    weights = [one for module in pair.trained_modules.values() for one in module.parameters()]
    np.testing.assert_array_equal(gradient, torch.cat([one.grad.flatten() for one in weights]))

    pair.apply(whole, gradient)
    np.testing.assert_array_equal(pair.parameters(whole), torch.cat([one.data.flatten() for one in weights]))
    vectors, counters = pair.state()
    assert {name: one.size for name, one in vectors.items()} == pair.sizes
    assert pair.sizes["generator"] + pair.sizes["discriminator"] == len(gradient)

    other.load(vectors, counters)
    for one in (pair, other):
        one.apply(whole, gradient.copy())
    np.testing.assert_equal(other.state(), pair.state())


def test_a_clipped_gradient_that_is_not_finite_leaves_the_padding_zero():
    pair = pair_with_gaps(clip=1)
    whole = 0, pair.size
    gradient, _ = pair.gradients(whole, Batch(torch.full((4, 1, 5, 5), torch.nan), torch.zeros(4, dtype=torch.int64)))
    assert np.isnan(gradient).any()
    pair.apply(whole, np.ones(pair.size, np.float32))
    assert pair.discriminator.values.isfinite().all()
