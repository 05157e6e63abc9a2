"""An upgraded site takes the final model that a site of the release has left at the relay."""

from __future__ import annotations

import numpy as np
import pytest

import config
from degan.assemble import build_setup
from degan.compat import unmarked_result
from peers.bus.states import post_state, state_layout
from peers.types import Lease
from tests.support.memory_bus import MemoryHub

# The fingerprints that the release computes for `settings`, by the split.
OF_RELEASE = {"own": "a0a18289be789176", "iid": "00d239f6ecd43837"}


def settings(split, study):
    data = {"name": "digits", "split": {"kind": split}}
    plain = {"name": "stored", "peers": 2, "device": "cpu", "data": data, "mode": {"name": "federated"}}
    return config.build(plain | {"classifier": {"name": "logistic", "image_size": 8}, "security": {"study": study}})


@pytest.mark.parametrize(
    ("split", "left_with", "study", "is_taken"),
    [
        ("own", "own", "stored-0123", True),
        ("iid", "iid", "stored-0123", True),
        ("own", "iid", "stored-0123", False),
        ("own", "own", "study-0123", False),
    ],
)
def test_only_a_stored_study_with_the_same_settings_takes_it(split, left_with, study, is_taken):
    hub, setup = MemoryHub(), build_setup(settings(split, study), 0)
    sizes = {name: size for name, size in setup.learner.sizes.items() if "exp_avg" not in name}
    vectors = {name: np.full(size, 0.5, np.float32) for name, size in sizes.items()}
    giver = hub.bus(1, (0,), "earlier")
    giver.acquire_lease(Lease(1, "earlier", "host", 1, ""), 60, lambda lease: True)
    post_state(giver, state_layout(bytes.fromhex(OF_RELEASE[left_with]), sizes), "result", 0, vectors, {"counters": {}})

    assert unmarked_result.take(hub.bus(0, (1,)), setup, None) == ((1, 0) if is_taken else None)
    assert (setup.learner.parameters((0, setup.learner.size)) == 0.5).all() == is_taken
