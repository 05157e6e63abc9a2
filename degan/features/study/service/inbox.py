"""A site's view of the queue: it verifies the organiser's experiments, and keeps the site's decision on each."""

import contextlib
import errno
import shlex
import time
from collections.abc import Callable, Collection, Iterator

import msgspec
import redis

from degan.errors import UsageError
from degan.features.secure_sum.identities import KEY
from degan.features.study.organiser.drafts import relay_of
from degan.features.study.relay.relay_queue import (
    BY_ORGANISER,
    FOR_APPROVAL,
    MAX_REASON_LENGTH,
    RelayQueue,
    SiteState,
    State,
    States,
    describe_state,
)
from degan.features.study.service import run_keys, schedule
from degan.features.study.service.admission import DeclinedError, ServiceSite, WorkerCommand, admit
from degan.features.study.service.charges import ChargeKeeper
from degan.features.study.service.folder import ApprovalRequest, ExperimentRecord
from degan.features.study.service.memory import Memory
from degan.features.study.service.queue_reader import QueueReader
from degan.features.study.site import policy as policies
from degan.features.study.site.policy import Policy
from degan.features.study.submission import QueueIndex, Submission
from degan.utils import service_terms
from degan.utils.logs import Log

# The retry interval for problems that may be transient: a missing package, a full disk, a damaged record.
RETRY_S = 30.0
DISK_FULL = "the site's disk is full"
# How the organiser is notified of each addition that the policy needs.
ADDITIONS = {"classes": "other classes", "partners": "a new partner", "differences": "a difference from an earlier sum"}


