"""Gossip (D-PSGD, Muffliato, Zip-DL, Epidemic Learning): local steps, then an average with the neighbours on a graph.

Settings select the variants: `graph: epidemic`, `noise: muffliato` with several `averaging_rounds`, `noise: zip`,
`share: choco`.

Invariant: without noise and lost messages the mean of all workers' weights moves by their local steps alone, also with
a lossy codec, because a worker keeps what its codec drops. On the complete graph one round gives every worker the exact
mean.

Sources: Lian et al., NIPS 2017 (D-PSGD); Cyffers et al., "Muffliato", NeurIPS 2022; Biswas et al., Zip-DL, PoPETs 2025;
de Vos et al., "Epidemic Learning", NeurIPS 2023. Departure from Muffliato's paper: its weight is the same in all
rounds, and its released code has no acceleration.
"""

from degan.algorithms import OnGraph


class Gossip(OnGraph, zero_copy=True):
    """Each worker trains, and takes the weighted mean of its own model and its neighbours'."""

    def step(self) -> None:
        self.train()
        self.model = self.exchange(model=self.model).mean("model")
