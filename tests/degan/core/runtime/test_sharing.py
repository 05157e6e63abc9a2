"""Vectors of an own algorithm that are as long as the model, where the networks have running statistics."""

import numpy as np
import pytest

from degan.algorithms import OnGraph
from tests.support.algorithms import experiment_of
from tests.support.gossips import Fleet


class Two(OnGraph):
    """The model, and another vector of its size."""

    def step(self):
        received = self.exchange(model=self.model, double=2 * self.model)
        self.model = received.mean("double") / 2


@pytest.mark.slow
@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("kind", ["full", "topk", "random", "wavelet", "choco"])
def test_a_part_of_each_vector_travels(kind):
    classifier = {"name": "resnet", "image_size": 8, "width": 8, "norm": "batch"}
    settings = experiment_of(Two, more={"classifier": classifier}, graph={"kind": "ring"}, share={"kind": kind})
    fleet = Fleet(settings)
    before = np.ptp(fleet.first, axis=0).sum()
    after = np.ptp(fleet.run(2), axis=0).sum()
    assert after < before
