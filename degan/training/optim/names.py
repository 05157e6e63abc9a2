"""The names of a learner's vectors, and the lists of names that are sent together.

`generator` holds a network's trainable parameters, `generator.buffers` its running statistics, `generator.exp_avg` and
`generator.exp_avg_sq` Adam's state. `ema` and `ema.buffers` are the EMA. The order of a list is the order
of the values on the wire.
"""

from collections.abc import Iterable, Mapping

import numpy as np

GENERATOR, DISCRIMINATOR = "generator", "discriminator"
# The network of any task. User code may call it `model`, which on the wire is the name of all networks together.
CLASSIFIER, MODEL = "classifier", "model"
AVERAGE = "ema"
# In the last checkpoint of a run that ends with a mixture of generators.
MIXTURE = "mixture"
BUFFERS = "buffers"
# In a checkpoint `generator.local` is the optimiser of the tensors that `keep_local` names.
LOCAL = "local"
# The counter of the batches on which a GAN has trained. The warm start and custom losses read it.
BATCHES = "batches"
# In a checkpoint: the state of adaptive augmentation, which each worker has for itself.
AUGMENT_PROBABILITY = "augment_probability"
MOMENTS = ("exp_avg", "exp_avg_sq")
# The state of SGD with momentum, and the state of the user's optimiser.
MOMENTUM, CUSTOM_STATE = "momentum_buffer", "optimiser_state"
# What SOAP has beside the moments: covariances and their eigenvectors.
PRECONDITIONERS = "preconditioners"
# With a late refresh, also the covariances from which the next eigenvectors are computed.
COPIED_COVARIANCES = "copied_covariances"


def is_moment(name: str) -> bool:
    """Whether a vector is an optimiser's state, such as one of Adam's moments."""
    return name.rpartition(".")[2] in (*MOMENTS, MOMENTUM, CUSTOM_STATE, PRECONDITIONERS, COPIED_COVARIANCES)


def network_of(name: str) -> str:
    return name.partition(".")[0]


def model_vectors(names: Iterable[str], has_moments: bool = False) -> list[str]:
    """The trained vectors: all parameters, then all running statistics, then optionally the optimiser state."""
    return [name for name in names if network_of(name) != AVERAGE and (has_moments or not is_moment(name))]


def ema_vectors(names: Iterable[str]) -> list[str]:
    """The EMA's parameters, then its running statistics; empty if the learner has no EMA."""
    return [name for name in names if network_of(name) == AVERAGE]


def network_vectors(names: Iterable[str], network: str, has_moments: bool = True) -> list[str]:
    """One network: its parameters, its running statistics, and optionally its optimiser state."""
    return [name for name in names if network_of(name) == network and (has_moments or not is_moment(name))]


def concatenate(vectors: Mapping[str, np.ndarray], out: np.ndarray | None = None) -> np.ndarray:
    """The concatenated vectors, float32; a copy, written to `out` if given."""
    return np.concatenate([np.zeros(0, np.float32), *vectors.values()], out=out)


def size_of(sizes: Mapping[str, int], names: Iterable[str]) -> int:
    """How many values the named vectors have together."""
    return sum(sizes[name] for name in names)


def split(values: np.ndarray, sizes: Mapping[str, int], names: Iterable[str]) -> dict[str, np.ndarray]:
    """The inverse of `concatenate`: views of `values` by name.

    Raises:
        ValueError: the size of `values` differs from the total size of the named vectors.
    """
    views = {}
    offset = 0
    for name in names:
        views[name] = values[offset : offset + sizes[name]]
        offset += sizes[name]
    if offset != values.size:
        raise ValueError(f"expected {offset} values for {', '.join(views)}, got {values.size}")
    return views
