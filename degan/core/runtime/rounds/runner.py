"""The runner of `OnRounds`: a leader asks a cohort, which answers, and merges the answers.

    leader: choose a cohort, `round_start`, post the shared vectors, or what `ask` makes of them
    member: read them -> `answer` -> `result` to the leader
    leader: `merge` the answers of all live members -> the next shared vectors; without a quorum the round is void

This module assembles `degan.core.runtime.rounds`: `leader` and `member` implement the two sides of a round,
`aggregator` prepares the answers for `merge`, and `leader_state` holds what a leader knows and hands over.

The run's `protocol` decides how answers are sent, and supplies both sides.

A step is a round. At a sync point (an evaluation, a snapshot, a checkpoint, the end) the leader posts the shared
vectors (`round_end`). All live workers fetch them, and then hold the same model.

A worker that may lead follows all others; the other workers follow only these. Only the cohort reads a round's model,
and all workers do at a sync point. When the leader is gone, the next live worker of the list continues. It gets the
newest model from the node of the dead leader, or else from a worker that has trained it. With `standby: k` the workers
that may lead read the model in every k-th round as well. The optimiser state stays with its worker
(`optimiser_state: keep`), are reset in every round (`reset`), or are averaged and sent with the model (`average`). The
workers that may lead keep G's EMA, in which a round counts as `local_steps` steps. Rounds that a worker has not read
are counted with the next round that it reads.

With `carry` a joiner takes the leader's optimiser state; see `joiners`.
A restarted worker takes part in the next round, or in its interrupted round if rounds are held open
(`RoundProtocol.awaits_restarts`). A worker that has missed a deadline continues with the newest round.
A worker that has led alone while it was isolated, and then finds the others behind, begins a new incarnation with their
state.

Invariants: between two rounds there is one model. A member that dies is missing from its round only. When the
leader dies, at most its round is lost, as long as its node or one member of that round lives. If `ask` returns
something other than the shared vectors, the rounds since their newest state are lost (see `shared_vectors`).
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from degan.core.runtime.connect import agreed_values, fingerprint, limits
from degan.core.runtime.context import Context
from degan.core.runtime.meeting import Meeting, peers_met, step_to_load
from degan.core.runtime.mode import Arrays, Interim, Load
from degan.core.runtime.peer_runner import PeerRunner, connect
from degan.core.runtime.program import Program
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.requirements import Requirements
from degan.core.runtime.rounds import swaps
from degan.core.runtime.rounds.announcements import Announcements
from degan.core.runtime.rounds.encoding import RoundEncoding
from degan.core.runtime.rounds.joiners import Joiners
from degan.core.runtime.rounds.layout import (
    state_kinds,
)
from degan.core.runtime.rounds.leader_state import LeaderState
from degan.core.runtime.rounds.link import Link
from degan.core.runtime.rounds.member import RoundParts
from degan.core.runtime.rounds.peer_fields import MEMBERS, is_count
from degan.core.runtime.rounds.protocol import RoundProtocol, Side
from degan.core.runtime.rounds.recovery import FETCH_ERRORS, WANT, join
from degan.core.runtime.rounds.reminders import DECLINE
from degan.core.runtime.rounds.selection import Cohort
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.errors import UsageError
from degan.settings.resuming import leaders_of
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.optional import optional_settings
from degan.training.learner.protocol import Learner
from degan.utils.seeds import spawn_seed
from peers.bus.interface import Bus
from peers.codecs.base import AGREED
from peers.membership.start import Start
from peers.options import Options
from peers.rounds.layout import RoundLayout
from peers.rounds.leadership import Leadership
from peers.rounds.rounds import LeaderRounds, term_of
from peers.session.references import References
from peers.types import PeerMessage


class RoundsRunner(PeerRunner[LeaderRounds]):
    """See `degan.core.runtime.mode.Mode`.

    Args:
        protocol: the algorithm, and how its answers are sent.
    """

    # At a sync point all workers hold the same model.
    is_shared = True

    def __init__(self, protocol: RoundProtocol, context: Context, bus: Bus):
        super().__init__(context, bus)
        settings, learner, log = context.settings, context.learner, context.log
        mode = as_round_settings(settings.mode)
        self._protocol = protocol
        sent = [name for name in ("samples", "histogram") if context.outgoing.sends(name)]
        found = protocol.rehearse(learner)
        peer_info = {name: fact for name, fact in context.peer_info.items() if name in sent}
        side = protocol.side(context)
        link = self._link = self._new_link(found, peer_info | side.peer_info, side)
        self._rounds, self._me = link.rounds, bus.worker

        weak = stragglers(settings)
        steps = weak.get(self._me, mode.local_steps)
        self._training = Training(settings, learner, log, steps, link.rounds.buffers.take)
        self.driver = protocol.driver(self._me, self._training)

        self._cohort = Cohort(link, peer_info)
        self._shared = side.vectors(protocol, link, self._training)
        self._swaps = swaps.Swaps(link, learner, protocol.swapped_network(learner))
        state = self._state = LeaderState(self._me, link.rounds.leadership, self._cohort)
        self._announcements = Announcements(link, state, self._shared)
        self._holds_rounds_open = protocol.awaits_restarts and bool(settings.bus.min_peers) and not link.has_deadline
        components = link, state, self.driver, self._shared, self._swaps, self._announcements, self._cohort
        self._joiners = Joiners(link, bus, self.carry)
        parts = RoundParts(*components, self._joiners, self.attack, self._holds_rounds_open, protocol.has_quorum)
        self._member, self._leader = side.roles(parts)
        # Whether this worker needs the vectors of each round, so that it can prefetch them before their announcement.
        self._reads_all = self._cohort.has_all or (mode.standby == 1 and link.may_lead)
        # A round that a new leader repeats at a sync point needs data, too.
        self._next_batch: Callable[[], Batch] | None = None
        # The round and the term of the newest announcement of `serve`.
        self._last_served: tuple[int, int] | None = None
        needed = protocol.requirements(learner, found)
        time_s = optional_settings(settings.mode).local_time_s
        counted = f"takes {steps} local step{'' if steps == 1 else 's'}"
        work = protocol.work or (f"trains for {time_s:g} s" if time_s else counted)
        log(
            f"per round a worker receives {needed.step_bytes / 1e6:,.3f} MB and sends "
            f"{link.layout.payload_bytes(protocol.answer_kind) / 1e6:,.3f} MB; {needed}; this worker {work} per round"
            + (" (a weak worker)" if self._me in weak else "")
        )

    def _new_link(self, rehearsal: Rehearsal, peer_info: dict[str, Any], side: Side) -> Link:
        """Create the `LeaderRounds` and the `Meeting`."""
        settings, learner, bus, facts = self._settings, self._learner, self.bus, self.context.facts
        if settings.mode.is_own:
            facts = facts | {"mode (vectors)": str(rehearsal)}
        agreed = agreed_values(settings, learner, facts)
        if RoundEncoding(settings, learner, rehearsal).sends_differences:
            agreed |= AGREED
        leaders = leaders_of(settings)
        values: dict[str, Any] = limits(settings) | {"norm_gate": self._protocol.norm_gate()}
        options = Options(**values)
        kinds = self._protocol.message_kinds(learner, rehearsal)
        states = state_kinds(settings, learner, rehearsal)
        maps = frozenset({"stop", WANT, swaps.WANT, DECLINE, *self._protocol.control_kinds})
        layout = RoundLayout(fingerprint(agreed), kinds, maps, states)
        rounds = LeaderRounds(bus, layout, Leadership(leaders), options, self._log)

        # A worker that may lead follows all others.
        follows_all = len(leaders) == settings.workers
        # A round of a secure sum or a private recipe needs most sites, so no two sides train apart.
        may_split = isinstance(settings.mode, Federated) and not (
            settings.privacy.has_secure_sum or settings.has_epsilon
        )
        slack = 0 if may_split and len(leaders) >= settings.workers else None
        self.meeting = Meeting(
            self.context,
            bus,
            agreed,
            options,
            follows_all=follows_all,
            peer_info=peer_info,
            sum_of=side.sum_of,
            slack=slack,
        )
        self.meeting.pattern = rounds
        if may_split:
            self.watch_divergence()
        references = References(bus, rounds.session.submit, layout.fingerprint)
        rendezvous, outgoing = self.meeting.rendezvous, self.context.outgoing
        return Link(
            settings,
            bus.worker,
            rehearsal,
            layout,
            rounds,
            rendezvous,
            self._log,
            outgoing,
            references,
            lambda: self.length.last,
        )

    @classmethod
    def open(cls, program: Program, context: Context) -> RoundsRunner:
        assert isinstance(program, RoundProtocol), "rounds have no default protocol"
        # An algorithm that fails is refused before any connection is made.
        program.rehearse(context.learner)
        return cls(program, context, connect(context, program.followed_peers(context.worker)))

    @classmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        assert isinstance(program, RoundProtocol), "rounds have no default protocol"
        return program.requirements(learner, program.rehearse(learner))

    # --- beginning ----------------------------------------------------------------------------

    def begin(self, checkpoints: list[int], saved: dict[str, Any], load: Load) -> int:
        self._protocol.begin(self.bus)
        start = self.meeting.meet(checkpoints)
        self.meeting.attach()
        # These initial shared vectors are replaced if a checkpoint or a leader has newer ones.
        self._shared.start(self.driver)
        self._cohort.note(start)
        self._leader.meet(start.incarnations)
        self._state.move_to(step_to_load(start, checkpoints))
        if self._state.step:
            arrays, values = load(self._state.step)
            term, round, *_ = values.get("version") or (0, 0)
            if start.kind == "join" and self._rounds.roster.arbiter is not None and term > start.term:
                # This term is that of a group that trained less. With it, this worker would ignore the leader.
                values = values | {"version": [0, round]}
            self._load_state(arrays, values)

        self._rounds.start(start, self._state.step)
        is_joining = start.kind == "join"
        if is_joining:
            self._join(start)
        else:
            self._joiners.note_begun_with(start.incarnations)
        self._rounds.roster.check()
        self._state.note_pause(time.monotonic())
        self._log(f"{'joins' if is_joining else 'begins'} at round {self._state.step} with {peers_met(start)}")
        return self._state.step

    def _join(self, start: Start) -> None:
        """Find the round of the other workers, and continue from there."""
        step, received = join(self._link, start, self._state.step, self._catch_up)
        if received and self._is_awaited(received):
            step = step - 1
            received = None
        else:
            self._joiners.note_joined()
        self._state.note_joined(step)
        self._rounds.note_caught_up(step)
        self.meeting.lease.joined(step)
        if received and step in (self._settings.run.steps, received.fields.get("stop_at")):
            # This round is the last one: this worker ends with the model after it.
            self._announcements.note(received)
            self.synchronise(step)

    def _is_awaited(self, announcement: PeerMessage) -> bool:
        """Whether this is the round in which the former incarnation has ended, and its leader holds it open."""
        is_next = announcement.kind == "round_start" and announcement.round == self._state.step + 1
        cohort = announcement.fields.get("cohort")
        return self._holds_rounds_open and is_next and isinstance(cohort, list) and self._me in cohort

    def _catch_up(self, sender: int, received: PeerMessage) -> None:
        """Fetch the state needed to join a running run after this announcement. Raises one of `FETCH_ERRORS`."""
        self._state.adopt_attendance(received.fields)
        if self._link.may_lead:
            self._shared.read(received)
        if self._swaps.network:
            # A leader that does not train has an untrained network.
            excluded = () if self._link.mode.leader_trains else (sender,)
            self._swaps.ask(received.round, self._link.patience_s, excluded)

    # --- a round ------------------------------------------------------------------------------

    def step(self, step: int, next_batch: Callable[[], Batch], is_sync_point: bool) -> dict[str, float]:
        losses = self._run_round(step, next_batch, is_sync_point)
        self._rounds.roster.note_round(step)
        self.note_weights(step)
        return losses

    def _magnitude(self) -> float:
        # The learner may hold this worker's answer, which the leader judges.
        return self._shared.magnitude()

    def _run_round(self, step: int, next_batch: Callable[[], Batch], is_sync_point: bool) -> dict[str, float]:
        self._state.move_to(step)
        self._next_batch = next_batch
        self.meeting.lease.progress(step)
        self._swaps.give(step)
        announced = self._announcements.await_start(step, self._leader.are_too_few)
        self._swaps.take()
        if announced is None:
            return self._leader.lead(step, next_batch)
        sender, message = announced
        if message.kind != "round_start" or message.round > step:
            return {}  # This worker is behind: continue with the newest round.
        losses = self._member.follow(sender, message, next_batch)
        if self._reads_all and not is_sync_point:
            self._rounds.expect(message, "round_start", step + 1)
        return losses

    def serve(self, step: int) -> bool:
        roster, leadership = self._rounds.roster, self._rounds.leadership
        roster.check()
        self.meeting.lease.progress(step + 1)
        self._swaps.give(step + 1)
        self._protocol.record(self._shared)
        if self._leader.can_continue(step):
            return True

        if roster.live() and self._rounds.leader() == self._me and self._last_served != (step, leadership.term):
            # A worker that joins takes the model from an announcement.
            self._state.move_to(step + 1)
            self._announcements.publish_end(step, step + 1)
            self._last_served = step, leadership.term
        return False

    # --- sync points --------------------------------------------------------------------------

    def synchronise(self, step: int) -> bool:
        has_model = self._sync_model(step)
        self._state.note_pause(time.monotonic())
        return has_model

    def _sync_model(self, step: int) -> bool:
        tried: PeerMessage | None = None
        while True:
            announced = self._announcements.await_end(step, tried)
            if announced is None:
                self._announcements.publish_end(step, step)
                self._rounds.session.drain()
                return True
            sender, received = announced
            if received.round > step:
                self._log(f"too late for the model of round {step}; skipping its checkpoint and evaluation")
                return False
            self._announcements.note_leader(sender, received)
            if received.kind == "round_start":
                self._log(f"worker {sender} leads round {step} once more, in term {term_of(received)}")
                self._member.follow(sender, received, self._next_batch)
                continue
            try:
                self._shared.read(received)
                self._shared.hold()
                self._rounds.session.drain()
                return True
            except FETCH_ERRORS as error:
                self._log(f"{error}; waiting for the next round")
                tried = received

    # --- the end ------------------------------------------------------------------------------

    def finish(self) -> None:
        self._shared.before_save()
        self.meeting.lease.leaving()
        self._rounds.finish(self._state.step)
        if not self._rounds.roster.live():
            # Make room for the final model.
            self._shared.trim()
            self._rounds.session.drain()
        self._protocol.finish(self.driver, self._shared)

    def leave(self, is_together: bool) -> None:
        # The checkpoint must hold the global model of this version, not the result of this worker's last local steps.
        self._shared.hold()
        self.meeting.lease.leaving()
        if is_together:
            self._rounds.finish(self._state.step)
        else:
            # The leader waits for an answer to the round in the goodbye, so an unfinished round must not be in it.
            self._rounds.session.leave(self._state.step - self._training.is_in_pass)

    def close(self) -> None:
        try:
            # A script's next incarnation begins with these networks, and may send them as the initial weights.
            with contextlib.suppress(UsageError):
                self._shared.before_save()
        finally:
            super().close()

    def hold_last_round(self) -> int:
        self._shared.hold()
        return self._shared.version[1]

    def leader_record(self) -> str:
        return self._state.attendance

    def announced_members(self) -> list[int] | None:
        members = None if self._state.newest is None else self._state.newest.fields.get(MEMBERS)
        return list(filter(is_count, members)) if isinstance(members, list) else None

    def idle_leader(self) -> int | None:
        return None if self._link.mode.leader_trains else self._state.leader

    def ask_to_stop(self, step: int) -> None:
        self._state.ask_to_stop()
        self._rounds.session.publish("stop", step, {})

    @property
    def stop_at(self) -> int | None:
        return self._state.stop_at

    def is_first(self) -> bool:
        # Every worker follows the potential leaders, so all agree on the first of them.
        may_lead = self._rounds.leadership.may_lead
        return may_lead(self._me) and not any(
            peer < self._me and may_lead(peer) for peer in self._rounds.roster.live_or_finished(self._state.step)
        )

    # --- statistics and checkpoints ---------------------------------------------------------------

    def stats(self) -> dict[str, Any]:
        stats = self._rounds.stats()
        return stats | {
            "dropped": self._training.guard.dropped(stats["dropped"]),
            **self._state.stats(),
            "late": stats["dropped"].get("late", 0),
            "predicted_sent_bytes": self._link.predicted.sent_bytes + self._link.references.sent_bytes,
            "predicted_received_bytes": self._link.predicted.received_bytes + self._link.references.received_bytes,
            **self._swaps.stats(),
        }

    def state(self) -> tuple[Arrays, dict[str, Any]]:
        self._shared.before_save()
        arrays = self._shared.non_network_state() | self._shared.own_networks() | self.driver.state()
        return arrays, self._shared.to_plain() | self._state.to_plain() | self._swaps.to_plain()

    @contextlib.contextmanager
    def interim(self, step: int) -> Iterator[Interim | None]:
        round, newest = self._shared.version[1], self._state.newest
        if self._shared.is_separate and newest is not None:
            # A member's own networks are as recent as the rounds, although it does not read the shared vectors.
            round = max(round, newest.round - 1)
        # Such a leader's networks are the shared ones, and a backward pass through them may still follow.
        is_held = self._link.rehearsal.leader_trains and self._state.leader == self._me
        with contextlib.nullcontext() if is_held else self._shared.holding():
            yield round, self.state()

    def shared_model(self) -> np.ndarray | None:
        return self._shared.whole_model()

    def _load_state(self, arrays: Arrays, values: dict[str, Any]) -> None:
        """The inverse of `state`; called after the learner has been loaded."""
        self._shared.resume(self.driver, arrays)
        self._shared.load_own_networks(arrays)
        self._shared.load_plain(values)
        self._state.load_plain(values, term=self._shared.version[0])
        self._swaps.load_plain(values)


def stragglers(settings: Experiment) -> dict[int, int]:
    """FeGAN's stragglers (weak workers) and their local steps; drawn from the seed, the same on every worker."""
    mode = as_round_settings(settings.mode)
    random = np.random.default_rng(spawn_seed(settings.seed, "stragglers"))
    count = round(mode.stragglers.fraction * settings.workers)
    configured = mode.stragglers.local_steps
    steps = max(1, mode.local_steps // 2) if configured == "half" else min(configured, mode.local_steps)
    return {int(worker): steps for worker in random.choice(settings.workers, count, replace=False)}
