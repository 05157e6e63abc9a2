"""The loop of a site's service: read the queue, publish this site's states, and run one worker at a time.

Invariants:

* An experiment is checked against the policy at each start, and its worker is stopped if the policy no longer allows
  it. If the policy gives the worker other limits, it is stopped, and resumes with these.
* While the relay is unreachable, the service starts and stops nothing; a running worker waits for the relay itself.
* No worker runs while the relay's ACL is older than its experiment or than a withdrawal. That wait is no crash.
* A worker that is stopped saves a checkpoint, from which it resumes when its experiment's turn comes again.
* A worker whose experiment has lost the sites that it needs is stopped; no guarantee is lowered to keep it running.
"""

import contextlib
import json
import math
import os
import shutil
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass

import redis
from msgspec.structs import replace

from degan.features.study.relay.relay_queue import NO_ACCESS, PRESENCE_TTL_S, RelayQueue, SiteState
from degan.features.study.service import run_keys, schedule
from degan.features.study.service.admission import ServiceSite, WorkerCommand
from degan.features.study.service.folder import ExperimentRecord
from degan.features.study.service.inbox import DISK_FULL, QueueInbox
from degan.features.study.service.starter import WorkerStarter
from degan.features.study.submission import Submission
from degan.features.verdict.report_section import log_verdicts
from degan.reports.text import printable
from degan.storage.runs import contributors, events
from degan.utils import service_terms
from degan.utils.atomic import write_atomically
from degan.utils.console import ISOLATED, USAGE_ERROR
from degan.utils.durations import duration
from degan.utils.logs import Log
from degan.utils.pacing import Pacer
from launch import processes

# How long a waiting worker may be absent from the plan before it is stopped; the sites' views can briefly differ.
GRACE_S = 10.0
# How long a site may take to fetch and test a finished model before other experiments come first.
FETCH_TIMEOUT_S = 600.0
# How long a stopped worker has to save.
STOP_TIMEOUT_S = 600.0
# How long the organiser's request for a final model stays valid.
MODEL_REQUEST_TTL_S = 6 * 3600.0
MAX_CRASHES = 3
# When the service first shows that its worker still runs.
FIRST_REMINDER_S = 60.0
# A shorter wait is not logged.
MIN_LOGGED_WAIT_S = 5.0
# With less free space, a worker's failure is attributed to a full disk.
MIN_FREE_BYTES = 32 * 2**20


@dataclass
class RunningWorker:
    """The running worker. Times are monotonic.

    Attributes:
        admitted, job: its command as the policy allowed it, and as it was started.
        is_offer: whether it only republishes a finished model.
        awaited: the seats that it waits for.
        is_disturbed: whether the relay or another site has disconnected, which may explain a failure.
        unplanned_s: when the schedule stopped assigning this experiment to the site; inf while it is assigned.
        fetching_s: since when the other sites' result has been available to fetch.
        stopped_s: when the service asked it to stop.
    """

    submission: Submission
    worker: int
    admitted: WorkerCommand
    job: WorkerCommand
    process: processes.Process
    is_offer: bool
    started_s: float
    is_busy: bool = False
    awaited: tuple[str, ...] = ()
    has_trained: bool = False
    is_disturbed: bool = False
    unplanned_s: float = math.inf
    fetching_s: float = math.inf
    stopped_s: float = math.inf

    @property
    def number(self) -> int:
        return self.submission.number


