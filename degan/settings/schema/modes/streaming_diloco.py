"""Streaming DiLoCo: a partial exchange of weights with many local steps in a pass, and an outer step on each part."""

from typing import Annotated, Literal

import msgspec

from degan.settings.schema.base import Fraction, Natural, Positive, Rate
from degan.settings.schema.modes.base import Codec, Robust, Traits
from degan.settings.schema.modes.partial_exchange import PartialExchange


class StreamingDiLoCo(PartialExchange, frozen=True, tag="streaming_diloco"):
    """After each pass of local steps one part of the weights is sent, and training continues during the transfer.

    A step of `run` is a pass.
    """

    parts: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 4
    """Number of slices of the weights; each pass sends one."""
    slack: Natural = 2
    """A part is applied this many passes after it was sent. 0 waits for all workers after each pass."""
    codec: Literal[Codec, "int8_zstd", "topk", "sign"] = "float16"
    """Encoding of the values. See [codecs](modes/partial_exchange.md#codecs); avoid `sign` with momentum."""
    exchange: Literal["parameters"] = "parameters"
    """Always the weights."""
    own: Literal["immediate"] = "immediate"
    """A worker always applies its own gradient at once."""
    reduce: Robust = "mean"
    local_steps: Positive = 25
    """Local steps per pass, unless `local_time_s` is set."""
    outer_lr: Rate = 1.0
    """Learning rate of the outer step, which moves the shared weights along the workers' mean update."""
    outer_momentum: Fraction = 0.5
    """Nesterov momentum of the outer step. A GAN gains nothing from a high one."""

    @property
    def traits(self) -> Traits:
        return super().traits._replace(streams=True)
