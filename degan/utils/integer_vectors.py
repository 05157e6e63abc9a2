"""Integer vectors of an algorithm, packed into the float32 vectors that the runtime handles.

Each float32 holds three payload bytes and a fixed top byte. It is finite and about 1e-9, so it passes every check
for bad values and adds nothing to a norm. Such a vector is called a carrier. Its name, such as `indices:uint16:150`,
says how to unpack it and selects the codec `peers.codecs.octets`, which sends the payload bytes unchanged.
"""

import re
from collections.abc import Mapping
from typing import cast

import numpy as np

from peers.codecs.octets import to_floats, to_octets

NAME = re.compile(r"(.*):(bool|u?int(?:8|16|32|64)):(\d+)", re.DOTALL)


def holds_integers(name: str) -> bool:
    return ":" in name and NAME.fullmatch(name) is not None


def _is_integer(vector: object) -> bool:
    return isinstance(vector, np.ndarray) and vector.dtype.kind in "biu" and vector.ndim == 1


def pack_integers[Named: Mapping[str, np.ndarray]](vectors: Named) -> Named:
    """Replace the integer vectors with carriers; returns the argument itself if it has none."""
    if not isinstance(vectors, Mapping) or not any(map(_is_integer, vectors.values())):
        return vectors
    result = {}
    for name, vector in vectors.items():
        if _is_integer(vector):
            octets = np.ascontiguousarray(vector, vector.dtype.newbyteorder("<")).view(np.uint8)
            result[f"{name}:{vector.dtype.name}:{vector.size}"] = to_floats(octets)
        else:
            result[name] = vector
    return cast(Named, result)


def unpack_integers[Named: Mapping[str, np.ndarray]](vectors: Named) -> Named:
    """The inverse of `pack_integers`."""
    if not any(map(holds_integers, vectors)):
        return vectors
    result = {}
    for name, vector in vectors.items():
        if (parts := NAME.fullmatch(name)) is None:
            result[name] = vector
        else:
            dtype = np.dtype(parts[2]).newbyteorder("<")
            result[parts[1]] = to_octets(vector)[: int(parts[3]) * dtype.itemsize].view(dtype).astype(parts[2])
    return cast(Named, result)
