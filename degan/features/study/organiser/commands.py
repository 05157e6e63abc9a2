"""The organiser's side of a study's queue: `degan submit`, `degan stop`, and the state of each experiment."""

import contextlib
import json
import re
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec
import redis

from degan.errors import UsageError
from degan.features.study.kinds import TRAIN
from degan.features.study.organiser import drafts, study_folder
from degan.features.study.organiser.catch_up import catch_up
from degan.features.study.organiser.queue_folder import QueueFolder
from degan.features.study.organiser.study_folder import PASSWORDS, ExperimentInputs, folder_errors
from degan.features.study.relay.relay_queue import BY_ORGANISER, DROPPED_OUT, WITHDRAWN, RelayQueue, SiteState, States
from degan.features.study.reports.comparison import number_ranges
from degan.features.study.service import run_keys, schedule
from degan.features.study.study_code import StudyCode
from degan.features.study.submission import QueueIndex, RelayLoss, Submission, decode_unverified
from degan.settings import Experiment
from degan.settings.peers_wording import degan_wording
from degan.storage.runs.provenance import seats_of
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log
from degan.utils.option_checks import DefaultInt, check_not_swept, no_effect
from degan.utils.structs import read_json_or_none
from launch.sweep.grid import GridPoint, cells

MAX_GRID_POINTS = 1000
# How long `submit` waits for the relay to save the queue.
SAVE_TIMEOUT_S = 15.0
POLL_S = 0.1


class ExperimentProgress(NamedTuple):
    """The state of one experiment.

    Attributes:
        state: queued, running, finished, failed, blocked (too few sites can still take part), stopped or expired.
        detail: what it waits for, or why it cannot run; may be empty.
        waits: see `degan.features.study.service.schedule.waits`.
    """

    submission: Submission
    state: str
    detail: str
    sites: dict[str, SiteState]
    waits: dict[str, str] = {}

    @property
    def is_over(self) -> bool:
        return self.state not in ("queued", "running")


class Overview(NamedTuple):
    """The queue.

    Attributes:
        online: the seats whose service is connected.
        why: why the relay does not answer, or "". The states are then the last known ones.
    """

    experiments: list[ExperimentProgress]
    online: frozenset[str]
    why: str = ""

    def of(self, number: int) -> ExperimentProgress:
        return next(one for one in self.experiments if one.submission.number == number)


# --- commands -------------------------------------------------------------------------------------------


def submit_command(
    file: str,
    overrides: Sequence[str],
    grids: Sequence[str],
    code: str | None,
    days: int,
    log: Log,
    script_words: Sequence[str] = (),
    resume: int | None = None,
) -> int:
    """`degan submit`. Raises as `submit`."""
    if resume is None:
        check_not_swept(overrides, grids)
        submit(file, log, overrides, grids, code, script_words, days)
    elif overrides or grids or code:
        raise UsageError("--resume: an experiment resumes as it was submitted; leave out the other options")
    else:
        if not isinstance(days, DefaultInt):
            raise no_effect("--days", "an experiment resumes as it was submitted")
        _resume(file, resume)
        log.log(f"experiment {resume} resumes from its sites' checkpoints")
    log.log(f"follow the queue with: degan status {file}")
    return 0


def stop_experiments(target: str, numbers: Sequence[int], log: Log) -> bool:
    """`degan stop`: stop the given experiments of a study, else its running ones; False if there are none.

    Raises:
        UsageError: there is no such experiment, or nothing to stop.
    """
    if not numbers and has_queue(target):
        experiments = overview(target).experiments
        numbers = [one.submission.number for one in experiments if one.state == "running"]
        if not numbers and (queued := [str(one.submission.number) for one in experiments if not one.is_over]):
            raise UsageError(f"no experiment is running; name a queued one ({', '.join(queued)}) with --experiment N")
    if not numbers:
        return False
    for number in numbers:
        submission(target, number)
    queue = overview(target)
    for number in numbers:
        state = queue.of(number).state
        if state in ("finished", "stopped"):
            log.log(f"experiment {number} has already {state}")
            continue
        stop(target, number)
        effect = "its sites save after their present round" if state == "running" else "no site will run it"
        log.log(f"experiment {number} is stopped: {effect}, and the queue continues")
        log.log(f"to resume it: degan submit {target} --resume {number}")
    return True


