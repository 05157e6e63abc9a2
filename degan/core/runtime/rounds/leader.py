"""A round as its leader: choose a cohort, announce, `ask`, gather the answers, `merge`."""

import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from degan.algorithms import Vectors
from degan.core.runtime.mode import DesertedError
from degan.core.runtime.peer_runner import weight_magnitude
from degan.core.runtime.rounds.aggregator import Aggregation, Aggregator
from degan.core.runtime.rounds.link import deadline_of
from degan.core.runtime.rounds.member import UNREAD, Member, RoundParts
from degan.core.runtime.rounds.peer_fields import MEMBERS, mean_losses, untrained_of
from degan.core.runtime.rounds.reminders import DECLINE
from degan.core.runtime.trained_averages import uses_trained_averages
from degan.data.base import Batch
from degan.errors import UsageError
from degan.settings.schema.modes.federated import Federated
from peers import activity, timesheet
from peers.rounds.rounds import AwaitedAnswers, term_of
from peers.types import PeerMessage
from peers.vectors.divergence import Growth, Health

# How many times as long as the leader a member may take to evaluate.
MAX_EVALUATION_RATIO = 20


class Round(NamedTuple):
    """A round as its leader has announced it.

    Attributes:
        began_s: the time of the announcement (monotonic).
        deadline_s: how long the leader waits for answers; infinite to wait for every live member.
        is_swap: whether the members swap a network afterwards.
    """

    step: int
    cohort: list[int]
    began_s: float
    deadline_s: float
    is_swap: bool


class Gathered(NamedTuple):
    """The answers of a round.

    Attributes:
        messages: the other workers' answers, by sender.
        losses: the losses of this worker's own training in the round.
        is_unheard: whether others were asked, and none has answered.
    """

    aggregator: Aggregator
    messages: dict[int, PeerMessage]
    losses: dict[str, float]
    is_unheard: bool


