"""The runner of `OnAll` with `mode.route: all_reduce`; see `peers.all_reduce.exchange`."""

import dataclasses

import numpy as np

from degan.core.runtime.carry import Carry
from degan.core.runtime.partial_exchange.exchange_options import outer_step
from degan.core.runtime.partial_exchange.runner import ExchangeRunner, check_exchange
from degan.core.runtime.program import Program
from degan.core.runtime.requirements import Requirements, float_bytes
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.training.learner.codecs import model_codec
from degan.training.learner.protocol import Learner
from peers.all_reduce.exchange import RULE, ReducedExchange, differs_after_round
from peers.all_reduce.layout import Plan, ReduceLayout, Segment, overlap_bytes
from peers.vectors.partition import Schedule


def plans_of(settings: Experiment, learner: Learner) -> list[Plan]:
    """The chunks of each part."""
    parts = settings.mode_as(PartialExchange).parts
    assert parts != "auto", "the settings have refused it"
    codec = model_codec(settings, learner)
    return [Plan([Segment(part, codec)], settings.workers) for part in Schedule(learner.size, parts).slices]


def needs(settings: Experiment, learner: Learner) -> Requirements:
    """The requirements of a worker: the chunks of the rounds that overlap, and the state for one joiner."""
    mode, plans = settings.mode_as(PartialExchange), plans_of(settings, learner)
    part_bytes = max(plan.payload_bytes for plan in plans)
    has_reference = mode.exchange == "parameters" and differs_after_round(plans, mode.slack or 0)
    outer = outer_step(mode)
    # A stream's shared weights, and their velocity.
    shared_vectors = has_reference if outer is None else 1 + bool(outer.momentum)
    vector_bytes = 4 * learner.size
    return Requirements(
        # The last round sends each part exactly.
        outbox_bytes=max(overlap_bytes(part_bytes, mode.slack or 0), *(plan.exact().payload_bytes for plan in plans)),
        state_bytes=float_bytes(learner.sizes | Carry(settings, learner).sizes) + vector_bytes * shared_vectors,
        step_bytes=-(-2 * part_bytes // settings.workers),
    )


class ReducedExchangeRunner(ExchangeRunner):
    """See `ExchangeRunner`. A restarted worker always joins, because no round stays on a node for a replay."""

    may_replay = False
    shared_key = RULE + ExchangeRunner.shared_key

    @classmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        check_exchange(program.settings, learner, program.rehearse(learner))
        return needs(program.settings, learner)

    def _describe(self) -> str:
        settings, learner = self._settings, self._learner
        part_bytes = max(plan.payload_bytes for plan in plans_of(settings, learner))
        moved_kib = 2 * part_bytes * (1 - 1 / settings.workers) / 1024
        return (
            f"all-reduce of {learner.size:,} values in {self._mode.parts} parts: per step a worker receives and sends "
            f"at most {moved_kib:,.0f} KiB each; {needs(settings, learner)}"
        )

    def _new_exchange(self, initial: np.ndarray) -> ReducedExchange:
        layout = ReduceLayout(self._layout.fingerprint, self._layout.state_size)
        plans = plans_of(self._settings, self._learner)
        options = dataclasses.replace(self._options, share=self._settings.bus.share_of(self.bus.worker))
        return ReducedExchange(self.bus, layout, plans, initial, options, self._log)

    def serve(self, step: int) -> bool:
        assert isinstance(self._exchange, ReducedExchange)
        self._exchange.admit_alone()
        return super().serve(step)
