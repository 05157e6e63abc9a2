"""FedPer: as FedAvg, but the last layer stays at its worker, so that each worker has a model for its own data.

The experiment's `keep_local` overrides the default. With the BatchNorm layers in it, this is FedBN.

Invariant: as in FedAvg, for the shared layers. A local tensor is never sent and never overwritten.

Sources: Arivazhagan et al., "Federated Learning with Personalization Layers", 2019 (arXiv:1912.00818); Li et al.,
"FedBN: Federated Learning on Non-IID Features via Local Batch Normalization", ICLR 2021. Departure: all personal layers
begin with the same weights.
"""

from degan.algorithms import OnRounds


class FedPer(OnRounds):
    keep_local = ["last_layer"]
    search_space = {"local_steps": [2, 10, 40]}