def submit(
    file: str,
    log: Log,
    overrides: Sequence[str] = (),
    grid: Sequence[str] = (),
    code: str | None = None,
    script_words: Sequence[str] = (),
    days: int = 30,
    kind: str = TRAIN,
) -> list[Submission]:
    """Sign an experiment for each point of the grid, and append them to the queue atomically.

    Args:
        code: as given to `--code`; None for the code of the invitations, if any.
        days: for how long sites may begin them.

    Raises:
        UsageError: an experiment is invalid or has a setting that no site would accept, or the relay does not answer.
    """
    if not 1 <= days <= study_folder.VALIDITY_DAYS:
        raise UsageError(f"--days {days}: expected 1 to {study_folder.VALIDITY_DAYS}")
    points = cells(grid) if grid else [GridPoint("", ())]
    if len(points) > MAX_GRID_POINTS:
        raise UsageError(
            f"--grid: expected at most {MAX_GRID_POINTS:,} experiments, found {len(points):,}; list fewer values"
        )
    study = Organiser(file)
    varied = [*overrides, *dict.fromkeys(setting for point in points for setting in point.settings)]
    custom = study_folder.attach(file, code, script_words, log, varied) if code else study.code
    planned = drafts.make_drafts(file, study.settings, custom, overrides, points, kind, log)

    with study.locked(), study.connected() as relay:
        index = study.catch_up(relay, log)
        # The relay may have kept the results of an experiment, and lost its request.
        while relay.client.keys(f"degan:{drafts.run_name(planned[0].experiment.name, index.last + 1)}:*"):
            index = msgspec.structs.replace(index, last=index.last + 1)
        with folder_errors(study.folder):
            added = drafts.store(planned, study.queue, index, time.time(), days)
            study.queue.commit(msgspec.structs.replace(index, last=added[-1].number))
        for one in added:
            log.log(f"experiment {one.label} is queued for {', '.join(one.seats)}")
        for digest in dict.fromkeys(filter(None, (one.code_digest for one in added))):
            log.log(f"each site must approve the code {digest[:16]}, unless it has done so before")
        study.publish(relay, log)
        _wait_until_saved(relay, log)
        online = relay.sites(added[0].seats)[0]
    if offline := [seat for seat in added[0].seats if seat not in online]:
        log.log(f"not online: {', '.join(offline)}; a site comes online with degan serve SITE.invite")
    return added


def stop(file: str, number: int) -> None:
    """End an experiment at all sites, including sites that are offline, and ask for its model. Raises UsageError."""
    submission(file, number)
    wanted = {number: time.time()}
    _change_index(
        file, lambda index: {"stopped": tuple(sorted({*index.stopped, number})), "wanted": index.wanted | wanted}
    )


def _resume(file: str, number: int) -> None:
    def lifted(index: QueueIndex) -> dict[str, object]:
        if number not in index.stopped:
            raise UsageError(f"--resume {number}: no such experiment is stopped; see degan status {file}")
        return {"stopped": tuple(sorted({*index.stopped} - {number})), "resumed": tuple({*index.resumed, number})}

    _change_index(file, lifted)


def stopped_model(file: str, submitted: Submission) -> tuple[int, int, str] | None:
    """The step, worker and incarnation of the newest model that a site offers of a stopped training."""
    with Organiser(file).connected() as relay:
        return max(run_keys.stopped_models(relay, submitted), default=None)


def request_results(file: str, numbers: Collection[int]) -> None:
    """Ask the sites that have finished these experiments to send their results again. Raises UsageError."""
    _change_index(file, lambda index: {"wanted": index.wanted | dict.fromkeys(numbers, time.time())})


def _change_index(file: str, changes: Callable[[QueueIndex], dict[str, object]]) -> None:
    study = Organiser(file)
    with study.locked(), study.connected() as relay:
        index = study.catch_up(relay, Log())
        with folder_errors(study.folder):
            study.queue.commit(msgspec.structs.replace(index, **changes(index)))
        study.publish(relay, Log())


# --- reading --------------------------------------------------------------------------------------------


def submissions(file: str) -> list[Submission]:
    """The experiments of this file's study, in order; [] if there is no study. Raises UsageError."""
    if not Path(file).is_file():
        return []
    folder = study_folder.folder_of(file, None)
    with folder_errors(folder):
        return QueueFolder(folder).submissions()


