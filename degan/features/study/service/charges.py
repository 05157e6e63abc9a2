"""A service's part in `degan.features.privacy.lost_charges`, whether or not it takes part in an experiment.

It keeps all sites' charges, and returns to the relay those that the relay lacks. Its states then say so (`witnessed`).

It doubts its own charges if it has lost state, and after each restart, because a restored disk shows no sign. A new
service does if the relay has lost state before its start. The doubt covers the private experiments up to then that
the site has not finished. It ends for an experiment once the site has heard a partner that has finished it, or else all
that may be in its sums. Until then no private experiment runs, unless the operator approves.
"""

import contextlib
import functools
import math
from collections.abc import Callable, Collection, Iterable, Sequence

from degan.errors import UsageError
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.lost_charges import Gaps, SeenCharges, receipt_of
from degan.features.study.organiser import drafts
from degan.features.study.relay.relay_queue import PRESENCE_TTL_S, RelayQueue, States
from degan.features.study.service import run_keys, schedule
from degan.features.study.service.folder import Doubt, ServiceState
from degan.features.study.submission import QueueIndex, Submission

# How often the marks are read while no site's answer changes.
READ_INTERVAL_S = 30.0


class ChargeKeeper:
    """Keeps a study's charges, and the `doubt` of `state`. `now` is a monotonic clock, in seconds.

    Attributes:
        witnessed: as in `SiteState`.
    """

    def __init__(self, state: ServiceState, relay_url: str, now: Callable[[], float]):
        self._state = state
        self._relay_url = relay_url
        self._now = now
        self._seen = SeenCharges(state.study, state.site)
        self.witnessed = 0
        self._has_outlived_relay = False
        self._first_read_s = math.inf
        # When the marks were last read, and what the index and the states then showed.
        self._read_s = -math.inf
        self._occasion: object = None
        # After a restart, the doubt covers each experiment until the index of a loaded relay has been read.
        self._is_restarting = bool(state.policy or state.records)
        self._has_found_index = False
        if self._is_restarting:
            state.doubt = _after_restart(state)

    def update(
        self, relay: RelayQueue, index: QueueIndex, queue: Sequence[Submission], states: States, online: Collection[str]
    ) -> None:
        """`states` must be older than this call, so that the marks have what they promise. Raises redis.RedisError."""
        self._first_read_s = min(self._first_read_s, self._now())
        self._raise_doubt(index)
        if self._is_restarting:
            self._state.doubt.last = max(self._state.doubt.last, index.last)
            self._is_restarting = not self._has_found_index
            self._has_found_index = self._is_loaded(relay)
        seat, doubt = self._state.site, self._state.doubt
        doubted = [
            one for one in queue if one.number <= doubt.last and seat in one.seats[: one.trainers] and one.has_epsilon
        ]
        states = schedule.about(queue, states)

        # A worker that needs the ledger reports its errors.
        with contextlib.suppress(UsageError):
            self._exchange_marks(relay, index, queue, states)
            self._hear(doubted, states, online)
        partners = {other for one in doubted if one.digest not in doubt.settled for other in one.seats[: one.trainers]}
        doubt.unheard = tuple(sorted(partners - {seat, *doubt.heard}))
        with contextlib.suppress(UsageError):
            self._seen.write_gaps(Gaps(doubt.unheard, self._finished(doubted, states)))

    def note_older_relay(self) -> None:
        """The relay has lost states that this process has published, so the site was not restored with it."""
        self._has_outlived_relay = True
        self.witnessed = 0

    def _is_loaded(self, relay: RelayQueue) -> bool:
        """A relay that is starting loads its index last."""
        return relay.index() is not None or self._now() - self._first_read_s > PRESENCE_TTL_S

    def _exchange_marks(
        self, relay: RelayQueue, index: QueueIndex, queue: Sequence[Submission], states: States
    ) -> None:
        # Each mark has all charges of the study, which is too much to read at every poll.
        answers = {seat: [(one.serial, one.witnessed) for one in of_seat.values()] for seat, of_seat in states.items()}
        occasion = index.serial, answers
        if self.witnessed and occasion == self._occasion and self._now() - self._read_s < READ_INTERVAL_S:
            return

        self.witnessed = 0
        # A relay that is starting would drop a saved mark in favour of an older one of ours.
        is_loaded = self._is_loaded(relay)
        marks = run_keys.charge_marks(relay)
        self._seen.add(marks)
        while not self._seen.is_within(marks):
            mark = self._seen.encode()
            if not is_loaded or (replaced := run_keys.swap_charge_mark(relay, queue, self._state.site, mark)) is None:
                return
            # The site's worker may have written there since the reading.
            self._seen.add([replaced])
            marks = [mark]
        self.witnessed = index.serial
        self._occasion = occasion
        self._read_s = self._now()

    def _raise_doubt(self, index: QueueIndex) -> None:
        state, before = self._state, self._state.doubt
        if index.relay_loss.serial > state.relay_loss:
            state.relay_loss = index.relay_loss.serial
            if not self._has_outlived_relay:
                last = max(before.last, index.relay_loss.last)
                state.doubt = Doubt(last, before.is_certain and bool(before.unheard), before.is_restarted)
        if state.lost:
            if state.doubt.is_approved or not state.doubt.is_certain:
                state.doubt = Doubt(is_certain=True)
            state.doubt.last = index.last

    def _hear(self, doubted: Sequence[Submission], states: States, online: Collection[str]) -> None:
        own, doubt = self._state.site, self._state.doubt
        for seat in sorted(states.keys() - {own, *doubt.heard}):
            answers = [schedule.state_of(states, seat, one.number) for one in doubted if seat in one.seats]
            if not answers or any(one.state == "unseen" for one in answers):
                continue
            # The states of an absent site may come from a restore of the relay that nobody has noticed.
            is_current = seat in online or not (doubt.is_certain or doubt.is_restarted)
            if is_current and (answers[0].witnessed or 0) > self._state.relay_loss:
                doubt.heard.append(seat)

        # After an approval the site may run an experiment again, whose partners know nothing of the first time.
        for submission in () if doubt.is_approved else doubted:
            is_known = self._has_finished(submission)
            for seat in {*doubt.heard} & {*submission.seats[: submission.trainers]}:
                one = schedule.state_of(states, seat, submission.number)
                is_known |= one.state == "finished" and not one.is_lost
                # A partner that has not finished may have been restored too.
                is_known |= bool(one.contributors) and {*one.contributors} <= {own, *doubt.heard}
            if is_known and submission.digest not in doubt.settled:
                doubt.settled.append(submission.digest)

    def _has_finished(self, submission: Submission) -> bool:
        """Whether the site has the folder of the finished run, and thus all its charges."""
        record = self._state.records[submission.number]
        return record.state == "finished" and not record.is_lost

    def _finished(self, doubted: Iterable[Submission], states: States) -> dict[str, float]:
        """By receipt, the mu^2 of the experiments that a partner has finished with this site in their sums."""
        own = self._state.site
        finished: dict[str, float] = {}
        for submission in doubted:
            answers = [schedule.state_of(states, seat, submission.number) for seat in submission.seats]
            needs_all = submission.needed == submission.trainers
            is_in_sums = any(one.state == "finished" and (needs_all or own in one.contributors) for one in answers)
            if is_in_sums and not self._has_finished(submission):
                finished |= full_charge(submission, own, self._relay_url)
        return finished


def _after_restart(state: ServiceState) -> Doubt:
    """An experiment that has ended for this site, and was settled or approved, needs no partner again."""
    before = state.doubt
    settled = [
        record.digest
        for number, record in state.records.items()
        if record.is_final and (record.digest in before.settled or (before.is_approved and number <= before.last))
    ]
    is_certain = before.is_certain and before.is_open
    return Doubt(max([before.last, *state.records]), is_certain, is_restarted=True, settled=settled)


@functools.cache
def full_charge(submission: Submission, seat: str, relay_url: str) -> dict[str, float]:
    """The mu^2 of a whole experiment by the seat's receipt; empty if that depends on its attachments."""
    if submission.code or submission.weights:
        return {}
    try:
        settings = drafts.load(submission, None, relay_url, drafts.study_overrides(submission, None))
    except UsageError, OSError:
        return {}
    assert settings.privacy.epsilon is not None, "only such experiments are doubted"
    return {receipt_of(settings, seat): mu_of(settings.privacy.epsilon, settings.privacy.delta) ** 2}
