"""The options of a partial exchange, from the settings: its layout, its outbox, and a worker's requirements."""

import numpy as np

from degan.core.runtime.carry import Carry
from degan.core.runtime.checkpoint_lag import checkpoint_lag
from degan.core.runtime.connect import SPEED_RATIO, limits
from degan.core.runtime.requirements import Requirements, entry_bytes, float_bytes
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.settings.schema.modes.streaming_diloco import StreamingDiLoCo
from degan.training.learner.codecs import build_codec, model_codec
from degan.training.learner.protocol import Learner
from peers.exchange.auto import INITIAL_PARTS, PART_COUNTS
from peers.exchange.exchange import make_rule
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.options import MAX_OVERTIME_PASSES
from peers.rules.outer import OuterStep
from peers.vectors.buffers import BufferPool
from peers.vectors.partition import Schedule
from peers.wire.layout import payload_sizes


def min_keep_rounds(settings: Experiment) -> int:
    """The rounds that an outbox must keep: no reader is more than 2 * (slack + 1) rounds behind."""
    mode = settings.mode_as(PartialExchange)
    if mode.slack is None:
        return settings.bus.unbounded_backlog
    # With many parts a round is small, and `Outbox` has room for the extra rounds.
    parts = 1 if mode.parts == "auto" else mode.parts
    return 2 * mode.slack + 3 + parts


def keep_rounds(settings: Experiment, round_bytes: int) -> int:
    """The rounds that an outbox keeps: enough for the slack and, if they fit, for a replay from the last checkpoint."""
    every = settings.checkpoint_every
    needed = min_keep_rounds(settings)
    replay = every + needed if every else 0
    return max(needed, min(replay, _affordable_rounds(settings, round_bytes)))


def _affordable_rounds(settings: Experiment, round_bytes: int) -> int:
    """How many rounds fit into `bus.replay_bytes`."""
    budget_bytes = settings.bus.replay_bytes
    if budget_bytes is None:
        budget_bytes = (512 if settings.mode_as(PartialExchange).slack == 0 else 64) * 2**20
    return budget_bytes // max(1, round_bytes)


def layout_of(settings: Experiment, learner: Learner, fingerprint: bytes = bytes(8)) -> ExchangeLayout:
    """The layout of the exchanged vectors and their slices; the same on every worker."""
    mode = settings.mode_as(PartialExchange)
    return ExchangeLayout(
        schedule=Schedule(learner.size, INITIAL_PARTS if mode.parts == "auto" else mode.parts),
        codec=model_codec(settings, learner),
        state_size=learner.statistics().size,
        fingerprint=fingerprint,
        parts=PART_COUNTS if mode.parts == "auto" else (),
        may_be_whole=mode.exchange == "parameters",
    )


def outer_step(mode: PartialExchange) -> OuterStep | None:
    """The outer step of a stream; None if the exchange is no stream."""
    if isinstance(mode, StreamingDiLoCo):
        return OuterStep(mode.outer_lr, mode.outer_momentum)
    return OuterStep() if mode.traits.streams else None


def margin_warning(options: Options, default_lease_s: float) -> str:
    """A warning if a stream by the clock pauses at a death, and its lease is longer than the default; else ""."""
    if options.margin_s is None or options.lease_s <= default_lease_s:
        return ""
    trains_s = options.margin_s * (1 + MAX_OVERTIME_PASSES / (options.slack or 1))
    if trains_s > options.lease_s:
        return ""
    return (
        f"warning: the workers train on for {trains_s:g} s if one dies, and then pause until bus.lease_s "
        f"({options.lease_s:g} s) has passed; raise mode.slack or mode.local_time_s, or lower bus.lease_s"
    )


def options_of(settings: Experiment, layout: ExchangeLayout) -> Options:
    mode = settings.mode_as(PartialExchange)
    run = settings.run
    round_bytes = sum(payload_sizes(layout.largest.size, layout.codec))
    kept, affordable = keep_rounds(settings, round_bytes), _affordable_rounds(settings, round_bytes)
    pass_s = mode.local_time_s if mode.traits.streams else None
    shared = limits(settings)
    shared["norm_gate"] *= SPEED_RATIO if pass_s else 1
    return Options(
        **shared,
        margin_s=(mode.slack or 0) * pass_s if pass_s else None,
        outer=outer_step(mode),
        slack=mode.slack,
        exchange=mode.exchange,
        own=mode.own,
        reduce=mode.reduce,
        byzantine=mode.byzantine,
        checkpoint_lag=checkpoint_lag(settings),
        keep_rounds=kept,
        replay_rounds=affordable if affordable < kept else None,
        least_rounds=min_keep_rounds(settings),
        sync_periods=tuple(n for n in (settings.checkpoint_every, run.evaluate_every, run.snapshot_every) if n),
        is_solo=_is_solo(settings, mode),
    )


def _is_solo(settings: Experiment, mode: PartialExchange) -> bool:
    """See `Options.is_solo`. A script needs the shared weights: it saves them if it is stopped within a pass."""
    if settings.max_workers > 1 or settings.is_script:
        return False
    if mode.exchange == "gradients":
        return mode.own == "immediate"
    return outer_step(mode) is None


def needs(settings: Experiment, learner: Learner) -> Requirements:
    """The requirements of a worker: a full outbox, and the state for one joiner."""
    layout = layout_of(settings, learner)
    options = options_of(settings, layout)
    initial = np.zeros(learner.size, dtype=np.float32)
    shared_vectors = make_rule(options, 0, layout, initial, BufferPool()).shared_sizes()
    outbox = layout.outbox(options)
    states = outbox.state_entries
    part_bytes = entry_bytes(layout.largest.size, layout.codec)
    statistics_bytes = entry_bytes(layout.state_size, build_codec("raw")) if states else 0
    outbox_bytes = outbox.entries * part_bytes + states * max(0, statistics_bytes - part_bytes)
    if layout.may_be_whole and not layout.codec.is_exact:
        # Absolute values, unlike differences, are sent raw: each part once, at the beginning or after a loss.
        outbox_bytes += 4 * learner.size
    return Requirements(
        outbox_bytes=outbox_bytes,
        state_bytes=float_bytes(learner.sizes | Carry(settings, learner).sizes) + float_bytes(shared_vectors),
        step_bytes=sum(payload_sizes(layout.schedule.slice(1).size, layout.codec)),
    )