class Service:
    """One site's service; call `poll_once` repeatedly, then `close`.

    Args:
        service: its ID, by which it notices another service with the same invitation.
        now: a monotonic clock, in seconds.
    """

    def __init__(
        self,
        site: ServiceSite,
        service: str,
        relay: RelayQueue,
        starter: WorkerStarter,
        log: Log,
        now: Callable[[], float] = time.monotonic,
    ):
        self._site = site
        self._seat = site.invited.site
        self._service = service
        self._relay = relay
        self._starter = starter
        self._log = log
        self._now = now
        self.inbox = QueueInbox(site, log, self._announce, now)
        self.run: RunningWorker | None = None
        self._states: dict[str, dict[int, SiteState]] = {}
        self._published: dict[int, SiteState] = {}
        self._online: set[str] = set()
        self._seats_read: set[str] = set()
        # By seat, the ID of its latest service.
        self._services: dict[str, str] = {}
        # By experiment, what it waits for, and since when.
        self._waits: dict[int, tuple[str, float]] = {}
        # When this service last connected to the relay; None while it is not connected.
        self._connected_s: float | None = None
        self._announced_s = -math.inf
        self._absent_file = site.secrets / "absent.json"
        self._budget_file = self._absent_file.with_name(service_terms.EMPTY_BUDGET)
        # By experiment, the organiser's last request for its model that this site has served.
        self._offered: dict[int, float] = {}
        self._trimmed: list[int] | None = None
        # Most warnings are about the site's data, and would recur in each experiment.
        self._shown_warnings: set[str] = set()
        self._pacer = Pacer(now, first_s=FIRST_REMINDER_S)

    def poll_once(self) -> None:
        self._show_warnings()
        self._reap()
        try:
            self._exchange()
            self.inbox.warn_once("access", "")
        except redis.exceptions.NoPermissionError:
            self.inbox.warn_once("access", NO_ACCESS)
        except redis.RedisError as error:
            if self.run is not None:
                self.run.is_disturbed = True
            self._connected_s = None
            self.inbox.warn_once("relay", f"the relay does not answer ({self._relay.explain(error)}); trying again")
        self._show_running()
        self._starter.close_if_idle(self.run is not None)
        self.inbox.save()

    def stop_worker(self, is_forced: bool = False) -> None:
        """Ask the worker to save and exit; kill it if it is forced, or takes too long."""
        run = self.run
        if run is None or run.process.poll() is not None:
            return
        if not run.process.pid:
            self._starter.close()
        elif is_forced or self._now() - run.stopped_s > STOP_TIMEOUT_S:
            processes.kill(run.process)
        elif run.stopped_s == math.inf:
            run.process.send_signal(signal.SIGUSR2)
        run.stopped_s = min(run.stopped_s, self._now())

    def close(self) -> None:
        """After the worker has ended: save the records, and go offline."""
        self._reap()
        self._starter.close()
        self.inbox.save()
        if self._connected_s is not None:
            with contextlib.suppress(redis.RedisError):
                self._publish()
                self._relay.leave(self._seat)

    # --- the relay ----------------------------------------------------------------------------

    def _exchange(self) -> None:
        if not self._read_sites():
            return
        self._announce()
        running = None if self.run is None else self.run.number
        self.inbox.update(self._relay, self._states, self._online, running)
        self._states = schedule.about(self.inbox.queue.values(), self._states)
        self._check_rules(self.run.submission if self.run else None)
        if self.run is not None:
            self._observe(self.run)
        self._publish()
        plan = schedule.plan(list(self.inbox.queue.values()), self._states, self._online)
        self._log_waits(plan)

        planned = plan.get(self._seat)
        if self.run is not None:
            self._supervise(self.run, planned)
        elif (wanted := self._next_model_request()) is not None:
            self._start(self.inbox.queue[wanted], is_offer=True)
        elif planned is not None:
            self._start(self.inbox.queue[planned])
        self._publish()
        self._trim()

    def _check_rules(self, submission: Submission | None) -> None:
        try:
            self._relay.check_rules(self.inbox.index.withdrawn, submission)
        except redis.exceptions.NoPermissionError:
            self.stop_worker()
            self._publish()
            raise

    def _read_sites(self) -> bool:
        """Read the sites' presence and states; returns False while another service holds this seat."""
        # The queue is empty at first, but partners must reveal a restore before a new answer raises the serial.
        known = {self._seat, *self._site.settings.seats}.union(*(one.seen for one in self.inbox.records.values()))
        seats = sorted(known.union(*(one.seats for one in self.inbox.queue.values())))
        online, states = self._relay.sites(seats)
        if online.get(self._seat, self._service) != self._service:
            self._connected_s = None
            self.inbox.warn_once("relay", "another service uses this invitation; this one waits until that has stopped")
            return False

        if self._connected_s is None:
            self._connected_s = self._now()
            self._announced_s = -math.inf
            self.inbox.warn_once("relay", "")
            self._log.log("connected to the relay")
        # After a restart of the relay, the other sites need a moment to return.
        is_settled = self._now() - self._connected_s > PRESENCE_TTL_S
        before = self._online
        self._online = {self._seat, *online, *(() if is_settled else before)}
        if self.run is not None and before - self._online:
            self.run.is_disturbed = True
        if self._published and states.get(self._seat) != self._published:
            self.inbox.charges.note_older_relay()
        self._states |= states
        if self._seat not in states:
            self._states.pop(self._seat, None)
        self._seats_read = set(seats)
        for seat, service in online.items() - self._services.items():
            # A site that has restored its folder has its former identity again.
            service_terms.untrusted_file(self._site.secrets, seat).unlink(missing_ok=True)
            self._services[seat] = service
        return True

    def _announce(self) -> None:
        if self._now() - self._announced_s > PRESENCE_TTL_S / 5:
            self._relay.announce(self._seat, self._service)
            self._announced_s = self._now()

    def _publish(self) -> None:
        site_states = self.inbox.published()
        if (run := self.run) is not None:
            site_states[run.number] = replace(site_states[run.number], is_busy=run.is_busy, awaited=run.awaited)
        if site_states != self._states.get(self._seat, {}):
            self._relay.put_states(self._seat, site_states)
            self._states[self._seat] = site_states
        self._published = site_states

    def _log_waits(self, plan: dict[str, int]) -> None:
        """Log, once, what each accepted experiment waits for, or that too few sites are left for it."""
        states = self._states
        for number, submission in self.inbox.queue.items():
            if (state := self.inbox.records[number].state) not in schedule.AVAILABLE_STATES:
                continue
            is_under_way = self._is_running_elsewhere(submission) or schedule.is_finished(submission, states)
            why = "" if is_under_way or state == "running" else schedule.obstacle(submission, states)
            line = f"experiment {submission.label} is blocked: {why}; the queue continues without it"
            self.inbox.warn_once(f"blocked {number}", line if why else "")

            causes = {} if why else schedule.waits(submission, states, self._online, plan)
            if state == "accepted" and is_under_way and plan.get(self._seat, number) != number:
                causes = {self._seat: "schedule"}
            text = printable(schedule.describe_waits(causes, states, number))
            before, since_s = self._waits.get(number, ("", math.inf))
            if text != before:
                self._waits[number] = text, self._now()
            elif text and self._now() - since_s >= MIN_LOGGED_WAIT_S:
                self._waits[number] = text, math.inf
                self._log.log(f"experiment {printable(submission.label)}: {text}")

    def _is_running_elsewhere(self, submission: Submission) -> bool:
        others = self._online - {self._seat}
        return any(schedule.state_of(self._states, seat, submission.number).state == "running" for seat in others)

    def _trim(self) -> None:
        """Delete the keys of ended experiments to bound the relay's memory, unless another site still runs them."""
        records = self.inbox.records
        ended = [one for one in self.inbox.queue.values() if records[one.number].is_final and records[one.number].ended]
        ended = [one for one in ended if not self._is_running_elsewhere(one)]
        ended = [one for one in ended if self.run is None or self.run.number != one.number]
        ended.sort(key=lambda one: -records[one.number].ended)
        requested = self._requests()
        if (key := [len(requested), *(one.number for one in ended)]) != self._trimmed:
            run_keys.trim(self._relay, ended, self._seat, requested)
            self._trimmed = key

    # --- the worker ---------------------------------------------------------------------------

    def _show_running(self) -> None:
        """Show now and then that the worker still runs; its own log.txt has its progress."""
        run = self.run
        started_s = None if run is None else run.started_s
        if self._pacer.is_due(started_s) and run and (elapsed_s := self._now() - run.started_s) >= FIRST_REMINDER_S:
            wait = f", now waiting for {', '.join(run.awaited)}" if run.awaited else ""
            self._log.show(f"experiment {printable(run.submission.label)}: running for {duration(elapsed_s)}{wait}")

    def _requests(self) -> dict[int, float]:
        return {number: at for number, at in self.inbox.index.wanted.items() if time.time() - at < MODEL_REQUEST_TTL_S}

    def _next_model_request(self) -> int | None:
        """A finished or stopped experiment whose model the organiser has asked for."""
        for number, requested_at in self._requests().items():
            record = self.inbox.records[number] if number in self.inbox.queue else ExperimentRecord()
            if self.inbox.state.lost or self._offered.get(number) == requested_at:
                continue
            is_saved = record.state == "stopped" and any(self._site.folder.run(number).glob("w*/checkpoints/[0-9]*"))
            if is_saved or (record.state == "finished" and not record.is_lost):
                self._offered[number] = requested_at
                return number
        return None

    def _start(self, submission: Submission, is_offer: bool = False) -> None:
        number = submission.number
        worker = submission.seats.index(self._seat)
        # A new experiment may name seats whose states have not been read yet.
        if not self._seats_read.issuperset(submission.seats):
            return
        self._check_rules(submission)
        if not is_offer and self._is_missed(submission, worker):
            self.inbox.conclude(number, "missed", "it ended without this site, and the relay no longer has its model")
            return
        self.inbox.check_ledger()
        if (admitted := self.inbox.review(self._relay, number)) is None:
            self._note_offer(number, "its policy no longer allows it to send its results")
            return

        folder = self._site.folder
        try:
            folder.run(number).mkdir(exist_ok=True)
            for name in (service_terms.TOO_FEW_PATIENTS, service_terms.HELD):
                (folder.run(number) / name).unlink(missing_ok=True)
            if not os.path.lexists(keys := folder.run(number) / folder.keys.name):
                keys.symlink_to(f"../{folder.keys.name}")
            self._write_absent(submission)
            self._budget_file.unlink(missing_ok=True)
            terms = {
                service_terms.ABSENT: str(self._absent_file),
                service_terms.APPROVED: "\n".join(self.inbox.approved),
            }
            if self.inbox.records[number].state == "stopped":
                terms[service_terms.STOPPED] = "1"
            job = admitted._replace(environment=admitted.environment | terms)
            process = self._starter.start(job, folder.output(number))
            self.run = RunningWorker(submission, worker, admitted, job, process, is_offer, self._now())
        except OSError as error:
            self.inbox.postpone(number, error)
            return
        if is_offer:
            self._log.log(f"experiment {submission.label}: offering its model again, as the organiser has asked")
        else:
            self.inbox.records[number].has_begun = True
            self.inbox.note(number, "running", cause=f"in {folder.run(number)}")

    def _note_offer(self, number: int, problem: str) -> None:
        if self.inbox.records[number].state == "finished":
            self.inbox.note(number, "finished", problem, f"see {self._site.folder.output(number)}")

    def _is_missed(self, submission: Submission, worker: int) -> bool:
        """Whether the other sites have finished, and the relay has no result for this site to fetch."""
        if not schedule.is_finished(submission, self._states):
            return False
        has_finish_mark = run_keys.worker_phase(self._relay, submission, worker)[1]
        is_busy = any(schedule.state_of(self._states, seat, submission.number).is_busy for seat in self._online)
        return not (has_finish_mark or run_keys.has_model(self._relay, submission, worker) or is_busy)

    def _observe(self, run: RunningWorker) -> None:
        """Update whether the worker is past the rendezvous, and has the sites to continue."""
        submission = run.submission
        phase, has_finish_mark = run_keys.worker_phase(self._relay, submission, run.worker)
        awaits_sum = self._read_sums(run)
        is_training = phase not in (None, "waiting", "ready") and not awaits_sum
        run.has_trained |= is_training
        # Without a lease, a worker that has trained is computing its verdict.
        is_concluding = phase is None and (run.has_trained or has_finish_mark)
        if schedule.is_finished(submission, self._states) and run_keys.has_model(self._relay, submission, run.worker):
            run.fetching_s = min(run.fetching_s, self._now())
        is_fetching = run.fetching_s <= self._now() < run.fetching_s + FETCH_TIMEOUT_S
        is_stuck = phase != "leaving" and not schedule.can_continue(submission, self._states, run.job.min_sites)
        is_working = (is_training and not is_stuck) or is_concluding
        run.is_busy = not run.is_offer and (not submission.needed or is_working or is_fetching)
        leases = run_keys.leases(self._relay, submission)
        run.awaited = schedule.awaited_by(self._seat, submission, self._states, self._online, leases, run.job.min_sites)

    def _read_sums(self, run: RunningWorker) -> bool:
        """Record which sites the worker's sums have and need; returns whether it awaits the sum before training."""
        home = self._site.folder.run(run.number) / f"w{run.worker}"
        record = self.inbox.records[run.number]
        awaited = contributors.read(home, contributors.AWAITED)
        record.contributors = contributors.read(home) or ()
        record.needs = record.contributors if run.job.has_epsilon else awaited or ()
        return awaited is not None

    def _supervise(self, run: RunningWorker, planned: int | None) -> None:
        with contextlib.suppress(OSError):
            self._write_absent(run.submission)
        if run.is_offer:
            is_in_plan = True
            run.fetching_s = min(run.fetching_s, self._now())
            must_stop = self._now() - run.fetching_s > FETCH_TIMEOUT_S
        else:
            is_in_plan = planned == run.number and (run.is_busy or not self._is_missed(run.submission, run.worker))
            must_stop = self.inbox.records[run.number].state != "running"
        must_stop |= self.inbox.commands.get(run.number) != run.admitted
        run.unplanned_s = math.inf if is_in_plan else min(run.unplanned_s, self._now())
        if must_stop or self._now() - run.unplanned_s > GRACE_S or run.stopped_s < math.inf:
            self.stop_worker()

    def _write_absent(self, submission: Submission) -> None:
        content = json.dumps(schedule.absent_workers(submission, self._states, self._online))
        if not self._absent_file.exists() or self._absent_file.read_text() != content:
            write_atomically(self._absent_file, content)

    def _show_warnings(self) -> None:
        if (run := self.run) is None:
            return
        for text in events.warnings_of(self._site.folder.run(run.number) / f"w{run.worker}"):
            if text not in self._shown_warnings:
                self._shown_warnings.add(text)
                self._log.warn(
                    f"experiment {run.submission.label}: warning: {printable(text.removeprefix('warning: '))}"
                )

    def _reap(self) -> None:
        """If the worker has ended, record how."""
        run = self.run
        if run is None or (code := run.process.poll()) is None:
            return
        self._show_warnings()
        self.run = None
        self._read_sums(run)
        inbox = self.inbox
        folder = self._site.folder.run(run.number)
        record = inbox.records[run.number]
        record.ended = time.time()
        inbox.check_ledger()
        if run.is_offer:
            self._note_offer(run.number, "it could not send its results again; its log has the cause" if code else "")
        if run.is_offer or record.state != "running":
            return
        end = events.worker_end_event(folder / f"w{run.worker}")
        if run.stopped_s < math.inf and not (code == 0 and end is not None and end.name == "finished"):
            inbox.note(run.number, "accepted", "paused")
            return
        if code == 0:
            is_stopped = end is not None and end.name == "stopped"
            inbox.conclude(run.number, *(("stopped", "at the site") if is_stopped else ("finished", "")))
            log_verdicts(folder, self._log)
            return

        if code == USAGE_ERROR and (inbox.read_untrusted() or record.request is not None):
            # The worker could not do without the seat whose identity has changed.
            with contextlib.suppress(OSError):
                (folder / service_terms.HELD).touch()
        if (folder / service_terms.HELD).exists():
            inbox.hold(run.number)
            return

        try:
            self._relay.check_rules((), run.submission)
        except redis.RedisError:
            inbox.note(run.number, "accepted", "paused until the relay admits the site")
            return

        output = self._site.folder.output(run.number)
        cause = f"{' '.join(processes.last_lines(output, 1))}; see {output}"
        retry = f"to run it again: degan approve {self._site.folder.path} {run.number}"
        record.crashes += 1
        if (folder / service_terms.TOO_FEW_PATIENTS).exists():
            inbox.conclude(run.number, "declined", "its policy: the site has fewer than min_patients", retry)
        elif self._budget_file.exists():
            inbox.conclude(run.number, "declined", "its policy: too little of its budget is left", f"{cause}; {retry}")
        elif self._is_disk_full():
            inbox.conclude(run.number, "failed", DISK_FULL, f"make room; {retry}")
        elif (code < 0 or code == ISOLATED or run.is_disturbed) and record.crashes < MAX_CRASHES:
            inbox.note(run.number, "accepted", f"resuming after an error ({processes.describe_exit(code)})", cause)
        else:
            reason = f"{processes.describe_exit(code)}; the site's log has the cause"
            inbox.conclude(run.number, "failed", reason, f"{cause}; {retry}")

    def _is_disk_full(self) -> bool:
        try:
            return shutil.disk_usage(self._site.folder.path).free < MIN_FREE_BYTES
        except OSError:
            return False
