"""Whether a bundle can pass its codec. No I/O: a real worker and the arena (the simulator) share this code.

A bundle is sent once, so no later message can carry what the codec drops. And a reader may lack the initial weights, so
it cannot add a difference to them. A bundle whose training the rounding would erase is therefore sent raw.
"""

import math
from collections.abc import Collection, Mapping
from functools import cached_property

import numpy as np

from degan.training.learner.protocol import Learner
from peers.codecs.base import Codec, round_trip
from peers.codecs.registry import CODECS
from peers.vectors.reduce import distance
from peers.wire.kinds import Kinds
from peers.wire.layout import WholeVectors

# The largest rounding error, as a share of the distance from the initial weights.
MAX_ERROR = 0.1


class RoundedOrRaw(WholeVectors):
    """A layout whose reader also accepts raw vectors."""

    @cached_property
    def message_kinds(self) -> Kinds:
        return Kinds({kind: (codec, CODECS["raw"]) for kind, (_, codec) in self.kinds.items()}, self.maps)


class BundleRounding:
    """Rounds the weights of bundles.

    Args:
        learner: has the initial weights.
        weights: the names and sizes of the parts that pass the codec.
    """

    def __init__(self, codec: Codec, learner: Learner, weights: Mapping[str, int]):
        self._codec = codec
        self._names: Collection[str] = () if codec.is_exact else weights
        self._initial = learner.state([name for name in self._names if learner.sizes.get(name) == weights[name]])[0]
        if whole := [name for name in self._names if name not in self._initial and weights[name] == learner.size]:
            self._initial |= dict.fromkeys(whole, learner.parameters((0, learner.size)).copy())

    def rounded(self, parts: Mapping[str, np.ndarray]) -> dict[str, np.ndarray] | None:
        """The parts as a reader decodes them; None if they must be sent raw."""
        rounded = {name: round_trip(self._codec, parts[name].copy()) for name in self._names}
        error = math.hypot(*(distance(rounded[name], parts[name]) for name in self._initial))
        update = math.hypot(*(distance(initial, parts[name]) for name, initial in self._initial.items()))
        return None if error > MAX_ERROR * update > 0 else {**parts, **rounded}
