"""The runner of `OnRounds` with `mode.route: all_reduce`.

    every worker:  `ask` -> `answer` -> all-reduce the answers -> `merge` their means

A step is a round, and all live workers take part in it. The optimiser state stays with its worker, unless
`optimiser_state` says otherwise. Every worker keeps G's EMA. A restarted worker gets the shared vectors from a peer
after that peer's round, and takes part in the next one.

Invariants: between two rounds all workers hold the same shared vectors. A worker that dies is missing from its round,
or counts in it, at all survivors alike. With an exact codec and the mean, a run is bitwise equal to that with a leader
who asks everybody.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from degan.core.runtime.connect import agreed_values, fingerprint, limits
from degan.core.runtime.context import Context
from degan.core.runtime.meeting import Meeting, peers_met, step_to_load
from degan.core.runtime.mode import Arrays, DesertedError, Interim, Load
from degan.core.runtime.peer_runner import PeerRunner, connect
from degan.core.runtime.program import Program
from degan.core.runtime.reduced_rounds.program import ReducedProgram
from degan.core.runtime.reduced_rounds.shared_vectors import ReducedVectors
from degan.core.runtime.requirements import Requirements
from degan.core.runtime.rounds.member import attacked
from degan.core.runtime.rounds.runner import stragglers
from degan.core.runtime.trained_averages import uses_trained_averages
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.settings.schema.modes.federated import Federated
from degan.training.learner.protocol import Learner, Vectors
from degan.training.optim import names
from peers.all_reduce.checkpoint import group_state, load_group_state
from peers.all_reduce.group import Group
from peers.all_reduce.layout import ReduceLayout
from peers.all_reduce.mean import unweighted
from peers.all_reduce.reducer import Result
from peers.bus.interface import Bus
from peers.options import Options
from peers.vectors.divergence import require_finite
from peers.vectors.reduce import weighted_mean

# In a joiner's state: the concatenated shared vectors.
SHARED = "shared"
# In a checkpoint: what a lossy codec has dropped of this worker's answers.
RESIDUAL = "all_reduce.answer_residual"


class ReducedRoundsRunner(PeerRunner[Group]):
    """See `degan.core.runtime.mode.Mode`."""

    is_shared = True

    def __init__(self, program: ReducedProgram, context: Context, bus: Bus):
        super().__init__(context, bus)
        settings, learner, log = context.settings, context.learner, context.log
        mode = self._mode = settings.mode_as(Federated)
        self._found = program.rehearse(learner)
        facts = context.facts | ({"mode (vectors)": str(self._found)} if mode.is_own else {})
        agreed = agreed_values(settings, learner, facts)
        options = Options(**limits(settings), share=settings.bus.share_of(bus.worker))
        self.meeting = Meeting(context, bus, agreed, options, follows_all=True, slack=0)
        self.watch_divergence(mode.reduce)
        reduce = weighted_mean if mode.reduce == "mean" else unweighted(mode.reduce, mode.byzantine)
        self._group = self.meeting.pattern = Group(bus, ReduceLayout(fingerprint(agreed)), reduce, options, log)

        steps = stragglers(settings).get(bus.worker, mode.local_steps)
        self._training = Training(settings, learner, log, steps)
        self.driver = program.driver(bus.worker, self._training)
        self._shared = ReducedVectors(program, self._training, log)
        self._weight = float(max(1, context.peer_info.get("samples", 1))) if mode.weighting == "size" else 1.0
        self._needs_a_peer = settings.bus.waits_when_alone(settings.workers)
        self._sends_untrained = uses_trained_averages(settings, context.outgoing)
        self._averages = names.ema_vectors(learner.sizes)
        # Requesting any vector of a network also returns its counters.
        self._statistics = [name for name in learner.sizes if name.endswith(names.BUFFERS)]
        # The latest finished round, and the number of sequential local steps that have been merged.
        self._round = self._steps = 0
        self._asked = self._answered = self._void_rounds = 0
        counted = f"takes {steps} local step{'' if steps == 1 else 's'}"
        work = f"trains for {mode.local_time_s:g} s" if mode.local_time_s else counted
        moved_mb = 2 * self._shared.plan.payload_bytes * (1 - 1 / settings.workers) / 1e6
        log(
            f"all-reduce: per round a worker receives and sends at most {moved_mb:,.3f} MB each; "
            f"{program.requirements(learner)}; this worker {work} per round"
        )

    @classmethod
    def open(cls, program: Program, context: Context) -> ReducedRoundsRunner:
        assert isinstance(program, ReducedProgram), "assemble has chosen it with this runner"
        # An algorithm that fails is refused before any connection is made.
        program.rehearse(context.learner)
        return cls(program, context, connect(context))

    @classmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        assert isinstance(program, ReducedProgram), "assemble has chosen it with this runner"
        return program.requirements(learner)

    # --- beginning ----------------------------------------------------------------------------

    def begin(self, checkpoints: list[int], saved: dict[str, Any], load: Load) -> int:
        start = self.meeting.meet(checkpoints)
        self.meeting.attach()
        # A joiner needs its checkpoint for what no peer has: its optimiser, and the algorithm's own state.
        if step := step_to_load(start, checkpoints):
            self._load_state(*load(step))
        else:
            self._shared.start(self.driver)

        sizes = {SHARED: self._shared.model.size} | {name: self._learner.sizes[name] for name in self._averages}
        if start.kind == "join":
            with self.meeting.joining():
                self._round = self._group.start(start, 0, sizes | self.carry.sizes, self._adopt)
            self.meeting.lease.joined(self._round)
            self._shared.hold()
        else:
            self._round = self._group.start(start, step, sizes, self._adopt)
        self.meeting.check()
        self._log(f"{'joins' if start.kind == 'join' else 'begins'} at round {self._round} with {peers_met(start)}")
        return self._round

    def _joiner_state(self) -> tuple[Vectors, dict[str, Any]]:
        vectors, counters = self._learner.state([*self._statistics, *self._averages])
        vectors, counters = self.carry.add_to({name: vectors[name] for name in self._averages}, counters)
        return {SHARED: self._shared.model} | vectors, {"steps": self._steps, "counters": counters}

    def _adopt(self, vectors: Vectors, values: dict[str, Any]) -> None:
        """The inverse of `_joiner_state`. Raises KeyError, TypeError, ValueError."""
        self._shared.model, self._steps = require_finite(vectors.pop(SHARED)), int(values["steps"])
        self.carry.load(vectors, values["counters"])

    # --- a round ------------------------------------------------------------------------------

    def step(self, step: int, next_batch: Callable[[], Batch], is_sync_point: bool) -> dict[str, float]:
        group, me = self._group, self.bus.worker
        if self._needs_a_peer and not group.members():
            raise DesertedError(f"no other worker is here for round {step}")

        self.meeting.lease.progress(step)
        self.driver.begin(step, next_batch)
        self.driver.set_cohort(sorted([me, *group.members()]))
        results = self._shared.reduce(group, step, self._answer(), self._answer_weight(), self._counters_after_answer())
        result, losses = results[0], self._training.losses
        is_deserted = self._needs_a_peer and len(results[-1].votes) == 1
        if is_deserted or result.values is None or me not in result.weights:
            self.driver.on_unmerged()
        if is_deserted:
            raise DesertedError(f"the other workers have left in round {step}, which does not count")

        self._merge(step, result, is_sync_point)
        self._round = step
        group.roster.note_round(step)
        self.note_weights(step)
        if step < self.length.last:
            group.admit(results, step)
            group.serve(self._joiner_state)
        return losses

    def _answer(self) -> np.ndarray:
        asked = self.driver.ask(self._shared.by_name())
        answer = self._shared.answer(self.driver, asked, self._steps)
        return self._shared.joined("answer", attacked(self.attack, answer, asked), self._found.answer)

    def _answer_weight(self) -> float:
        return float(max(1, self._training.work)) if self._mode.weighting == "work" else self._weight

    def _counters_after_answer(self) -> tuple[int, ...]:
        """They are followed by the mask of the untrained EMAs, unless that is 0."""
        counters = tuple(self._learner.state(self._statistics)[1].values())
        mask = self._learner.untrained_averages() if self._sends_untrained else 0
        return (*counters, mask) if mask else counters

    def _merge(self, step: int, result: Result, is_sync_point: bool) -> None:
        self._asked, self._answered = len(result.votes), len(result.weights)
        if result.values is None:
            self._void_rounds += 1
            self._log(f"round {step} is void: no usable answer; the model is unchanged")
            self._shared.hold()
            return

        self.driver.set_cohort(list(result.votes))
        if self._sends_untrained:
            count = len(self._learner.all_counters())
            self._shared.note_untrained({one: sum(vote.note[count:]) for one, vote in result.votes.items()})
        self._shared.merge_means(self.driver, result)
        self._steps += self._mode.local_steps
        counters, first = self._learner.state(self._statistics)[1], next(iter(result.votes.values()))
        if is_sync_point and len(first.note) >= len(counters):
            # What is evaluated or saved is the same at all workers, including BatchNorm's counts of batches.
            self._learner.load({}, dict(zip(counters, first.note, strict=False)))
        self._shared.hold()
        self._learner.average((0, self._learner.size), self._mode.local_steps)

    def serve(self, step: int) -> bool:
        self._group.roster.check()
        if self._group.admit_alone(step):
            self._shared.hold()
            self._group.serve(self._joiner_state)
        return bool(self._group.members())

    # --- sync points and the end --------------------------------------------------------------

    def synchronise(self, step: int) -> bool:
        return True

    def hold_last_round(self) -> int:
        self._shared.hold()
        return self._round

    def finish(self) -> None:
        self.meeting.lease.leaving()
        self._group.finish(self._round)

    def leave(self, is_together: bool) -> None:
        self._shared.hold()
        self.meeting.lease.leaving()
        if is_together:
            self._group.finish(self._round)
        else:
            self._group.leave(self._round)

    def ask_to_stop(self, step: int) -> None:
        self._group.ask_to_stop(step + 1)

    def is_first(self) -> bool:
        return all(self.bus.worker < peer for peer in self._group.roster.live_or_finished(self._round))

    # --- statistics and checkpoints -----------------------------------------------------------

    def stats(self) -> dict[str, Any]:
        stats = self._group.stats()
        return stats | {
            "dropped": self._training.guard.dropped(stats["dropped"]),
            "round": self._round,
            "cohort": self._asked,
            "answered": self._answered,
            "void_rounds": self._void_rounds,
        }

    def state(self) -> tuple[Arrays, dict[str, Any]]:
        arrays, values = group_state(self._group)
        arrays |= self._shared.non_network_state() | self._shared.own_networks() | self.driver.state()
        if self._shared.feedback.residual.size:
            arrays[RESIDUAL] = self._shared.feedback.residual
        # A round that was interrupted is trained again.
        values["terms"] = []
        return arrays, {"steps_taken": self._steps, "void_rounds": self._void_rounds, "all_reduce": values}

    @contextlib.contextmanager
    def interim(self, step: int) -> Iterator[Interim | None]:
        with self._shared.holding():
            yield self._round, self.state()

    def shared_model(self) -> np.ndarray | None:
        return self._shared.whole_model()

    def _load_state(self, arrays: Arrays, values: dict[str, Any]) -> None:
        """The inverse of `state`; called after the learner has been loaded."""
        self._shared.resume(self.driver, arrays)
        self._shared.load_own_networks(arrays)
        self._steps, self._void_rounds = int(values["steps_taken"]), int(values["void_rounds"])
        load_group_state(self._group, arrays, values | values["all_reduce"], lambda round: self._shared.plan)
        if RESIDUAL in arrays:
            self._shared.feedback.load_state(arrays[RESIDUAL])
