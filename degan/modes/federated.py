"""Federated rounds (FL-GAN, FeGAN): a cohort trains the leader's model on its own data; the mean is the next model.

FL-GAN is `sampling: uniform, weighting: size`; FeGAN is `sampling: balanced, weighting: kl`.

Invariant: with all workers in the cohort, equal shards, one local SGD step and uniform weights a round is one
step on the union of the batches.

Sources: McMahan et al. 2017, algorithm 1; Guerraoui, Guirguis, Kermarrec, Le Merrer, "FeGAN", Middleware 2020, with
its released code. Departures: succession of leaders and an optional deadline (in the sources, the server is one process
and waits indefinitely), weights over the workers that answered, and the departures in
`degan.core.runtime.rounds.selection`.
"""

from degan.algorithms import OnRounds


class Federated(OnRounds, zero_copy=True):
    """The cohort trains the shared model, and the mean of its models is the next one, as in every `OnRounds`."""