def has_queue(file: str) -> bool:
    """Whether this is a study with submitted experiments, which a restored folder may lack. Raises UsageError."""
    if not submissions(file) and Path(file).is_file() and (study_folder.folder_of(file, None) / PASSWORDS).exists():
        overview(file)
    return bool(submissions(file))


def submission(file: str, number: int) -> Submission:
    """Return the submitted experiment with this number. Raises UsageError: there is none."""
    submitted = {one.number: one for one in submissions(file)}
    if number not in submitted and has_queue(file):
        submitted = {one.submission.number: one.submission for one in overview(file).experiments}
    if not submitted:
        raise UsageError(f"--experiment {number}: {file} is not a study with submitted experiments")
    if number not in submitted:
        raise UsageError(f"--experiment {number}: expected {number_ranges([*submitted])}")
    return submitted[number]


def inputs_of(file: str, number: int) -> ExperimentInputs:
    """The code and the digest of the initial weights of an experiment. Raises UsageError."""
    submitted = submission(file, number)
    folder = study_folder.folder_of(file, None)
    with folder_errors(folder):
        file_of_code = QueueFolder(folder).file(submitted.code)
        code = msgspec.json.decode(file_of_code.read_bytes(), type=StudyCode) if submitted.code else None
    return ExperimentInputs(code, submitted.weights)


def settings_of(file: str, number: int) -> Experiment:
    """Load an experiment's settings as the sites do, with the study's current relay. Raises UsageError."""
    submitted = submission(file, number)
    inputs = inputs_of(file, number)
    overrides = drafts.study_overrides(submitted, inputs.code)
    study = Organiser(file)
    if submitted.weights:
        overrides.append(f"init_from={json.dumps(str(study.queue.file(submitted.weights).absolute()))}")
    return drafts.load(submitted, inputs.code, study.relay_url, overrides)


def overview(file: str) -> Overview:
    """The state of each experiment. It also restores what the relay or the folder has lost. Raises UsageError."""
    study = Organiser(file)
    online: dict[str, str] = {}
    why = ""
    try:
        with study.connected() as relay:
            with folder_errors(study.folder):
                is_outdated = relay.index() != study.queue.signed_index() or relay.copy_keys()
            online = study.read_sites(relay)
            if is_outdated or study.has_lost_answers or not study_folder.has_rules(study.folder, relay.rules()):
                with study.locked():
                    study.catch_up(relay, Log())
                    study.publish(relay, Log())
    except UsageError as error:
        why = str(error)

    submitted = submissions(file)
    states = schedule.about(submitted, study.states)
    with folder_errors(study.folder):
        index = study.queue.index()
    for of_seat in states.values():
        # A site resumes once it reads the index.
        for number, site in of_seat.items():
            if index.is_resumed(number) and site.reason == BY_ORGANISER:
                of_seat[number] = SiteState("accepted", has_begun=site.has_begun)
    experiments = [progress(one, states, online, one.number in index.stopped, time.time()) for one in submitted]
    plan = schedule.plan(submitted, states, online)
    for place, one in enumerate(experiments):
        if not one.is_over:
            waits = {} if why else schedule.waits(one.submission, states, online, plan)
            text = "waiting for the relay" if why else schedule.describe_waits(waits, states, one.submission.number)
            one = one._replace(detail="; ".join(filter(None, (one.detail, text))), waits=waits)
        experiments[place] = _stay_finished(one, study.queue.finished_mark(one.submission))
    return Overview(experiments, frozenset(online), why)


def _stay_finished(one: ExperimentProgress, mark: Path) -> ExperimentProgress:
    """A training that has been shown as finished stays so while a late site fetches its model."""
    if one.state == "finished" and one.submission.kind == TRAIN and not mark.exists():
        with contextlib.suppress(OSError):
            mark.touch()
    has_result = any(site.state == "finished" for site in one.sites.values())
    return one._replace(state="finished") if has_result and mark.exists() else one


