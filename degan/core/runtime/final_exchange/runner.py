"""The runner of `OnEnd`: the workers train alone, and after the last step each sends a bundle of vectors to the others.

    step      alone
    give      after the last step -> our bundle (`degan.core.runtime.final_exchange.bundles`)
    finish    with the bundles that have arrived in time

Invariants: a worker that restarts resumes where it was: before the end from the newest checkpoint, later from
the bundles in its folder. Then it needs no peer, and publishes its bundle again for the workers that still need it.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from degan.core.runtime.alone import AloneRunner
from degan.core.runtime.connect import agreed_values, limits
from degan.core.runtime.context import Context
from degan.core.runtime.final_exchange.bundles import BundleLayout, Bundles, read_record
from degan.core.runtime.meeting import Meeting
from degan.core.runtime.mode import Arrays, Interim, Load
from degan.core.runtime.peer_runner import connect
from degan.core.runtime.program import Program
from degan.core.runtime.rehearsal import Rehearsal, returned_sizes
from degan.core.runtime.requirements import Requirements, check_board, float_bytes
from degan.core.runtime.site_generator import find_copying
from degan.data.base import Batch
from degan.errors import UsageError
from degan.metrics.copies import SourceCheck
from degan.outgoing.generators import sends_generator
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.training.learner.codecs import build_codec
from degan.training.learner.protocol import Learner, SteppedLearner, stepped
from degan.training.optim.names import AVERAGE, CLASSIFIER
from peers.bus.interface import Bus
from peers.errors import UnreachableError
from peers.options import Options
from peers.wire.layout import payload_sizes


class EndRunner(AloneRunner):
    """See `degan.core.runtime.mode.Mode`. A subclass may override `layout_of`, `restore` and `give`.

    Args:
        bus: the bus to the others; None if no Redis answers and all bundles are here already.
        record: see `degan.core.runtime.final_exchange.bundles.read_record`.

    Attributes:
        rehearsal: the sizes of the vectors that `give` returns.
        bundles: the bundles in this worker's folder.
    """

    def __init__(self, program: Program, context: Context, bus: Bus | None, record: dict[str, Any]):
        settings, learner = context.settings, context.learner
        self.context, self.bus, self._settings, self._log = context, bus, settings, context.log
        self._gathers = settings.mode_as(AtTheEnd).gathers(context.worker)
        self.rehearsal = program.rehearse(learner)
        self.bundles = Bundles(context, self.layout_of(settings, learner, self.rehearsal), record)
        super().__init__(program, context.worker, learner, context.log)

        self._has_exchanged = False
        self._incarnations: dict[int, str] = {}
        self._meeting: Meeting[Any] | None = None
        if bus is not None:
            agreed = agreed_values(settings, learner, context.facts)
            self._meeting = Meeting(context, bus, agreed, Options(**limits(settings)), is_awaited=False)
        size_bytes = self.needs(program, learner).state_bytes
        self._log(f"a bundle of {size_bytes / 1e6:,.2f} MB is sent once to each worker")

    @classmethod
    def open(cls, program: Program, context: Context) -> EndRunner:
        # An algorithm that fails is refused before any connection is made.
        program.rehearse(context.learner)
        record = read_record(context)
        try:
            bus = connect(context)
        except UnreachableError as error:
            if not record.get("workers"):
                raise
            context.log(f"{error}; continuing alone, because all bundles are here")
            bus = None
        return cls(program, context, bus, record)

    @classmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        """The requirements of a worker: room for its bundle, which stays readable at its node."""
        layout = cls.layout_of(program.settings, learner, program.rehearse(learner))
        codec = build_codec(program.settings.mode_as(AtTheEnd).codec)
        check_board((size, codec) for size in layout.sizes.values())
        size_bytes = sum(sum(payload_sizes(one, codec)) for one in layout.weights.values()) + float_bytes(layout.rest)
        return Requirements(state_bytes=size_bytes)

    @classmethod
    def layout_of(cls, settings: Experiment, learner: Learner, rehearsal: Rehearsal) -> BundleLayout:
        return BundleLayout(rehearsal.given, learner.sizes, (learner.size, learner.statistics().size))

    # --- beginning ----------------------------------------------------------------------------

    def begin(self, checkpoints: list[int], saved: dict[str, Any], load: Load) -> int:
        if self._meeting is not None:
            self._meet(self._meeting)
        step = checkpoints[-1] if checkpoints else 0
        arrays, values = load(step) if step else ({}, {})
        step = self.restore(step, arrays, values)
        self._log(f"begins at step {step}")
        return step

    def _meet(self, meeting: Meeting[Any]) -> None:
        assert self.bus is not None, "a meeting has a bus"
        if self.bundles.is_kept or self.bundles.has_finished_site(self.bus):
            # This worker asks the others for nothing but their bundles.
            meeting.rendezvous.claim([])
            meeting.lease.joined(0)
            return
        start = meeting.meet([])
        if start.kind == "join":
            meeting.lease.joined(0)
        self._incarnations = dict(start.incarnations)

    def restore(self, step: int, arrays: Arrays, values: dict[str, Any]) -> int:
        """Start the algorithm with the result of `state` at a step; returns the step after which training continues."""
        self.driver.start(arrays)
        return step

    def step(self, step: int, next_batch: Callable[[], Batch], is_sync_point: bool) -> dict[str, float]:
        losses = super().step(step, next_batch, is_sync_point)
        if self._meeting is not None:
            # The others wait for this worker's bundle while it advances.
            self._meeting.lease.show(is_urgent=False, step=step)
        return losses

    # --- the end ------------------------------------------------------------------------------

    def synchronise(self, step: int) -> bool:
        if step == self._settings.run.steps:
            # Here and not in `finish`, so that the last stats record includes the bytes of the exchange.
            self._exchange()
        return True

    def _exchange(self) -> None:
        """Publish our bundle, and gather the others' bundles if this worker needs them; runs only once."""
        if self._has_exchanged:
            return
        self._has_exchanged = True
        if not self.bundles.is_kept:
            self._keep(self.give())
        if self.bus is None:
            return
        mode = self._settings.mode_as(AtTheEnd)
        others = (worker for worker in range(self._settings.workers) if worker != self.bus.worker)
        with self.bus.count_readers(sum(map(mode.gathers, others))):
            self.bundles.publish(self.bus)
        if self._gathers and not self.bundles.workers:
            self.bundles.gather(self.bus, self._incarnations)
        if self._meeting is not None:
            self._meeting.stop_watching()

    def _keep(self, vectors: dict[str, np.ndarray]) -> None:
        shard, evidence = self.context.shard, ""
        if sends_generator(self._settings) and shard is not None and shard.source.is_image:
            check = SourceCheck(shard.source, self.context.learner.device)
            evidence = find_copying(
                self._settings, self.gan(), check, is_ema_only=vectors.keys() <= {AVERAGE, CLASSIFIER}
            )
        if evidence:
            self._log(f"warning: this site withholds its networks, because {evidence}")
            self.bundles.withhold()
        else:
            self.bundles.keep(vectors)

    def gan(self) -> SteppedLearner:
        """The GAN whose generator is in the bundle."""
        return stepped(self.context.learner)

    def give(self) -> dict[str, np.ndarray]:
        """The vectors for the others. Raises UsageError: their names or sizes differ from the rehearsal's."""
        name = self._settings.mode.algorithm
        vectors = self.driver.give()
        if (sizes := returned_sizes(name, "give", vectors)) != self.rehearsal.given:
            raise UsageError(
                f"{name}.give: returned {self.rehearsal.given} at first, and now {sizes}; "
                "return the same names and sizes"
            )
        return {**vectors}

    def finish(self) -> None:
        self._exchange()
        if not self._gathers:
            self._log("published its vectors; this worker needs no others")
        elif self.bundles.workers:
            assert self.context.shard is not None, "a worker has its samples"
            self.driver.begin(self._settings.run.steps + 1, self.context.shard.next_batch)
            self.driver.finish(self.bundles.received())
            self._training.end()
        elif self.bundles.is_withheld:
            self._log("warning: there is no bundle to combine, so this worker ends with its own networks")

    @contextlib.contextmanager
    def interim(self, step: int) -> Iterator[Interim | None]:
        # From the exchange on, a restart continues from the bundles.
        yield None if self._has_exchanged else (step, self.state())

    def stats(self) -> dict[str, Any]:
        stats = super().stats()
        if self.bus is not None:
            stats |= {"sent_bytes": self.bus.sent_bytes, "received_bytes": self.bus.received_bytes}
        return stats | {"dropped": self._training.guard.dropped(self.bundles.counts), "wait_s": self.bundles.wait_s}

    def close(self) -> None:
        if self._meeting is not None:
            self._meeting.close()