class QueueInbox:
    """The experiments in the queue, and this site's state in each. Methods that take the relay raise redis.RedisError.

    Args:
        keep_alive: called during long work.
        now: a monotonic clock, in seconds.

    Attributes:
        queue: by number, the verified experiments in which this site has a seat.
        commands: by number, the worker's command of each experiment that the present policy allows.
    """

    def __init__(self, site: ServiceSite, log: Log, keep_alive: Callable[[], None], now: Callable[[], float]):
        self._site = site
        self._log = log
        self._keep_alive = keep_alive
        self._now = now
        self._reader = QueueReader(site.invited, site.folder, self.warn_once)
        self.queue: dict[int, Submission] = {}
        self.commands: dict[int, WorkerCommand] = {}
        self._memory = Memory(site)
        self.state = self._memory.state
        self.records = self.state.records
        self.charges = ChargeKeeper(self.state, relay_of(site.settings), now)
        self._policy: Policy | None = None
        self._policy_text: bytes | None = None
        # The experiments to review at the next update.
        self._due: set[int] = set()
        # The experiments that are declined for a possibly transient cause.
        self._to_retry: set[int] = set()
        self._retried_s = now()
        self._exposing: set[int] = set()
        self._cohorts: set[tuple[bool, tuple[str, ...]]] = set()
        self._untrusted: list[str] = []
        self._warned: dict[str, str] = {}

        for number, record in self.records.items():
            # The operator may have restored the data, so the worker compares it again.
            with contextlib.suppress(OSError):
                (site.folder.run(number) / service_terms.HELD).unlink()
            if record.state == "running":
                record.state = "accepted"
        self.check_ledger()

    @property
    def index(self) -> QueueIndex:
        return self._reader.index

    @property
    def approved(self) -> tuple[str, ...]:
        """The differences of sums that the policy allows."""
        return self._policy.differences if self._policy else ()

    def update(self, relay: RelayQueue, states: States, online: Collection[str], running: int | None) -> None:
        """Read new experiments and a changed policy, and review the affected ones; `running` is the worker's."""
        self._memory.compare(states)
        exposing = schedule.exposing(states, self._site.invited.site)
        self._due |= exposing - self._exposing
        self._exposing |= exposing
        is_retry = self._now() - self._retried_s > RETRY_S
        if is_retry:
            self._retried_s = self._now()
            self._due |= self._to_retry
            self._to_retry.clear()
        if self._reader.is_due(relay, is_retry):
            self._read_queue(relay, running)
            # An experiment that looks new may be one that the site has forgotten.
            self._memory.compare({seat: one for seat, one in states.items() if seat != self.state.site})
            self.check_ledger()
        if self._read_policy():
            self._due |= self.queue.keys()
        self.read_untrusted()
        self.charges.update(relay, self.index, list(self.queue.values()), states, online)
        self._process_retries()
        if self.warn_once("lost", self.state.lost and f"no experiment runs: {self.state.lost}; {self._how_to_approve}"):
            self._due |= self.queue.keys()
        doubt = self.state.doubt
        fix = f"private experiments wait for {', '.join(doubt.unheard)}, or for approval; {self._how_to_approve}"
        if self.warn_once("doubt", f"{doubt}; {fix}" if doubt.is_open else ""):
            self._due |= self.queue.keys()

        for number, submission in self.queue.items():
            record = self.records[number]
            if (record.state, record.reason) == ("stopped", BY_ORGANISER) and self.index.is_resumed(number):
                self.records[number] = self.records[number].reopened()
            elif record.is_final:
                if number == running and number in self._due:
                    self.review(relay, number)
            elif number in self.index.stopped:
                self.conclude(number, "stopped", BY_ORGANISER)
            elif self.state.lost and schedule.is_finished(submission, schedule.about([submission], states)):
                self.conclude(number, "missed", "it has ended, and a site that has lost state fetches nothing unasked")
            elif time.time() >= submission.expires and not record.has_begun:
                day = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(submission.expires))
                self.conclude(number, "expired", f"on {day}, by the site's clock")
            elif number in self._due or record.state == "unseen":
                self.review(relay, number)
        self._due.clear()

    def review(self, relay: RelayQueue, number: int) -> WorkerCommand | None:
        """Check an experiment against the present policy; returns its worker's command if it may run."""
        self._keep_alive()
        record = self.records[number]
        self.commands.pop(number, None)

        def fetch(digest: str) -> Iterator[bytes]:
            for chunk in relay.file(digest):
                self._keep_alive()
                yield chunk

        def decide(state: State, reason: str = "", cause: str = "", request: ApprovalRequest | None = None) -> None:
            if not record.is_final:
                self.note(number, state, reason, cause)
                record.request = request

        if self._policy is None:
            decide("waiting", "the site's policy file is invalid")
            return None
        try:
            outcome, request, record.exposed = admit(
                self._site, self._policy, self.queue[number], fetch, number in self._exposing
            )
        except DeclinedError as error:
            decide("declined", error.reason, error.cause)
            if error.may_pass:
                self._to_retry.add(number)
        except OSError as error:
            self.postpone(number, error)
        except redis.RedisError:
            raise
        except Exception as error:  # No experiment may end the service, and with it the queue.
            decide("declined", "the site cannot read it; the site's log has the cause", repr(error))
        else:
            if self.state.lost:
                key = self._site.folder.keys / self.state.site / KEY
                is_new = self._site.settings.privacy.has_secure_sum and not key.exists()
                reason = f"{FOR_APPROVAL}a start after lost state" + (" with a new identity" if is_new else "")
                decide("waiting", reason, request=ApprovalRequest(is_lost=True))
                return None
            if self.state.doubt.is_open and self.queue[number].has_epsilon and not record.is_final:
                seats = ", ".join(self.state.doubt.unheard)
                reason = f"{FOR_APPROVAL}a start without the privacy charges that {seats} may know"
                decide("waiting", reason, request=ApprovalRequest(is_lost=True))
                return None
            cause = "; ".join([*request.reasons, self._how_to_approve]) if request else ""
            if outcome is None:
                decide("waiting", _describe_request(request or ApprovalRequest()), cause, request)
                return None
            if record.state not in ("accepted", "running"):
                decide("accepted")
            if not record.is_final:
                record.request = request
                self.warn_once("identities", cause)
            self.commands[number] = outcome
            return outcome
        return None

    @property
    def _how_to_approve(self) -> str:
        return f"to read and approve it: degan approve {shlex.quote(str(self._site.folder.path))}"

    def published(self) -> dict[int, SiteState]:
        """Save the records, and return what the organiser and the other sites see of them."""
        self.save()
        return {
            number: msgspec.structs.replace(
                record.published(), serial=self._memory.serials.get(number, 0), witnessed=self.charges.witnessed
            )
            for number, record in self.records.items()
        }

    def read_untrusted(self) -> bool:
        """Review all experiments again if a worker has met another identity; returns whether one has."""
        before, self._untrusted = self._untrusted, service_terms.untrusted(self._site.secrets)
        if before != self._untrusted:
            self._due |= self.queue.keys()
        return bool({*self._untrusted} - {*before})

    def check_ledger(self) -> None:
        """Notice a loss of the ledger; and if the record has a new cohort, review all experiments again."""
        # A worker that needs the ledger reports its errors.
        with contextlib.suppress(UsageError):
            record = self._memory.check_ledger(self._log)
            if (cohorts := {(one.is_masked, one.cohort) for one in record}) != self._cohorts:
                self._cohorts = cohorts
                self._due |= self.queue.keys()

    def hold(self, number: int) -> None:
        """Review an experiment whose worker has found that it needs approval."""
        self.records[number].state = "accepted"
        self._due.add(number)

    def note(self, number: int, state: State, reason: str = "", cause: str = "") -> None:
        """Change an experiment's state, and log that. Only `reason` is published; `cause` is for the log."""
        record = self.records.setdefault(number, ExperimentRecord())
        reason = reason[:MAX_REASON_LENGTH]
        if (record.state, record.reason) == (state, reason):
            return
        record.state = state
        record.reason = reason
        if state not in ("waiting", "accepted") and not self.state.lost:
            record.serial += 1
        label = self.queue[number].label if number in self.queue else number
        line = f"experiment {label}: {describe_state(state, reason)}" + (f" ({cause})" if cause else "")
        write = self._log.warn if state in ("declined", "failed", "missed") else self._log.log
        write("".join(filter(str.isprintable, line)))

    def postpone(self, number: int, error: OSError) -> None:
        """Decline an experiment because of a local error, and schedule a retry."""
        if not self.records[number].is_final:
            is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            reason = DISK_FULL if is_full else f"at the site: {error.strerror or 'an error'}"
            self.note(number, "declined", reason, f"{error}; the service tries again")
            self._to_retry.add(number)

    def conclude(self, number: int, state: State, reason: str = "", cause: str = "") -> None:
        """Like `note`, but the state is final."""
        self.note(number, state, reason, cause)
        self.records[number].is_final = True
        self.records[number].request = None

    def save(self) -> None:
        """Write the records if they have changed. After an error the next call tries again."""
        try:
            self._memory.save()
            self.warn_once("disk", "")
        except OSError as error:
            self.warn_once("disk", f"cannot write to {self._site.folder.path}: {error.strerror}; make room there")

    def warn_once(self, topic: str, text: str) -> bool:
        """Log a warning unless it repeats this topic's last one; "" clears it. Returns whether the text changed."""
        if self._warned.get(topic, "") == text:
            return False
        self._warned[topic] = text
        if text:
            self._log.warn(f"warning: {text}")
        return True

    def _read_queue(self, relay: RelayQueue, running: int | None) -> None:
        begun = {number: record.digest for number, record in self.records.items() if record.has_begun}
        submissions, problems = self._reader.read(relay, begun, self._keep_alive)
        for number, problem in problems.items():
            # Not final: the organiser's genuine record may still appear under this number.
            if not self.records.get(number, ExperimentRecord()).is_final:
                self.note(number, "declined", problem)

        for submission in submissions:
            number = submission.number
            if self._is_of_another(submission):
                self._reader.repeat()
                self._set_aside(relay, submission, running)
            elif self._site.invited.site in submission.seats and number not in self.queue:
                self.queue = dict(sorted({**self.queue, number: submission}.items()))
                self.records.setdefault(number, ExperimentRecord()).digest = submission.digest
                self._due.add(number)

    def _is_of_another(self, submission: Submission) -> bool:
        """Whether the site's record under this number belongs to another experiment."""
        record = self.records.get(submission.number)
        if record is None or record.digest:
            return record is not None and record.digest != submission.digest
        # Without a digest, the stored settings identify it.
        with contextlib.suppress(OSError):
            return self._site.folder.settings(submission.number).read_bytes() != submission.settings.encode()
        return False

    def _set_aside(self, relay: RelayQueue, new: Submission, running: int | None) -> None:
        """Forget all that the site has under the number of `new`, once no worker uses it."""
        number, folder = new.number, self._site.folder
        self.commands.pop(number, None)
        if number == running:
            return
        kept = folder.run(number).with_suffix(f".{int(time.time())}")
        try:
            policies.forget(folder.policy, number)
            folder.settings(number).unlink(missing_ok=True)
            with contextlib.suppress(FileNotFoundError):
                folder.run(number).rename(kept)
        except (OSError, UsageError) as error:
            self.warn_once("number", f"experiment {number} cannot replace the earlier one with its number: {error}")
            return
        run_keys.delete_own(relay, new, self._site.invited.site)
        self.queue.pop(number, None)
        where = f"; the earlier run is in {kept}" if self.records.pop(number).has_begun else ""
        self._log.warn(f"warning: the organiser has given the number {number} to another experiment{where}")

    def _read_policy(self) -> bool:
        """Reload the policy; returns whether the file has changed. While it is invalid, nothing runs."""
        path = self._site.folder.policy
        try:
            text = path.read_bytes()
        except OSError:
            text = b""
        if text == self._policy_text:
            return False
        self._policy_text = text
        try:
            self._policy = policies.read(path)
            self._memory.note_policy(text.decode(errors="replace"))
            self.warn_once("policy", "")
        except UsageError as error:
            self._policy = None
            self.warn_once("policy", f"no experiment runs until the policy is valid: {error}")
        return True

    def _process_retries(self) -> None:
        for number in self._site.folder.retries():
            if number in self.queue:
                path = self._site.folder.retry(number)
                # A request from before the loss approves nothing.
                if self.state.hold and path.read_bytes() == self.state.hold.encode():
                    self.state.lost = ""
                    self.state.doubt.is_approved = True
                path.unlink()
                if number in self.records and self.records[number].state != "running":
                    self.records[number] = self.records[number].reopened()


def _describe_request(request: ApprovalRequest) -> str:
    items = [f"the code {request.digest[:16]}"] if request.digest else []
    items += [f"sending {', '.join(request.kinds)}"] if request.kinds else []
    items += [ADDITIONS[key] for key in request.additions if key in ADDITIONS]
    items += [f"the new identity {one}" for one in request.additions.get("identities", ())]
    return FOR_APPROVAL + (" and of ".join(items) or "this experiment")
