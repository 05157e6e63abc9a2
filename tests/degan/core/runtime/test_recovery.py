"""A successor asks the last cohort for the model that a dead leader has announced."""

from types import SimpleNamespace

import numpy as np

from degan.core.runtime.rounds.recovery import ModelRecovery, digest_of


def test_a_successor_that_was_in_the_cohort_asks_the_others_that_are_here():
    model, asked = np.ones(3, np.float32), []
    peers = {0: SimpleNamespace(is_here=False), 2: SimpleNamespace(is_here=True, incarnation="a")}
    rounds = SimpleNamespace(
        roster=SimpleNamespace(peers=peers, until=lambda *arguments: None),
        messages=SimpleNamespace(take_newest=lambda kind, worker: SimpleNamespace(values=model)),
        session=SimpleNamespace(send=lambda worker, *message: asked.append(worker)),
    )
    assert ModelRecovery(rounds, print).ask([0, 1, 2], digest_of(model), 1.0) is model
    assert asked == [2]