class Leader:
    """The leader's side of a round; main thread only.

    Args:
        member: computes this worker's own answer if it is in the cohort.

    Attributes:
        are_too_few: tells any thread whether no leader can begin a round; None if members need not check that.
    """

    are_too_few: Callable[[], bool] | None = None

    def __init__(self, parts: RoundParts, member: Member):
        link, shared, cohort = parts.link, parts.shared, parts.cohort
        self._link, self._driver, self._shared, self._swaps = link, parts.driver, shared, parts.swaps
        self._announcements, self._cohort, self._member = parts.announcements, cohort, member
        self._rounds, self._mode, self._me, self._log = link.rounds, link.mode, link.me, link.log
        self._state, self._has_quorum = parts.state, parts.has_quorum
        self._holds_rounds_open, self._joiners = parts.holds_rounds_open, parts.joiners
        self._needs_a_peer = link.settings.bus.waits_when_alone(link.settings.workers)
        self._has_warned_of_late = False
        rounds = link.rounds
        settings = link.settings
        # The feedback of discriminators and the stages of a private recipe have no usual size.
        has_updates = isinstance(self._mode, Federated) and self._mode.reduce == "mean" and not settings.has_epsilon
        learner = parts.driver.training.learner
        scale = weight_magnitude(learner) if has_updates else 0.0
        self._baseline = Health()
        self._baseline.adopt(scale, is_initial=True)
        growths = {
            one: Growth(settings.bus.divergence_limit, scale, self._baseline)
            for one in range(settings.max_workers)
            if has_updates
        }
        self._aggregation = Aggregation(
            settings, link.rehearsal, rounds.screen, cohort, rounds.buffers, link.log, growths, learner.size
        )
        is_replicated = len(self._rounds.leadership.leaders) == 1 or self._mode.standby == 1 or cohort.has_all
        # Whether a successor may lack the newest model, and could then request it from the cohort's members.
        self._may_recall = not (is_replicated or shared.is_separate)
        # The incarnation of each worker that can be asked.
        self._incarnations: dict[int, str] = {}
        # The members whose newest answer has not arrived; they must keep it in their streams.
        self._unread: set[int] = set()

    def meet(self, incarnations: Mapping[int, str]) -> None:
        """Called with the peers of the rendezvous. Raises UsageError: no round can take place with them."""

    def can_continue(self, step: int) -> bool:
        """Whether the round after this one can take place."""
        # Only a leader is sure to follow all workers.
        if not self._is_deposed() and not self._has_quorum({self._me, *self._rounds.roster.members()}, self._shared):
            return False
        return self._has_peers(step)

    def _has_peers(self, step: int) -> bool:
        return bool(self._rounds.roster.members())

    def lead(self, step: int, next_batch: Callable[[], Batch]) -> dict[str, float]:
        """Lead a round; returns this worker's losses, or the members' mean if it does not train.

        Raises:
            DesertedError: no other worker is left, and this one must not train alone; the shared vectors are unchanged.
        """
        if self._is_deserted():
            raise DesertedError(f"no other worker is here for round {step}")

        common_fields = self._announcements.own(step)
        self._driver.begin(step, next_batch)
        live = self._await_live()
        # The last peer may have left since the check above.
        if self._are_too_few(live):
            self._withdraw(step)
        cohort = self._choose(live)
        self._joiners.give(cohort, self._incarnations)
        deadline_s = deadline_of(self._link.settings)
        began_s = time.monotonic()
        common_fields |= self._open_round(step)
        fields = common_fields | {
            "cohort": cohort,
            **self._shared.location(),
            "steps": self._shared.steps,
            "digest": self._shared.digest() if self._may_recall else None,
            "sampled": self._cohort.to_plain(),
            **self._members_field(step),
        }
        if self._shared.is_large:
            fields[UNREAD] = sorted(self._unread)
        if self._swaps.network:
            # In a repeated round the others may have swapped with this worker's former incarnation.
            fields["is_swap"] = self._state.joined_at != step - 1 and self._cohort.swaps_after(step, len(cohort))
        self._rounds.session.publish("round_start", step, fields)
        # The members learn of the round, and wait for its vectors, while this worker is still sending them.
        asked = self._shared.ask(step, self._driver.ask(self._shared.by_name()), cohort)
        self._state.note_asked(cohort)
        gathered = self._gather(Round(step, cohort, began_s, deadline_s, bool(fields.get("is_swap"))), asked)
        self._warn_of_late_answers(step)
        self._unread = (self._unread | set(cohort)) - {self._me, *gathered.messages}
        answered = gathered.messages if self._conclude(step, gathered) else {}
        self._swaps.wait(step, lambda sender: sender in answered)
        return gathered.losses or mean_losses(answered, self._driver.training.learner.losses)

    def _members_field(self, step: int) -> dict[str, list[int]]:
        """From this, the workers that follow only the leaders learn which shards are vacant."""
        settings, view = self._link.settings, self._rounds.roster.company(step)
        members = sorted({self._me, *view.live, *view.returning})
        is_needed = settings.splits_one_dataset and members != list(range(settings.workers))
        return {MEMBERS: members} if is_needed else {}

    def _warn_of_late_answers(self, step: int) -> None:
        """Only an answer that arrives after all shows that its worker was slow, and not dead."""
        slow = self._rounds.messages.late_senders.get("result")
        if slow is not None and self._link.has_deadline and not self._has_warned_of_late:
            self._has_warned_of_late = True
            activity.current().warn_too_slow(
                f"warning: before round {step}, worker {slow} has answered too late, "
                "and was left out; to wait longer, raise mode.deadline.ceiling_s, or remove it",
                self._log,
            )

    def _are_too_few(self, live: list[int]) -> bool:
        return not self._has_quorum(live, self._shared) or (self._needs_a_peer and set(live) <= {self._me})

    def _open_round(self, step: int) -> dict[str, Any]:
        """Expect the answers of a round; returns what the protocol adds to its announcement."""
        self._rounds.messages.open_round("result", step)
        return {}

    def _gather(self, round: Round, asked: Vectors) -> Gathered:
        """Do this worker's own part of a round, and wait for the others' answers."""
        own_answer, losses = self._member.answer(asked) if self._me in round.cohort else (None, {})
        if own_answer is not None and round.is_swap:
            self._swaps.begin(round.step, round.cohort, self._link.patience_s, self._incarnations)

        if self._aggregation.growths:
            self._baseline.end_round(self._shared.magnitude(), is_accepted=True)
        aggregator = self._aggregation.begin(self._shared.model, round.cohort, self._driver.needs_only_means)
        awaited = self._awaited_answers(round)
        if own_answer is not None:
            self._shared.encoding.note_answer(own_answer)
            aggregator.add(
                PeerMessage("result", self._me, "", round.step, values=own_answer, extras=self._member.work())
            )
            del own_answer

        def add(answer: PeerMessage) -> None:
            self._shared.decode_answer(answer, self._shared.question)
            aggregator.add(answer)

        answered = self._rounds.gather(awaited, add)
        while (returned := self._await_return(awaited, answered)) is not None:
            answered |= self._rounds.gather(returned, add)
        for worker in self._declined(awaited, answered):
            self._log(f"warning: round {round.step}: worker {worker} has moved on, and no answer of it has arrived")
        self._rounds.messages.close_round(awaited.kind, awaited.round)
        self._link.predicted.add(received_bytes=len(answered) * self._link.layout.payload_bytes("result"))
        return Gathered(aggregator, dict(sorted(answered.items())), losses, bool(awaited.senders) and not answered)

    def _declined(self, awaited: AwaitedAnswers, answered: Collection[int]) -> list[int]:
        """The members without an answer that have said that none will come."""
        absent = [worker for worker in awaited.senders if worker not in answered]
        messages = [self._rounds.messages.get(DECLINE, worker, awaited.round) for worker in absent]
        return [one.sender for one in messages if one is not None and term_of(one) == self._state.term]

    def _await_return(self, awaited: AwaitedAnswers, answered: Collection[int]) -> AwaitedAnswers | None:
        """The answers that may still come, once `bus.min_peers` are back; None if the round needs no more."""
        settings, roster, step = self._link.settings, self._rounds.roster, awaited.round
        settled = {*answered, *self._declined(awaited, answered)}
        missing = [worker for worker in awaited.senders if worker not in settled]
        if not self._holds_rounds_open or not missing or len(answered) >= settings.bus.min_peers:
            return None

        def are_back() -> bool:
            are_catching_up = set(missing) & set(roster.live()) - set(roster.members())
            return not roster.missing_peer_count(step) and not are_catching_up

        with activity.doing(timesheet.QUORUM):
            roster.until(
                are_back, lambda: f"workers {', '.join(map(str, missing))} to resume round {step} (bus.min_peers)"
            )
        senders = [worker for worker in missing if worker in roster.members(step)]
        if not senders or self._is_deposed() or self._rounds.is_outbid():
            return None
        return awaited._replace(senders=senders, incarnations=roster.incarnations())

    def _choose(self, live: list[int]) -> list[int]:
        chosen = set(self._driver.choose(live, self._cohort.sample))
        cohort = [worker for worker in live if worker in chosen]
        if not cohort:
            raise UsageError(
                f"{self._mode.algorithm}.choose returns {sorted(chosen)}; expected some of the live workers {live}"
            )
        self._driver.set_cohort(cohort)
        return cohort

    def _allowance_s(self, step: int, began_s: float) -> float:
        """Extra time for a round after an evaluation, so that a member that evaluates slowly is not late."""
        every = self._link.settings.run.evaluate_every
        if not every or (step - 1) % every:
            return 0.0
        return min(self._mode.deadline.limit_s, MAX_EVALUATION_RATIO * (began_s - self._state.paused_at_s))

    def _is_deserted(self) -> bool:
        return self._needs_a_peer and not self._rounds.roster.members()

    def _withdraw(self, step: int) -> None:
        """Withdraw a round. Raises DesertedError."""
        self._state.withdraw()
        self._link.rendezvous.lease.show(term=self._state.term)
        self._rounds.clear("round_start")
        raise DesertedError(f"the other workers have left in round {step}, which does not count")

    def _is_deposed(self) -> bool:
        """Whether another worker leads with a better claim than this one."""
        return self._rounds.leader() != self._me

    def _await_live(self) -> list[int]:
        """Return the workers that can be asked, in order. Waits for at least one, unless `_needs_a_peer`."""
        mine = {self._me} if self._mode.leader_trains else set()
        live: list[int] = []

        def poll() -> bool:
            # A worker that is still catching up could not answer, and the others would wait for it.
            live[:] = sorted({*self._rounds.roster.members(), *mine})
            self._incarnations = self._rounds.roster.incarnations()
            return bool(live) or self._needs_a_peer

        with activity.doing(timesheet.QUORUM):
            self._rounds.roster.until(poll, lambda: "workers that take part")
        return live

    def _awaited_answers(self, round: Round) -> AwaitedAnswers:
        """Specify which answers to wait for, and for how long; called after this worker's own training."""
        step, cohort, began_s, deadline_s, _ = round
        own_s = time.monotonic() - began_s
        # This worker's own steps may have taken until the deadline; the others still get the shortest wait.
        remaining_s = max(self._mode.deadline.floor_s, deadline_s + self._allowance_s(step, began_s) - own_s)
        if own_s > self._mode.deadline.limit_s:
            # A round takes longer than the ceiling, so the others get as long as this worker has needed.
            remaining_s = max(remaining_s, own_s)
        # If no peer answers, all may be dead; wait until their leases would have expired.
        grace_s = 1.5 * self._link.settings.bus.lease_s if self._needs_a_peer else 0.0
        others = [worker for worker in cohort if worker != self._me]
        return AwaitedAnswers("result", step, others, remaining_s, self._incarnations, grace_s=grace_s, refusal=DECLINE)

    def _discard(self, step: int) -> None:
        """Drop the round of a worker that no longer leads."""
        peers = len(self._rounds.roster.live_or_finished(0))
        needed = self._link.settings.bus.min_peers
        if peers >= needed:
            why = f"worker {self._rounds.leader()} has taken over the lead; this worker's round is discarded"
        else:
            why = f"only {peers} of {needed} peers are here (bus.min_peers); it is void unless another worker leads it"
        self._log(f"round {step}: {why}")
        self._state.note_discarded()

    def _conclude(self, step: int, gathered: Gathered) -> bool:
        """Merge the answers of a round, or count it as void; False if this worker no longer leads."""
        aggregator = gathered.aggregator
        has_result = aggregator.close()
        if self._is_deposed():
            self._discard(step)
            return False
        if gathered.is_unheard and self._is_deserted():
            self._withdraw(step)

        self._state.note_gathered(len(aggregator.counted), aggregator.left_out, is_void=not has_result)
        if self._me in aggregator.left_out:
            self._shared.note_left_out(self._rounds.screen.is_gating)
        self._announcements.note_attendance(step, {self._me, *aggregator.counted, *aggregator.left_out})
        if has_result:
            if set(self._rounds.roster.live()) <= gathered.messages.keys():
                self._shared.trim()
            if uses_trained_averages(self._link.settings, self._link.outgoing):
                extras = {one: answer.extras for one, answer in gathered.messages.items()}
                extras[self._me] = self._member.work()
                self._shared.note_untrained({one: untrained_of(values) for one, values in extras.items()})
            merged = self._shared.merge(self._driver, aggregator)
            self._shared.adopt(merged, (self._state.term, step), self._shared.steps + self._mode.local_steps)
        else:
            answered = f"{len(aggregator.counted)} of {self._state.asked} answered"
            self._log(f"round {step} is void: {answered}; the model is unchanged")
        self._shared.end_round(step)
        self._rounds.recycle(aggregator.release())
        return True
