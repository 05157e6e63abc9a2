"""Linkability: which worker sent a vector, by the shard that the vector fits best.

An anonymous vector still reveals its sender if the workers have different data. A subset represents each
shard. Easy shards are fitted well by every vector, so each fit is measured relative to the mean fit of the round's
vectors.

Source: Pasquini et al., "On the (In)security of Peer-to-Peer Decentralized Machine Learning", S&P 2023; the mean as
in Watson et al., "On the Importance of Difficulty Calibration in Membership Inference Attacks", ICLR 2022.
"""

from collections.abc import Iterator

import numpy as np

from degan.features.attack.evidence import Evidence, SampleSubset, fit_scores
from degan.features.attack.measures import rank_scores
from degan.storage.runs.findings import AttackFinding

TOP_KS = (1, 5)
# Per shard.
MAX_SAMPLES = 200


def attack(evidence: Evidence) -> Iterator[AttackFinding]:
    """How often the true sender's shard is the best one or among the five best, and its mean rank, from 1."""
    workers = evidence.settings.workers
    random = evidence.random("linkability")
    shards = [SampleSubset(evidence.train, random.permutation(shard)[:MAX_SAMPLES]) for shard in evidence.shards]
    offsets = np.cumsum([len(some.indices) for some in shards])[:-1]
    for case, round in evidence.newest.items():
        senders, fits = [], []
        for sender, vectors in evidence.seen(round).items():
            senders += [sender] * len(vectors)
            scores = rank_scores(np.stack([fit_scores(evidence.loaded(one), shards) for one in vectors]))
            fits += [[part.mean() for part in np.split(row, offsets)] for row in scores]
        ranks = ranks_of(np.array(fits), np.array(senders))
        step = evidence.step_of(round)
        for k in TOP_KS:
            if k < workers:
                yield AttackFinding("linkability", case, f"top_{k}", float((ranks <= k).mean()), k / workers, step=step)
        yield AttackFinding("linkability", case, "rank", float(ranks.mean()), (workers + 1) / 2, step=step)


def ranks_of(fits: np.ndarray, senders: np.ndarray) -> np.ndarray:
    """The rank of the true sender's shard for each vector, from 1; shards that fit equally well share their mean rank.

    Args:
        fits: float (vectors, workers), the mean fit of each vector on each shard.
        senders: int (vectors,).
    """
    fits = fits - fits.mean(axis=0)
    sender_fits = fits[np.arange(len(senders)), senders][:, None]
    ranks: np.ndarray = (fits > sender_fits).sum(axis=1) + ((fits == sender_fits).sum(axis=1) + 1) / 2
    return ranks