def progress(
    one: Submission, states: States, online: Collection[str], is_stopped: bool, now: float
) -> ExperimentProgress:
    """Derive an experiment's state from its sites' states."""
    sites = {seat: states.get(seat, {}).get(one.number, SiteState()) for seat in one.seats}
    for seat, site in sites.items():
        if seat not in online and site.state in ("unseen", "accepted", "running"):
            sites[seat] = SiteState("unseen" if site.state == "unseen" else "accepted", "offline")
    site_states = {site.state for site in sites.values()}
    trainers = one.seats[: one.trainers] if one.needed else one.seats
    dropped_out = [seat for seat in trainers if sites[seat].state in DROPPED_OUT]

    if "running" in site_states:
        return ExperimentProgress(one, "running", "", sites)
    if "finished" in site_states:
        # An idle site is about to fetch or test the result.
        idle = [seat for seat in online if all(site.state != "running" for site in states.get(seat, {}).values())]
        is_pending = any(site.state in ("unseen", "accepted") for seat, site in sites.items() if seat in idle)
        if is_pending and not is_stopped:
            return ExperimentProgress(one, "running", "", sites)
        # A training has its result once one site has finished, but statistics lack each site that holds its answer.
        held = [seat for seat, site in sites.items() if site.state == "waiting"]
        if held and one.kind != TRAIN and not is_stopped and now < one.expires:
            return ExperimentProgress(one, "blocked", f"no answer from {', '.join(held)} until an operator acts", sites)
        return ExperimentProgress(one, "finished", "", sites)
    if is_stopped:
        return ExperimentProgress(one, "stopped", "", sites)
    if now >= one.expires or ("expired" in site_states and len(dropped_out) == len(trainers)):
        return ExperimentProgress(one, "expired", "submit it again", sites)

    if obstacle := schedule.obstacle(one, states):
        others = [seat for seat in one.seats if seat not in dropped_out]
        fix = f"; to run it without them, submit it with --set 'peers.seats=[{', '.join(others)}]'"
        detail = obstacle + (fix if len(others) > 1 else "")
        if stopped := [seat for seat in dropped_out if sites[seat].state == "stopped" and seat in online]:
            detail = f"{obstacle}; to continue, the operator at {', '.join(stopped)} runs degan approve for it"
        return ExperimentProgress(one, "failed" if "failed" in site_states else "blocked", detail, sites)
    ready = [seat for seat in trainers if sites[seat].state == "accepted" and seat in online]
    detail = f"{len(ready)} of the {one.needed} needed sites are ready" if len(ready) < one.needed else ""
    return ExperimentProgress(one, "queued", detail, sites)


# --- the relay ------------------------------------------------------------------------------------------


