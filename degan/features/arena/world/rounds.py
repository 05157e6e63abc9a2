"""Simulated `OnRounds`: the cohorts, deadlines, update filter and merges of a real run, one round after the other.

A member that has died blocks its round until its lease expires. A leader's death costs the same time, but no training,
because its successor has its vectors. If all workers that may lead are dead, the run ends.
"""

from collections import Counter

import numpy as np

from degan.core.runtime.connect import begin_with
from degan.core.runtime.rounds import swaps
from degan.core.runtime.rounds.aggregator import Aggregation, Aggregator
from degan.core.runtime.rounds.layout import (
    ASKED,
    MODEL,
    moment_names,
    state_kinds,
)
from degan.core.runtime.rounds.link import deadline_of
from degan.core.runtime.rounds.protocol import RoundProtocol
from degan.core.runtime.rounds.runner import stragglers
from degan.core.runtime.rounds.selection import CohortPolicy
from degan.core.runtime.rounds.shared_vectors import HeldVectors
from degan.core.runtime.rounds.swaps import derangement
from degan.errors import UsageError
from degan.features.arena.world.secure_sums import SecureSums
from degan.features.arena.world.workers import SimulatedWorker, World
from degan.features.secure_sum.protocol import SecureProtocol
from degan.outgoing.fields import WORK
from degan.settings.resuming import leaders_of
from degan.settings.schema.modes import as_round_settings
from degan.training.optim import names
from peers.codecs.base import round_trip
from peers.types import PeerMessage
from peers.vectors.buffers import BufferPool
from peers.vectors.update_filter import UpdateFilter
from peers.wire.layout import payload_sizes


def play(world: World) -> None:
    world.clock.start(SimulatedRounds(world).run)
    world.clock.run()


class SimulatedMember:
    """A simulated worker of an `OnRounds`.

    Attributes:
        shared: the newest shared vectors that it has.
    """

    def __init__(self, world: World, worker: SimulatedWorker, local_steps: int):
        self._world, self.worker = world, worker
        self.training = world.training_of(worker, local_steps)
        self.driver = world.program.driver(worker.number, self.training)
        self.shared = HeldVectors(world.program, world.rehearsed, self.training)
        self.shared.start(self.driver)

    def hold(self, model: np.ndarray) -> None:
        """Load shared vectors into this worker's networks."""
        self._world.enter(self.worker)
        self.shared.model = model
        self.shared.hold()

    def settle(self, leader: SimulatedMember) -> None:
        """Tell the algorithm if its newest answer is not in the leader's shared vectors."""
        self._world.enter(self.worker)
        self.shared.receipts.settle(leader.shared.receipts.fields())

    def begin(self, step: int) -> None:
        self._world.begin_step(self.worker, step)
        self.driver.begin(step, self.worker.next_batch)

    def answer(self, question: np.ndarray, steps: int) -> np.ndarray:
        """Compute the answer as one vector; `steps` is the number of local steps merged so far."""
        rehearsed = self._world.rehearsed
        self._world.fit_steps(self.worker, self.training)
        answer = self.shared.answer(self.driver, self.shared.split(question, rehearsed.asked or rehearsed.given), steps)
        return self.shared.joined("answer", answer, rehearsed.answer).copy()


