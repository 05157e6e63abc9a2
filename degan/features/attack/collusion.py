"""Membership inference by colluding neighbours, each of which gets a worker's vector with different noise.

The noise terms of `zip` cancel in the mean over all workers. All neighbours of a worker together therefore have its
weights without noise, unless `own_noise` keeps a part of the noise at the worker.
"""

import functools
from collections.abc import Iterator

from degan.features.attack.averaging import scale_vector, total
from degan.features.attack.evidence import Evidence
from degan.features.attack.measures import membership
from degan.features.privacy.gossip.releases import is_gossip
from degan.settings.graph import graph_of
from degan.settings.schema.base import kind_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.gossip import Gossip
from degan.storage.runs.findings import AttackFinding


def refusal(settings: Experiment) -> str:
    """Why collusion cannot help in this run; "" if it can."""
    if not isinstance(settings.mode, Gossip):
        return "all workers get the same vector in this mode"
    if not is_gossip(settings):
        return ""  # An algorithm may give each neighbour a different vector.
    kind = kind_of(settings.mode.noise)
    return "" if kind == "zip" else f"all neighbours get the same vector with mode.noise.kind: {kind}, unlike with zip"


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """Report the AUC by the number of colluding neighbours, which are chosen at random per sender."""
    graph = graph_of(evidence.settings)
    round = evidence.rounds[-1]
    by_sender = evidence.seen(round)
    for count in range(1, max(map(len, by_sender.values())) + 1):
        trials = []
        for sender, vectors in by_sender.items():
            order = evidence.random("collusion", sender).permutation(len(vectors))[:count]
            # In the mean over all workers, each vector has the weight that its recipient gives it.
            weights = {i: graph.weights(vectors[i].recipients[0], round)[sender] for i in order}
            mean = functools.reduce(
                total, [scale_vector(vectors[i], weights[i] / sum(weights.values())) for i in order]
            )
            trials.append(evidence.fits(sender, [mean]))
        case = f"{count} neighbour{'s' if count > 1 else ''}"
        random = evidence.random("collusion", "all", count)
        yield from membership(trials, "collusion", case, evidence.step_of(round), random)
