"""The runner of `OnAll`: an algorithm whose workers exchange one vector with all others, a part of it in each step.

It meets the peers, calls the algorithm, and handles joins, sync points and checkpoints. The vector itself goes from the
algorithm through `backend` to `peers.exchange.exchange`. `degan.modes.partial_exchange` has the invariants.

With a bound, the workers wait for each other at a step that is evaluated, drawn or last. Such a step evaluates and
saves the mean of their running statistics; each worker then continues with its own. A checkpoint alone is no barrier,
and has the worker's own statistics. In a stream with a slack, neither is an evaluation: it has the worker's own model.
`replicas` has the buffers that must not be averaged, and compares the weights.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import numpy as np

from degan import user_code
from degan.core.runtime.connect import agreed_values, fingerprint
from degan.core.runtime.context import Context
from degan.core.runtime.meeting import Meeting, peers_met
from degan.core.runtime.mode import Arrays, Interim, Load
from degan.core.runtime.partial_exchange import exchange_options, replicas
from degan.core.runtime.partial_exchange.backend import ExchangeBackend
from degan.core.runtime.partial_exchange.exchange_options import layout_of, options_of
from degan.core.runtime.peer_runner import PeerRunner, connect
from degan.core.runtime.program import Program
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.requirements import Requirements
from degan.core.runtime.trained_averages import BarrierAverages, keep_trained, uses_trained_averages
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.errors import UsageError
from degan.migrations import exchanges
from degan.outgoing.fields import UNTRAINED
from degan.settings.loading import default_lease_s
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import AnyOwn
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.learner.protocol import Counters, Learner, Vectors
from degan.training.optim.names import BATCHES, BUFFERS, CLASSIFIER, CUSTOM_STATE, is_moment
from peers.bus.interface import Bus
from peers.codecs.base import AGREED
from peers.errors import BusError
from peers.exchange.exchange import Exchange
from peers.types import Cursor
from peers.vectors.reduce import is_finite
from peers.wire.layout import payload_sizes
from peers.wording import names

if TYPE_CHECKING:
    from peers.all_reduce.exchange import ReducedExchange

INSPECT_EVERY = 32
# In a checkpoint: the running statistics with which this worker continues training.
OWN_STATISTICS = "trained.statistics"
# In a checkpoint whose model has this worker's own running statistics: their newest mean.
MEAN_STATISTICS = "mean.statistics"


def check_exchange(settings: Experiment, learner: Learner, found: Rehearsal) -> None:
    """Refuse an algorithm whose exchange does not match the settings and the learner. Raises UsageError."""
    mode = settings.mode_as(PartialExchange)
    if found.exchanges != 1:
        raise UsageError(f"{mode.algorithm}: a step must call combine or agree once, not {found.exchanges} times")
    ((kind, size),) = found.given.items()
    if kind != mode.exchange:
        method = "combine" if kind == "gradients" else "agree"
        raise UsageError(f"mode.exchange: {mode.algorithm} calls {method}, which exchanges {kind}; set it to that")
    expected = learner.size
    if kind == "parameters":
        expected += learner.statistics().size
    if size != expected:
        raise UsageError(f"{mode.algorithm}: exchanges {size:,} values; expected all {expected:,} {kind}")


def _is_due(step: int, every: int) -> bool:
    """Whether an action with this period is due; a period of 0 means never."""
    return every > 0 and step % every == 0


class ExchangeRunner(PeerRunner["Exchange | ReducedExchange"]):
    """See `degan.core.runtime.mode.Mode`.

    Attributes:
        may_replay: whether a restarted worker can read the rounds since its checkpoint again.
        shared_key: the name of the shared weights in the exchange's state.
    """

    may_replay = True
    shared_key = "reference"

    def __init__(self, program: Program, context: Context, bus: Bus):
        super().__init__(context, bus)
        settings, learner, log = context.settings, context.learner, context.log
        self._mode = settings.mode_as(PartialExchange)
        agreed = agreed_values(settings, learner, context.facts)
        if self._mode.slack is None and self._mode.exchange == "parameters" and self._mode.codec != "raw":
            agreed |= AGREED
        self._layout = layout_of(settings, learner, fingerprint(agreed))
        self._options = options_of(settings, self._layout)
        log(self._describe())
        self._training = Training(settings, learner, log)
        self._clock = None
        if self._mode.local_time_s and self._options.margin_s:
            from peers.session.pass_clock import PassClock

            self._clock = PassClock(self._mode.local_time_s)
            warning = exchange_options.margin_warning(self._options, default_lease_s(settings))
            if warning and settings.max_workers > 1:
                log(warning)
        self._full_exchange_bytes = self._applied_step = 0
        self._is_flushing = False
        # The mean statistics of the newest sync point, and this worker's statistics while the learner holds the mean.
        self._mean_statistics = np.zeros(self._layout.state_size, np.float32)
        self._own: np.ndarray | None = None
        self._has_own_averages = bool(learner.averages) and uses_trained_averages(settings, context.outgoing)
        self._replicas = self._buffers = None
        if context.outgoing.sends(replicas.KIND):
            self._replicas = replicas.Replicas(bus, settings, learner, self._training.layers)
        if context.outgoing.sends(replicas.BUFFER_BOARD):
            self._buffers = replicas.CustomBuffers(bus, learner, self._mode.slack is not None)
        self.meeting = Meeting(
            context, bus, agreed, self._options, follows_all=True, may_replay=self.may_replay, slack=self._options.slack
        )
        self._backend = ExchangeBackend(
            self._mode,
            self._options,
            self._training,
            self.meeting,
            self._replicas,
            self._clock,
            self.attack,
            exchanging=lambda: self.driver.exchanging(),
        )
        self.driver = program.driver(bus.worker, self._training, self._backend)
        parts = max(self._layout.parts, default=self._layout.schedule.parts)
        slack = self._options.slack or 0
        self.watch_divergence(self._mode.reduce, parts + slack)

    def _describe(self) -> str:
        """The exchange's traffic and requirements, for the log."""
        round_bytes = sum(payload_sizes(self._layout.largest.size, self._layout.codec))
        needed = exchange_options.needs(self._settings, self._learner)
        return (
            f"{self._learner.size:,} values in {self._mode.parts} parts of at most {round_bytes / 1024:,.0f} KiB; "
            f"the outbox keeps {self._options.keep_rounds} rounds; {needed}"
        )

    def _new_exchange(self, initial: np.ndarray) -> Exchange | ReducedExchange:
        return Exchange(self.bus, self._layout, initial, self._options, self._log)

    @classmethod
    def open(cls, program: Program, context: Context) -> ExchangeRunner:
        return cls(program, context, connect(context))

    @classmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        check_exchange(program.settings, learner, program.rehearse(learner))
        return exchange_options.needs(program.settings, learner)

    @property
    def _exchange(self) -> Exchange | ReducedExchange:
        return self.meeting.pattern

    # --- beginning ----------------------------------------------------------------------------

    def begin(self, checkpoints: list[int], saved: dict[str, Any], load: Load) -> int:
        cursors = {int(peer): Cursor.from_plain(fields) for peer, fields in saved.get("followed", {}).items()}
        followed = {peer: (cursor.incarnation, cursor.sequence) for peer, cursor in cursors.items()}
        start = self.meeting.meet(checkpoints, followed)
        is_newcomer = self.bus.worker >= self._settings.workers and not self.context.is_rejoining
        if is_newcomer and self._clock and self._mode.local_time_s:
            from peers.membership.link_check import check_link

            share = self._settings.bus.share_of(self.bus.worker) if self._mode.traits.all_reduces else None
            part_bytes = self._layout.codec.encoded_bytes(self._layout.largest.size)
            check_link(self.bus, start, part_bytes, self._mode.local_time_s, share)
        self.meeting.pattern = self._new_exchange(self._learner.parameters((0, self._learner.size)))
        self.meeting.attach()
        self._training.pending = self._exchange.pending
        arrays: Vectors = {}
        if start.kind == "join":
            unwanted: list[str] = []
            if checkpoints:
                # No peer has this worker's place in the data, its local tensors, or what a script only keeps.
                load(checkpoints[-1])
                unwanted = self._own_optimiser_state()
            with self.meeting.joining():
                sizes = self._learner.sizes | self.carry.sizes
                last_step = self._exchange.start(start, 0, sizes, self.take_over, unwanted)
                if self._mode.exchange == "parameters":
                    with self._training.weights_in_place() as weights:
                        self._exchange.catch_up(weights)
            self.meeting.lease.joined(last_step)
        else:
            if start.step:
                arrays, values = load(start.step)
                if start.is_interim:
                    values = values | {"drops_in_flight": True}
                self._exchange.load_state(arrays, exchanges.upgraded(values))
                if self._mode.exchange == "parameters":
                    with self._training.weights_in_place() as weights:
                        self._exchange.note_loaded(weights)
                self._mean_statistics = arrays.get(MEAN_STATISTICS, self._learner.statistics()).copy()
                self._own = arrays.get(OWN_STATISTICS)
            last_step = self._exchange.start(start, start.step)
        self.meeting.check()
        self.driver.start(arrays)
        self._applied_step = last_step
        how = {"together": "begins", "replay": "replays", "join": "joins"}[start.kind]
        self._log(f"{how} at step {last_step} with {peers_met(start)}")
        return last_step

    def _own_optimiser_state(self) -> list[str]:
        """The vectors of its checkpoint that a joiner keeps. They would be most of its download.

        In an exchange of gradients, only equal optimisers keep the replicas together. A worker that has diverged may
        have saved the cause. A custom optimiser's state may hold the schedule's position, or a copy of the weights.
        """
        if self._mode.exchange == "gradients" or self.meeting.history.growth.has_diverged:
            return []
        kept = [name for name in self._learner.sizes if is_moment(name) and not name.endswith(CUSTOM_STATE)]
        if not all(is_finite(self._learner.view(name)) for name in kept):
            return []
        return kept

    # --- a step -------------------------------------------------------------------------------

    def step(self, step: int, next_batch: Callable[[], Batch], is_sync_point: bool) -> dict[str, float]:
        if self._own is not None:
            self._learner.load_statistics(self._own)
        self._own = None
        if self._clock is not None:
            roster = self._exchange.roster
            self._training.time_s = self._clock.begin(step, time.monotonic(), roster.wait_s, roster.clocks())
            self._training.overtime = self._clock.overtime(roster, self._exchange.is_held_up, self._options.lease_s)
        if step == 1 and self._replicas:
            model = self._settings.model or self._settings.classifier
            if isinstance(model, AnyOwn):
                self._replicas.note_initial()

        self._training.may_lag = not is_sync_point
        with self._backend.step(step, is_last=step == self.length.last):
            losses = self.driver.step(step, next_batch)
        self._training.end()

        self._applied_step = step
        if not self._options.is_solo:
            self._full_exchange_bytes += 4 * self._learner.size * max(1, len(self._exchange.roster.live()))
        if is_sync_point or self._is_inspection_due(step):
            self.note_weights(step, are_averaged=self._mode.exchange == "parameters")
        self._exchange.serve(self._joiner_state)
        self._exchange.roster.note_round(step, self._exchange.work)
        self.meeting.lease.progress(step)
        return losses

    def _is_inspection_due(self, step: int) -> bool:
        """An accelerator must wait for the weights' norm, so between single steps it computes that only at times."""
        is_cheap = self._options.outer is not None or not self._learner.is_on_accelerator
        if is_cheap and not self._learner.has_quick_passes:
            return True
        if step % INSPECT_EVERY == 0:
            return True
        return self.meeting.history.health.has_jumped or bool(self.company().returning)

    def serve(self, step: int) -> bool:
        self._exchange.roster.check()
        self._exchange.serve(self._joiner_state)
        return bool(self._exchange.roster.members())

    def _joiner_state(self) -> tuple[Vectors, dict[str, Any]]:
        vectors, counters = self.carry.add_to(*self._learner.state())
        if self._has_own_averages:
            mask = self._learner.untrained_averages()
            if mask:
                counters[UNTRAINED] = mask
        if self._settings.has_discriminator:
            _, local = self._learner.local_state()
            if BATCHES in local:
                counters = counters | {BATCHES: local[BATCHES]}
        return vectors, counters

    def take_over(self, vectors: Vectors, counters: Counters) -> None:
        if self._has_own_averages and UNTRAINED in counters:
            keep_trained(self._learner, vectors[f"{CLASSIFIER}.{BUFFERS}"], int(counters[UNTRAINED]))
        super().take_over(vectors, counters)

    # --- sync points and the end --------------------------------------------------------------

    def synchronise(self, step: int) -> bool:
        if self._is_no_barrier(step):
            return True
        self._exchange.complete()
        own = self._learner.statistics() if self._own is None else self._own
        if self._buffers:
            self._buffers.post(step, own)
        averages = None
        if self._has_own_averages:
            averages = BarrierAverages(self.bus, self._learner, step)
        mean = self._exchange.average(own)
        # A statistic that no live worker has ever updated, such as that of a dead worker's class, keeps its last mean.
        self._mean_statistics = np.where(mean == 0, self._mean_statistics, mean)
        if self._buffers:
            self._buffers.mend(self._exchange.roster, step, own, self._mean_statistics)
        if averages is not None:
            averages.mend(replicas.incarnations(self._exchange.roster, step), own, self._mean_statistics)
        self._learner.load_statistics(self._mean_statistics)
        self._own = None
        if own.size and step < self.length.last:
            self._own = own
        return True

    def _is_no_barrier(self, step: int) -> bool:
        """Whether no worker waits at a sync point, as at a mere checkpoint; the same answer at all workers."""
        settings = self._settings
        if step == self.length.last or self.is_stopping(step):
            return False
        if settings.evaluates_apart:
            return True
        if _is_due(step, settings.run.evaluate_every) or _is_due(step, settings.run.snapshot_every):
            return False
        return _is_due(step, settings.checkpoint_every) and user_code.optional_part("at_sync") is None

    def finish(self) -> None:
        self.meeting.lease.leaving()
        self._is_flushing = True
        step = self.driver.algorithm.t + 1
        with self._backend.step(step, is_flush=True):
            self.driver.step(step, None)
        self._training.end()
        if self._replicas and self._mode.ends_equal_but_for_rounding:
            try:
                same, self.final_digest = self._replicas.compare_final(self._exchange.roster, self._applied_step)
            except BusError as error:
                self._log(f"{error}; the final weights were not compared")
                return
            if same:
                self._log(f"the final weights equal those of worker {names(same)}, up to rounding")

    def leave(self, is_together: bool) -> None:
        self.meeting.lease.leaving()
        self._exchange.leave(is_resumable=is_together)

    def ask_to_stop(self, step: int) -> None:
        self._exchange.ask_to_stop(step)

    def is_first(self) -> bool:
        return all(self.bus.worker < peer for peer in self._exchange.roster.members())

    def state(self) -> tuple[Arrays, dict[str, Any]]:
        arrays, values = self._exchange.state()
        statistics = {}
        if self._own is not None:
            statistics[OWN_STATISTICS] = self._own
        elif self._mean_statistics.any() and not self._is_flushing:
            statistics[MEAN_STATISTICS] = self._mean_statistics
        return arrays | statistics | self.driver.state(), values

    @contextlib.contextmanager
    def interim(self, step: int) -> Iterator[Interim | None]:
        arrays, values = self._exchange.interim_state()
        if self._own is not None:
            arrays[OWN_STATISTICS] = self._own
        # Replicas of one step must be equal, so the step is that of the latest update.
        yield max(step, self._applied_step), (arrays | self.driver.state(), values)

    def shared_model(self) -> np.ndarray | None:
        arrays = self._exchange.interim_state()[0]
        return arrays.get(self.shared_key)

    def stats(self) -> dict[str, Any]:
        stats = self._exchange.stats()
        return stats | {
            "full_exchange_bytes": self._full_exchange_bytes,
            "dropped": self._training.guard.dropped(stats["dropped"]),
        }