class SimulatedRounds:
    def __init__(self, world: World):
        settings, learner, protocol = world.settings, world.learner, world.program
        assert isinstance(protocol, RoundProtocol), "the algorithm is an OnRounds"
        self._world = world
        self._mode = as_round_settings(settings.mode)
        straggler_steps = stragglers(settings)
        self._members = [
            SimulatedMember(world, worker, straggler_steps.get(worker.number, self._mode.local_steps))
            for worker in world.workers
        ]
        self._leaders = [self._members[number] for number in leaders_of(settings)]
        self._leader = self._leaders[0]
        # The number of local steps that have been merged into the shared vectors.
        self._steps = 0

        peer_infos = [{"samples": sum(row), "histogram": row} for row in world.counts.tolist()]
        self._cohort_policy = CohortPolicy(settings, dict(enumerate(peer_infos)))
        self._deadline_s = deadline_of(settings)
        update_filter = UpdateFilter(
            0, protocol.norm_gate(), settings.bus.offences, gates_early=begin_with(settings) is not None
        )
        self._aggregation = Aggregation(settings, world.rehearsed, update_filter, self._cohort_policy, BufferPool())
        self._unmerged = Counter[str]()
        world.left_out += [update_filter.counts, self._unmerged]
        states = state_kinds(settings, learner, world.rehearsed)
        self._question_codec = states.get(ASKED, states[MODEL])[1]
        size, self._answer_codec = protocol.message_kinds(learner, world.rehearsed)[protocol.answer_kind]
        self._answer_bytes = sum(payload_sizes(size, self._answer_codec))
        self._secure = SecureSums(world, protocol, self._aggregation) if isinstance(protocol, SecureProtocol) else None
        swapped = protocol.swapped_network(learner)
        self._swapped_names = swaps.vector_names(learner, settings, swapped) if swapped else []

    def run(self) -> None:
        world = self._world
        for step in range(1, world.settings.run.steps + 1):
            self._apply_outages(step)
            if not self._leader.worker.is_here and not self._promote_successor():
                return
            self._round(step)
            for member in self._members:
                if member.worker.is_here:
                    world.end_step(member.worker, step, member.training.losses)
                    member.training.losses = {}
            if world.is_sync_point(step):
                self._synchronise(step)

    def _synchronise(self, step: int) -> None:
        """Give all workers the leader's state, as a real run does before it saves. This costs no time and no bytes."""
        world, leader, learner = self._world, self._leader, self._world.learner
        leader.settle(leader)
        leader.hold(leader.shared.model)
        average, counters = learner.state(names.ema_vectors(learner.sizes))
        counters |= learner.state([name for name in learner.sizes if name.endswith(names.BUFFERS)])[1]
        for member in self._members:
            if member.worker.is_here:
                member.settle(leader)
                member.hold(leader.shared.model)
                learner.load(average, counters)
                world.mark(member.worker, step)

    def _apply_outages(self, step: int) -> None:
        for worker in self._world.workers:
            if self._world.is_up(worker, step):
                worker.lease_expiry_s = None
            elif worker.is_here:
                self._world.kill(worker)

    def _promote_successor(self) -> bool:
        """Make the next live candidate the leader; returns False if there is none."""
        world, dead = self._world, self._leader
        successor = next((member for member in self._leaders if member.worker.is_here), None)
        if successor is None:
            return False
        world.await_peer(dead.worker)
        extra_vectors = [*names.ema_vectors(world.learner.sizes), *moment_names(world.learner, world.rehearsed)]
        world.hand_over(dead.worker, successor.worker, extra_vectors)
        successor.hold(dead.shared.model)
        successor.shared.encoding.reference = dead.shared.encoding.reference
        successor.shared.receipts.rounds = list(dead.shared.receipts.rounds)
        self._leader = successor
        return True

    def _round(self, step: int) -> None:
        world, leader, shared = self._world, self._leader, self._leader.shared
        leader.begin(step)
        leader.settle(leader)
        cohort = self._choose()
        asked = leader.driver.ask(shared.by_name())
        sizes = world.rehearsed.asked
        question = shared.model
        if sizes is not None:
            question = shared.encoding.prepare_request(shared.joined("ask", asked, sizes), step)

        answers = self._gather(step, cohort, question)
        if self._secure is not None:
            aggregator: Aggregator = self._secure.take(step, leader.worker, cohort, question, answers)
        else:
            aggregator = self._aggregation.begin(shared.model, cohort, leader.driver.needs_only_means)
            for worker, answer in answers.items():
                extras = {WORK: float(self._members[worker].training.work)}
                aggregator.add(PeerMessage("result", worker, "", step, values=answer, extras=extras))
        world.enter(leader.worker)
        if aggregator.close():
            shared.model = shared.merge(leader.driver, aggregator)
            if not shared.trains_in_place:
                shared.hold()
            world.learner.average((0, world.learner.size), self._mode.local_steps)
            self._steps += self._mode.local_steps
        else:
            self._unmerged["void"] += len(aggregator.counted)
        if self._swapped_names and self._cohort_policy.swaps_after(step, len(cohort)):
            self._swap(step, cohort)

    def _choose(self) -> list[int]:
        """The cohort, out of the workers that the leader believes to be alive."""
        leader, now_s = self._leader, self._world.clock.now_s
        live = [
            worker.number
            for worker in self._world.workers
            if (worker.lease_expiry_s is None or worker.lease_expiry_s > now_s)
            and (self._mode.leader_trains or worker is not leader.worker)
        ]
        if not live:
            return []
        cohort = sorted(set(live).intersection(leader.driver.choose(live, self._cohort_policy.sample)))
        if not cohort:
            raise UsageError(f"{self._mode.algorithm}.choose returns no live worker; choose among `live`")
        leader.driver.set_cohort(cohort)
        return cohort

    def _gather(self, step: int, cohort: list[int], question: np.ndarray) -> dict[int, np.ndarray]:
        """Let the cohort answer, and wait; returns the answers that came before the deadline, in worker order."""
        world, leader = self._world, self._leader.worker
        began_s = leader.time_s
        own_answer = {leader.number: self._leader.answer(question, self._steps)} if leader.number in cohort else {}
        deadline_s = max(began_s + self._deadline_s, leader.time_s + self._mode.deadline.floor_s)

        decoded = self._leader.shared.encoding.as_read(question)
        answers = {}
        ends_s = [leader.time_s]
        for member in (self._members[number] for number in cohort if number != leader.number):
            worker = member.worker
            if worker.lease_expiry_s is not None or worker.time_s >= deadline_s:
                ends_s.append(worker.lease_expiry_s or deadline_s)
                continue
            asked_s = world.send(leader, worker, sum(payload_sizes(decoded.size, self._question_codec)), began_s)
            worker.time_s = max(worker.time_s, asked_s)
            answers[worker.number] = self._answer(member, step, cohort, decoded, question)

        for number in sorted(answers, key=lambda number: world.workers[number].time_s):
            worker = world.workers[number]
            ends_s.append(world.send(worker, leader, self._answer_bytes, worker.time_s))
            if ends_s[-1] > deadline_s:
                del answers[number]
                self._unmerged["late"] += 1
        world.clock.sleep_until(min(deadline_s, max(ends_s)))
        return dict(sorted((answers | own_answer).items()))

    def _answer(
        self, member: SimulatedMember, step: int, cohort: list[int], question: np.ndarray, exact: np.ndarray
    ) -> np.ndarray:
        """A member's answer as the leader reads it; `question` is as the member has decoded it from `exact`."""
        member.begin(step)
        member.settle(self._leader)
        member.driver.set_cohort(cohort)
        if self._steps and not member.shared.is_separate and member in self._leaders:
            member.hold(self._leader.shared.model)
        answer = member.answer(question, self._steps)
        sent, extras = member.shared.encoding.encode_answer(answer, question)
        message = PeerMessage("result", member.worker.number, "", step, values=round_trip(self._answer_codec, sent))
        message.extras = extras
        self._leader.shared.decode_answer(message, exact)
        return message.values

    def _swap(self, step: int, cohort: list[int]) -> None:
        world = self._world
        sent = []
        for source, target in derangement(world.settings.seed, step, cohort).items():
            sender, receiver = world.workers[source], world.workers[target]
            if sender.is_here and receiver.is_here:
                world.enter(sender)
                sent.append((sender, receiver, world.learner.state(self._swapped_names)))
        size_bytes = 4 * names.size_of(world.learner.sizes, self._swapped_names)
        for sender, receiver, (vectors, counters) in sent:
            world.enter(receiver)
            world.learner.load(vectors, counters)
            receiver.time_s = max(receiver.time_s, world.send(sender, receiver, size_bytes, world.clock.now_s))
