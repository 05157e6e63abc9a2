"""The simulated workers: their data, their turn at the shared learner, their links, and their measurements."""

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import numpy as np
import torch

from degan import assemble, user_code
from degan.core.runtime.training import Training
from degan.core.runtime.unshared import effective_settings
from degan.data.base import Batch, Source
from degan.data.shard import Shard
from degan.data.sharding import class_counts, split
from degan.errors import UsageError
from degan.features.arena.budget import Work
from degan.features.arena.cells import Point
from degan.features.arena.conditions import Conditions, MachineTimeline, sample_timelines
from degan.features.arena.world.clock import Clock, Event
from degan.features.arena.world.custom_state import CustomState
from degan.reports import text
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.optional import optional_settings
from degan.training import build
from degan.training.device.choice import take_device
from degan.training.optim.schedule import share
from degan.utils.seeds import save_global_generators, seed_libraries, spawn_seed

# The text for each reason for which the update filter or a round drops a message.
DROP_REASONS = {
    "gated": "left out by the update filter as too large (bus.norm_gate=0 turns that off)",
    "banned": "left out by the update filter because their sender was banned (bus.offences)",
    "not_finite": "left out by the update filter as not finite",
    "malformed": "left out as malformed",
    "late": "left out because they missed the deadline",
    "void": "left out because their round had no quorum",
}
UNLIMITED = Work()


class OverBudget(Exception):
    """A step has ended beyond the budget.

    Attributes:
        excess_steps: the excess, in steps of the average cost so far.
    """

    def __init__(self, step: int, excess_steps: int):
        super().__init__(step)
        self.step, self.excess_steps = step, excess_steps


def printable(name: str) -> str:
    """Escape a user-defined name, so that it prints as one line of UTF-8."""
    return name if name.isprintable() else repr(name)[1:-1]


def null_log(line: str) -> None:
    """The log of a simulated worker."""


class SimulatedWorker:
    """One simulated worker.

    Attributes:
        time_s: the simulated time at which its computation so far ends.
        lease_expiry_s: the time at which the others notice its death; None while it is alive.
        listeners: tasks that wait for its next message, or its death.
        sends_until_s, receives_until_s: until when its link is busy.
        aside: functions that restore its state in the learner.
        notes: the latest metrics of its steps since it was last measured.
        noted: the names that its algorithm has given to `note`.
    """

    def __init__(self, number: int, shard: Shard, fate: MachineTimeline):
        self.number, self.shard, self.timeline = number, shard, fate
        self.time_s = self.sends_until_s = self.receives_until_s = 0.0
        self.batches = self.received_bytes = 0
        self.notes: dict[str, float] = {}
        self.noted: set[str] = set()
        self.lease_expiry_s: float | None = None
        self.listeners: list[Event] = []
        self.aside: list[Callable[[], None]] = []

    @property
    def is_here(self) -> bool:
        return self.lease_expiry_s is None

    def next_batch(self) -> Batch:
        """The next batch, which counts as work."""
        self.compute()
        return self.shard.next_batch()

    def compute(self) -> None:
        """Count a pass over a batch, and its time."""
        self.time_s += 1 / self.timeline.at(self.time_s).speed
        self.batches += 1


