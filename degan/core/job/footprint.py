"""The peak memory of a worker and of its Redis, in vectors: float32 copies of all trained parameters.

The numbers are those of `python -m benchmarks.resources.memory` for two workers, rounded up. What more peers, or
other parts, slacks and codecs add is counted from the vectors that they keep in flight.
"""

from typing import NamedTuple

from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.schema.modes.streaming_diloco import StreamingDiLoCo

# Weights, a gradient, Adam's two moments, and the optimiser's temporaries.
PLAIN_LOOP = 4.7


class Footprint(NamedTuple):
    """The vectors of the worker that has most, and of its Redis."""

    worker: float
    redis: float


# Beyond the plain loop, by algorithm. A leader may also hold the answer of each further worker.
WITH_LEADER = {"federated": Footprint(3.4, 2.6), "diloco": Footprint(4.7, 7.6)}
ALL_REDUCED = {"federated": Footprint(2.5, 1.3), "diloco": Footprint(3.5, 1.3)}
GOSSIP = Footprint(4.5, 5.1)
# An estimate for any other algorithm.
UNMEASURED = Footprint(11.3, 5.0)


def footprint_of(settings: Experiment) -> Footprint:
    """The peak of one worker of this run."""
    extra = _beyond_plain_loop(settings)
    # A GAN also has the EMA of its generator.
    has_ema = settings.classifier is None and not settings.is_script
    return Footprint(PLAIN_LOOP + has_ema + extra.worker, extra.redis)


def _beyond_plain_loop(settings: Experiment) -> Footprint:
    mode, peers = settings.mode, settings.workers - 1
    name = None if mode.is_own or settings.privacy.has_secure_sum else str(mode.__struct_config__.tag)
    if name == "local":
        return Footprint(0.0, 0.0)
    if name == "gossip":
        return GOSSIP
    if name is not None and isinstance(mode, PartialExchange) and mode.slack is not None:
        return _partial_exchange(mode, mode.slack, 1 if mode.traits.all_reduces else peers)
    if name in ALL_REDUCED and mode.traits.all_reduces:
        return ALL_REDUCED[name]
    if name in WITH_LEADER:
        return WITH_LEADER[name]._replace(worker=WITH_LEADER[name].worker + max(0, peers - 1))
    return UNMEASURED


def _partial_exchange(mode: PartialExchange, slack: int, peers: int) -> Footprint:
    part = 1 / (8 if mode.parts == "auto" else mode.parts)
    sent = part if mode.codec == "raw" else part / 2
    is_shrunk = mode.exchange == "parameters" and mode.codec in ("float16", "bfloat16")
    # The reference, or the gradients' window and error feedback.
    kept = 2 if mode.exchange == "gradients" else int(mode.codec != "raw")
    if mode.traits.streams:
        # The shared weights, and their velocity.
        kept = 1 + (isinstance(mode, StreamingDiLoCo) and mode.outer_momentum > 0)
    # The pending gradients, and a trial step's copies of the weights and of Adam's state.
    kept += 4 * mode.looks_ahead
    # A peer may be `slack` + 1 rounds ahead, and one more of its parts is being decoded.
    received = peers * ((2 * slack + 2) * (sent if is_shrunk else part) + part)
    worker = kept + (slack + 1) * sent + received + 3 * part
    # The initial and the final model take a vector each, at other times than the rounds.
    return Footprint(worker, max(1.5, 1.3 * (2 * slack + 2) * sent))