class Organiser:
    """A study's file, folder and relay. Raises UsageError: the folder is missing or damaged."""

    def __init__(self, file: str, out: str | None = None, code: StudyCode | None = None):
        self.file = file
        self.folder = study_folder.folder_of(file, out)
        self.queue = QueueFolder(self.folder)
        self.code = code or study_folder.inputs_of(self.folder, file).code
        self.settings = study_folder.load(file, self.code)
        self.relay_url = drafts.relay_of(self.settings)
        # The sites' last known states.
        self.states = read_json_or_none(self.queue.states_file, dict[str, dict[int, SiteState]]) or {}
        # Whether `read_sites` has found older states at the relay.
        self.has_lost_answers = False

    def locked(self) -> contextlib.AbstractContextManager[None]:
        """`QueueFolder.locked`, after a check that the folder is a study's."""
        self.passwords()
        return self.queue.locked()

    def passwords(self) -> dict[str, str]:
        return study_folder.read_passwords(self.folder, self.file)

    @contextlib.contextmanager
    def connected(self) -> Iterator[RelayQueue]:
        """Yield a connection to the relay's queue. Raises UsageError: the relay does not answer."""
        with folder_errors(self.folder):
            relay = RelayQueue(self.relay_url, *study_folder.organiser_login(self.file, str(self.folder)))
        try:
            try:
                relay.index()
            except redis.exceptions.NoPermissionError:
                # The relay's users are out of date.
                self._update_users(relay, Log())
            yield relay
        except redis.RedisError as error:
            with degan_wording(is_leader=True):
                raise UsageError(f"the relay does not answer: {relay.explain(error)}") from None
        finally:
            relay.close()

    def read_sites(self, relay: RelayQueue) -> dict[str, str]:
        """Update `states`, and return the services that are online. Raises UsageError."""
        with folder_errors(self.folder):
            seats = {*seats_of(self.settings), *(seat for one in self.queue.submissions() for seat in one.seats)}
        online, newest = relay.sites(sorted(seats))
        self.has_lost_answers |= any(
            schedule.state_of(newest, seat, number).serial < known.serial
            for seat in newest
            for number, known in self.states.get(seat, {}).items()
        )
        if self.states | newest != self.states:
            self.states |= newest
            with contextlib.suppress(OSError):
                write_atomically(self.queue.states_file, msgspec.json.encode(self.states))
        return online

    def catch_up(self, relay: RelayQueue, log: Log) -> QueueIndex:
        """The folder's index, after adding what the relay and the sites know. Hold the lock. Raises UsageError."""
        self.read_sites(relay)
        acl, invited = relay.rules(), self.passwords()
        # After a change of the run key, a restored folder can read nothing else.
        study_folder.note_withdrawals(self.folder, {*re.findall(rf"~{WITHDRAWN}(\S+)", acl)})
        with folder_errors(self.folder):
            index = catch_up(self.queue, relay, study_folder.identity_of(self.folder), self.states, log)
            if any(one.has_epsilon for one in self.queue.submissions()) and self._has_lost_state(relay):
                # A site that was restored with the relay has no other sign that it may lack charges.
                self.queue.commit(msgspec.structs.replace(index, relay_loss=RelayLoss(index.serial, index.last)))
                index = self.queue.index()
                log.warn(
                    "warning: the relay has lost state; a site that was restored with it now waits for its partners"
                )
        if invited != (passwords := self.passwords()) or not study_folder.has_rules(self.folder, acl):
            known = {*invited, *re.findall(r"user site-(\S+)", acl)}
            seats = ", ".join(sorted(known - passwords.keys())) or "no seat"
            log.warn(
                "warning: the relay's users differed from the study's folder, as after a restore of either, and are "
                f"replaced; locked out until a new invitation: {seats}"
            )
        return index

    def publish(self, relay: RelayQueue, log: Log) -> None:
        """Bring the relay's users and queue up to date with the folder. Raises UsageError."""
        with folder_errors(self.folder):
            index, submitted = self.queue.index(), self.queue.submissions()
            current = [one for one in submitted if one.expires > time.time() and one.number not in index.stopped]
            # A restored folder needs the code of all experiments, and may lack the initial weights of some.
            digests = {one.code for one in submitted}
            digests |= {digest for one in current for digest in (one.weights, one.manifest)}
            files = [path for path in map(self.queue.file, sorted(digests)) if path.is_file()]
            invited = [
                path for path in map(self.queue.file, study_folder.invited_weights(self.folder)) if path.is_file()
            ]
            signed = {one.number: self.queue.signed(one.number) for one in submitted}
            try:
                self._update_users(relay, log)
                if signed_index := self.queue.signed_index():
                    relay.publish(signed_index, signed, files, invited)
                    write_atomically(self.queue.published_file, str(index.serial))
            except redis.RedisError as error:
                fix = f"the change is saved, and degan status {self.file} sends it"
                raise UsageError(f"the relay did not accept the queue: {relay.explain(error)}; {fix}") from None
            try:
                relay.put_files(invited)
            except redis.RedisError as error:
                log.warn(f"warning: the relay lacks the initial weights, so send them yourself: {relay.explain(error)}")

    def _has_lost_state(self, relay: RelayQueue) -> bool:
        """Whether the relay lacks an index or a site's answer that it once had."""
        if self.has_lost_answers or not (published := read_json_or_none(self.queue.published_file, int)):
            return self.has_lost_answers
        # A relay that has just started is still loading its queue.
        deadline = time.monotonic() + SAVE_TIMEOUT_S
        while (signed := relay.index()) is None and time.monotonic() < deadline:
            time.sleep(POLL_S)
        try:
            return signed is None or decode_unverified(signed, QueueIndex).serial < published
        except msgspec.DecodeError:
            # The run key has changed.
            return False

    def _update_users(self, relay: RelayQueue, log: Log) -> None:
        users = study_folder.save(self.settings, self.folder, self.passwords(), log)
        study_folder.update_relay_users(relay.client, users)


def _wait_until_saved(relay: RelayQueue, log: Log) -> None:
    deadline = time.monotonic() + SAVE_TIMEOUT_S
    while not relay.is_saved():
        if time.monotonic() >= deadline:
            log.warn(
                "warning: the relay has not saved the queue, so it is lost at a restart until your next `degan "
                "status`; check the relay's disk, and that it runs this version of degan"
            )
            return
        time.sleep(POLL_S)
