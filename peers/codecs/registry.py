"""The codec registry. To add a codec, add a file to this package and a line to `build`.

| name            | bytes per value | keeps |
| --------------- | --------------- | ----- |
| raw             | 4               | everything |
| float16         | 2               | 11 significant bits, and magnitudes up to 65,504 |
| bfloat16        | 2               | 8 significant bits |
| int8            | 1.004           | steps of 1/127 of the largest of 1,024 values |
| int8_zstd       | about 0.8       | the same as int8 |
| topk            | 5 x fraction    | the values of largest magnitude |
| sign            | 0.129           | the signs, and the mean magnitude of 1,024 values |
| rank1 to rank32 | far fewer       | a low-rank approximation of each weight tensor |

What a lossy codec drops is not lost: `peers.codecs.feedback` sends it later.
"""

import functools
from collections.abc import Callable, Sequence

from peers.codecs.base import Codec
from peers.codecs.exact import Raw
from peers.codecs.half import Cast, Half, numpy_cast
from peers.codecs.low_rank import RANKS, LowRank
from peers.codecs.packed import PackedInt8
from peers.codecs.quantised import Int8, Sign
from peers.codecs.sparse import topk


def build(
    name: str,
    fraction: float = 0.01,
    rounding: str = "nearest",
    shapes: Sequence[tuple[int, ...]] = (),
    cast: Cast = numpy_cast,
) -> Codec:
    """Build a codec by name. Options that the codec does not use are ignored.

    Args:
        fraction: the fraction of values that topk sends, in (0, 1].
        rounding: for int8 and int8_zstd, "nearest" (half to even) or "stochastic" (unbiased).
        shapes: the shapes of the tensors in the vector; required by rank1 to rank32.
        cast: a faster conversion than numpy's for float16 and bfloat16.

    Raises:
        ValueError: the name, fraction or rounding is invalid, or the shapes are missing.
    """
    codecs: dict[str, Callable[[], Codec]] = {
        "raw": Raw,
        "float16": lambda: Half("float16", cast),
        "bfloat16": lambda: Half("bfloat16", cast),
        "int8": lambda: Int8(rounding),
        "int8_zstd": lambda: PackedInt8(rounding),
        "topk": lambda: topk(fraction),
        "sign": Sign,
        **{f"rank{rank}": functools.partial(LowRank, shapes, rank) for rank in RANKS},
    }
    if name not in codecs:
        raise ValueError(f"unknown codec {name!r}; expected one of {', '.join(codecs)}")
    return codecs[name]()


# The codecs that work on any vector, with their default options.
CODECS = {name: build(name) for name in ("raw", "float16", "bfloat16", "int8", "topk", "sign")}