class World:
    """All workers of one run.

    Args:
        settings, source: the experiment, and its training data.
        conditions: the speeds, links and outages of the workers' machines.
        budget: a step beyond it ends the run with `OverBudget`; the first step may take any number of batches.
        files: the files of the user's code; each worker gets its own copy of their global state.

    Attributes:
        look: called with a worker, whose networks are in the learner, and a step at which the run is measured.
        left_out: the counts of messages that were not used, by the keys of `DROP_REASONS`; one for each filter.
        parts: for each worker the indices of its samples.
        counts: for each worker the number of its samples of each class.

    Raises:
        UsageError: the data is too small for so many workers, or the algorithm fails.
    """

    def __init__(
        self,
        settings: Experiment,
        source: Source,
        conditions: Conditions,
        budget: Work = UNLIMITED,
        files: Collection[Path] = (),
    ):
        self.clock = Clock()
        self._budget = budget
        self.look: Callable[[SimulatedWorker, int], None] = lambda worker, step: None
        self.left_out: list[Counter[str]] = []
        device = take_device(settings.device, 0)
        self.learner = build.of_source(settings, source, 0, device)
        self.settings = effective_settings(settings, self.learner)
        # Simulated sums leave no site, so no record guards them.
        self.program = assemble.program_of(self.settings, before_mask=lambda cohort: None)
        self._custom = CustomState(files, self.learner.modules.values())
        with self._custom.isolated():
            before = self._custom.checksums()
            self.rehearsed = self.program.rehearse(self.learner)
            self._rehearsed_state = [name for name, now in self._custom.checksums().items() if before.get(name) != now]

        self.parts = parts = split(settings.data.split, source.labels, settings.workers, settings.seed, source.people)
        self.counts = class_counts(source.labels, parts, len(source.classes))
        self.workers = [
            SimulatedWorker(
                number,
                Shard(source, parts[number], settings.seed, number, settings.data.batch_size, settings.data.flip),
                fate,
            )
            for number, fate in enumerate(sample_timelines(conditions, settings.workers, settings.seed))
        ]
        self._initial_state = [self.learner.stash_state(), self._custom.aside()]
        # Only user code draws from the generators of numpy and Python.
        self._has_user_code = settings.mode.is_own or bool(user_code.code_metadata())
        self._active: SimulatedWorker | None = None
        self._work_by_step: dict[int, list[Work]] = defaultdict(list)
        self._notes: dict[int, list[dict[str, float]]] = defaultdict(list)

    # --- the learner --------------------------------------------------------------------------

    def enter(self, worker: SimulatedWorker) -> None:
        """Swap a worker's networks, optimisers and random generators into the learner."""
        worker.time_s = max(worker.time_s, self.clock.now_s)
        if worker is self._active:
            return
        if self._active is not None:
            self._active.aside = [self.learner.stash_state()]
            if self._has_user_code:
                self._active.aside += [save_global_generators(), self._custom.aside()]
        self._active = worker
        for restore in worker.aside:
            restore()
        if not worker.aside:
            for restore in self._initial_state:
                restore()
            self._custom.renew()
            self.learner.reset_optimisers()
            self.learner.seed_worker(worker.number)
            if self.learner.summed is not None:
                raise UsageError(
                    f"the arena does not add up {self.learner.summed.what}; use degan local for this model"
                )
            self.learner.adapt_to(worker.shard)
            seed = spawn_seed(self.settings.seed, "global", worker.number)
            torch.manual_seed(seed)
            seed_libraries(seed)

    def training_of(self, worker: SimulatedWorker, steps: int | None = None) -> Training:
        """Build a worker's local `Training`; see that class for the arguments."""
        self.enter(worker)
        self.learner.samples = len(worker.shard)
        training = Training(self.settings, self.learner, null_log, steps)
        training.on_repeat = worker.compute
        # The simulated clock decides how many steps fit into the time; see `fit_steps`.
        training.time_s = None
        worker.noted = training.noted
        self.left_out.append(training.guard.counts)
        return training

    def fit_steps(self, worker: SimulatedWorker, training: Training) -> None:
        """With `mode.local_time_s`, give the next pass as many steps as the worker takes in that time."""
        if time_s := optional_settings(self.settings.mode).local_time_s:
            training.steps = math.ceil(time_s * worker.timeline.at(worker.time_s).speed)

    def begin_step(self, worker: SimulatedWorker, step: int) -> None:
        """Like `enter`, and set the learning rates for `step`."""
        self.enter(worker)
        optimiser = self.settings.optimiser
        if optimiser.schedule or optimiser.warm_up:
            self.learner.scale_rates(share(optimiser, step, self.settings.run.steps))

    def hand_over(self, giver: SimulatedWorker, receiver: SimulatedWorker, names: list[str]) -> None:
        """Send these vectors of one worker's learner to another, which waits for them."""
        self.enter(giver)
        vectors, counters = self.learner.state(names)
        self.enter(receiver)
        self.learner.load(vectors, counters)
        receiver.time_s = self.send(giver, receiver, sum(vector.nbytes for vector in vectors.values()), receiver.time_s)

    # --- links and deaths ---------------------------------------------------------------------

    def send(self, sender: SimulatedWorker, receiver: SimulatedWorker, size_bytes: int, time_s: float) -> float:
        """Send a message; returns its arrival time. Each worker sends and receives one message at a time."""
        source, target = sender.timeline.at(time_s), receiver.timeline.at(time_s)
        megabits = 8 * size_bytes / 1e6
        sender.sends_until_s = max(time_s, sender.sends_until_s) + megabits / source.bandwidth
        receiver.receives_until_s = max(time_s, receiver.receives_until_s) + megabits / target.bandwidth
        receiver.received_bytes += size_bytes
        return max(sender.sends_until_s, receiver.receives_until_s) + source.delay / 1000

    def is_up(self, worker: SimulatedWorker, step: int) -> bool:
        """Whether a worker's outage timeline lets it begin a step now."""
        return worker.timeline.is_up(self.clock.now_s, (step - 1) / self.settings.run.steps)

    def kill(self, worker: SimulatedWorker) -> None:
        """Kill a worker; the others notice when its lease expires."""
        worker.lease_expiry_s = self.clock.now_s + self.settings.bus.lease_s
        self.clock.wake(worker.listeners)

    def await_peer(self, peer: SimulatedWorker) -> bool:
        """Wait for the next message of a peer; if it is dead, wait until its lease expires and return False."""
        if peer.lease_expiry_s is None:
            self.clock.wait(peer.listeners)
            return True
        self.clock.sleep_until(peer.lease_expiry_s)
        return False

    # --- metrics ------------------------------------------------------------------------------

    def is_sync_point(self, step: int) -> bool:
        """Whether a real run would evaluate, draw samples or checkpoint after a step."""
        run = self.settings.run
        periods = run.evaluate_every, run.snapshot_every, self.settings.checkpoint_every
        return step == run.steps or any(every and step % every == 0 for every in periods)

    def end_step(self, worker: SimulatedWorker, step: int, figures: Mapping[str, float]) -> None:
        """Record that a worker is done with a step. Raises OverBudget."""
        losses = {*self.learner.losses} - (worker.noted if self.settings.mode.is_own else set())
        worker.notes |= {f"train_{name}" if name in losses else printable(name): one for name, one in figures.items()}
        self._work_by_step[step].append(Work(worker.batches, worker.received_bytes, self.clock.now_s))
        if len(self._work_by_step[step]) == len(self.workers):
            self._check(step)

    def check_budget(self) -> None:
        """After the run, check the steps that not all workers have taken. Raises OverBudget."""
        for step in sorted(self._work_by_step):
            self._check(step)

    def _check(self, step: int) -> None:
        if self._work(step).exceeds(self._budget if step > 1 else self._budget._replace(batches=math.inf)):
            before = self._work(step - 1) if step - 1 in self._work_by_step else Work(0, 0, 0)
            amounts = zip(self._work(step), self._budget, before, strict=True)
            excess = [(used - allowed) * (step - 1) / earlier for used, allowed, earlier in amounts if earlier]
            raise OverBudget(step, math.ceil(max([1, *excess])))

    def _work(self, step: int) -> Work:
        batches, sizes_bytes, times_s = zip(*self._work_by_step[step], strict=True)
        return Work(statistics.fmean(batches), statistics.fmean(sizes_bytes), max(times_s))

    def mark(self, worker: SimulatedWorker, step: int) -> None:
        """Measure a worker after a step."""
        self._notes[step].append(worker.notes)
        worker.notes = {}
        self.enter(worker)
        self.look(worker, step)

    def moments(self) -> list[Point]:
        """The steps at which the run was measured, as points without scores."""
        summaries = []
        for step, notes in sorted(self._notes.items()):
            names = dict.fromkeys(name for one in notes for name in one)
            with np.errstate(all="ignore"):
                means = {name: float(np.mean([one[name] for one in notes if name in one])) for name in names}
            summaries.append(Point(step, self._work(step), len(notes), {}, {**means}))
        return summaries

    def shared(self) -> list[str]:
        """After the run: the variables of the user's code that all workers have shared, and that have changed."""
        return self._custom.changed()

    def remarks(self) -> list[str]:
        """After the run: caveats about its results, each as the rest of a sentence about the algorithm."""
        counts = sum(self.left_out, Counter())
        caveats = [
            f"had {text.many(counts[why], 'message')} {what}" for why, what in DROP_REASONS.items() if counts[why]
        ]
        if skipped := counts["own_not_finite"]:
            caveats.append(f"skipped {text.many(skipped, 'step')} whose gradient was not finite")
        if shared := self.shared():
            caveats.append(
                f"changes {', '.join(shared)}, which is too large to copy or cannot be copied. All simulated workers "
                "share it, unlike real ones, so a real run may differ; put state on self in start()"
            )
        if self._rehearsed_state:
            caveats.append(
                f"keeps state in {', '.join(self._rehearsed_state)}. Each simulated worker has its own; in a real run "
                "the rehearsal writes there too and no checkpoint has it, so put it on self in start()"
            )
        return caveats
