"""The codecs of `peers` with torch's half-precision casts, which use CPU instructions that numpy does not.

numpy converts float16 one value at a time: 14 ms for 4.24 million values, against 0.8 ms.
"""

import functools
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.utils.integer_vectors import holds_integers
from peers.codecs.base import Codec
from peers.codecs.compact import Compact
from peers.codecs.octets import Octets, Segments
from peers.codecs.registry import build

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment
    from degan.training.learner.protocol import Learner


def torch_cast(source: np.ndarray, target: np.ndarray) -> None:
    """Write the values of `source` into `target`, both one-dimensional; see `peers.codecs.half.Cast`."""
    as_tensor(target).copy_(as_tensor(source))


# A codec by its name; see `peers.codecs.registry`.
build_codec = functools.partial(build, cast=torch_cast)


def model_codec(settings: Experiment, learner: Learner) -> Codec:
    """The codec of `mode.codec` for this learner's weights.

    With `raw`, a learner whose tensors may have any dtype gets `Compact`: exact, named `raw`, two bytes for what 16
    bits hold, and readable at sites with other dtypes. A mean needs more bits than its contributions; whoever publishes
    one sends `Compact.rounded` of it if `Compact.holds` all contributions.
    """
    mode: Any = settings.mode
    if mode.codec == "raw" and learner.dtypes:
        return Compact(learner.dtypes, torch_cast)
    if isinstance(mode, PartialExchange):
        return build_codec(mode.codec, mode.topk_fraction, mode.rounding, learner.shapes)
    return build_codec(mode.codec)


def codec_for(codec: Codec, sizes: Mapping[str, int]) -> Codec:
    """The codec for vectors that are sent concatenated: the given codec, and raw bytes for integer vectors."""
    segments = [(size, Octets() if holds_integers(vector) else codec) for vector, size in sizes.items()]
    if all(one is codec for _, one in segments):
        return codec
    return Segments(segments) if len(segments) > 1 else Octets()


def as_tensor(array: np.ndarray) -> torch.Tensor:
    """View an array as a tensor; uint16 stands for bfloat16, which numpy lacks."""
    if not array.flags.writeable:
        # torch has no read-only tensors, and warns. Nothing here writes to this memory.
        array = np.asarray(_Writeable(array))
    tensor = torch.from_numpy(array)
    return tensor.view(torch.bfloat16) if array.dtype == np.uint16 else tensor


class _Writeable:
    """The same memory, marked as writeable."""

    def __init__(self, array: np.ndarray):
        self.array = array
        self.__array_interface__ = {**array.__array_interface__, "data": (array.ctypes.data, False)}
