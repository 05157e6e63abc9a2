"""Each published algorithm trains the two networks of a GAN."""

import numpy as np
import pytest

from degan.settings.algorithms import library_names
from tests.degan.library.teams import Team, settings_of


# `tests/degan/modes/test_on_end.py` trains with the ones that speak only at the end.
@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in library_names() if name not in ("parallel_sgd", "mixture")])
def test_every_algorithm_trains_a_gan(name):
    settings = settings_of(name, "gan", steps=3, local_steps=2, optimiser={"algorithm": "adam"})
    team = Team(settings)
    (learner, *_), size = team.learners, team.learners[0].size
    first = learner.parameters((0, size)).copy()
    weights = team.run().weights
    for border in (slice(0, learner.generator.size), slice(learner.generator.size, size)):
        moved = np.abs(weights - first)[:, border].max(axis=1)
        assert (moved > 1e-4).all() and (moved < 0.1).all(), "both networks of each worker learn"
    if hasattr(settings.mode, "leaders"):
        assert (weights == weights[0]).all()
