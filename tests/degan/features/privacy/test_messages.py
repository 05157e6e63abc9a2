"""A likelihood-ratio attacker on the messages of the mode itself reaches the computed signal, and nothing above it."""

import numpy as np
import pytest

from degan.core.runtime.graph.outgoing_pipeline import Release
from degan.features.privacy.gossip.accountant import AttackerExposure
from degan.features.privacy.gossip.exposure import NO_TIME_LIMIT
from peers.neighbours.sharing import MODEL
from tests.degan.features.privacy.test_exposure import EDGES, KINDS, WHERE, messages_of, mixing_of
from tests.support.gossips import STILL, Fleet, settings_of

STEPS, STD, CHANGE = 5, 0.5, 0.4


class Ear:
    """Keeps what a worker receives, as a recorder would."""

    def __init__(self):
        self.heard = {}

    def is_due(self, round):
        return True

    def write(self, round, vectors, statistics):
        self.heard[round] = {peer: vector.astype(np.float64) for peer, vector in vectors.items()}


def receivers(mixing, worker):
    """The places of a worker's draws in a step: one for each receiver with zip, and a single one otherwise."""
    if mixing.noise != "zip":
        return [0]
    return [other for other in np.flatnonzero(mixing.weights[worker]) if mixing.own_noise or other != worker]


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("graph", "kind"), WHERE)
def test_the_best_attacker_reaches_the_signal(graph, kind, tmp_path):
    """Every second weight of one worker moves in each step. The attacker has to tell which weights these are."""
    (tmp_path / "edges").write_text("".join(f"{one} {other}\n" for one, other in EDGES[graph]))
    options = KINDS[kind]
    mode = {
        "graph": {"kind": "file", "path": str(tmp_path / "edges")},
        "averaging_rounds": options.get("rounds", 1),
        "gossip": "chebyshev" if "accelerates" in options else "plain",
        "noise": {"kind": options["noise"], "std": STD, "seed": 1}
        | ({"own_noise": options["own_noise"]} if "own_noise" in options else {}),
    }
    workers, attacker, target = {"ring": (6, 0, 2), "path": (4, 3, 1), "kite": (5, 0, 1)}[graph]
    moves = np.arange(2) % 2

    def before(worker, step):
        if worker == target:
            learner = fleet.learners[worker]
            whole = 0, learner.size
            learner.load_parameters(whole, learner.parameters(whole) + STD * CHANGE * np.resize(moves, learner.size))

    fleet = Fleet(settings_of(workers, "gn_lenet", STILL, **mode), before)
    ear = fleet.modes[attacker].way._recorder = Ear()
    fleet.run(STEPS)
    mixing = mixing_of(fleet.graph.matrix(), **options)
    messages = messages_of(mixing, STEPS)
    places, rows = messages.seen([attacker])
    updates, noise = messages.known([attacker])
    heard = np.stack([ear.heard[step * mixing.rounds + round + 1][sender] for step, round, sender, _ in places])
    # The attacker takes away what it knows: the first weights of all, and its own noise.
    heard = heard - sum(updates[worker][:, :1] * fleet.first[worker] for worker in range(workers))
    own = messages.draws[attacker].reshape(STEPS, -1)
    for step in range(STEPS):
        draw = Release(fleet.settings, MODEL, attacker, None).draw(step + 1, 0)
        for column in own[step][np.isin(np.arange(own.shape[1]), receivers(mixing, attacker))]:
            heard = heard - STD * rows[:, column, None] * draw(fleet.first.shape[1])
    shown = updates[target].sum(axis=1)
    test = np.linalg.pinv(noise @ noise.T, rcond=1e-10, hermitian=True) @ shown
    scores = test @ heard
    is_moved = np.resize(moves, scores.size) == 1
    signal = (scores[is_moved].mean() - scores[~is_moved].mean()) / scores[~is_moved].std()
    expected = CHANGE * np.linalg.norm(np.linalg.lstsq(noise, shown, rcond=1e-9)[0])
    assert signal == pytest.approx(expected, abs=0.025)
    computed = CHANGE * AttackerExposure(mixing, STEPS, 1, [], NO_TIME_LIMIT).by([attacker])[target]
    assert signal <= computed + 0.025
