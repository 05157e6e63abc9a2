"""`degan stats`: the organiser asks the sites' services for statistics of their data, and gets a table and a page."""

import contextlib
import time
from collections.abc import Sequence

import msgspec

from degan.errors import UsageError, os_errors
from degan.features.study.kinds import STATS
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import experiments, study_folder
from degan.features.study.relay.relay_queue import FOR_APPROVAL, SiteState
from degan.features.study.stats import messages as statistics
from degan.features.study.stats import statistics_page
from degan.features.study.stats.messages import Statistics, StatsAnswer
from degan.reports.page import write_page
from degan.settings import Experiment
from degan.settings.peers_wording import degan_wording
from degan.utils import console
from degan.utils.logs import Log
from degan.utils.pacing import Pacer
from degan.utils.paths import run_folder
from peers.bus.redis.observer import RunObserver

PAGE, JSON_FILE = "statistics.html", "statistics.json"
POLL_S = 0.5
# The states of a site that may still answer without action by its operator.
PENDING = ("unseen", "accepted", "running")
LOST = "the relay no longer has its answer"


def run(
    file: str,
    log: Log,
    experiment: int | None = None,
    wait_s: float = 600.0,
    code: str | None = None,
    out: str | None = None,
) -> int:
    """Submit a request, wait for the answers, and show them.

    Args:
        experiment: the number of an earlier request, to show with all answers so far; None for a new one.
        wait_s: how long to wait for sites that are online.
        code: custom code that reads the data; None for the code of the invitations, if any.
        out: the folder for the page; None for runs/STUDY-NUMBER-study.

    Raises:
        UsageError: the request cannot be submitted, the relay does not answer, or no site has sent statistics.
    """
    if not wait_s >= 0:
        raise UsageError(f"--wait {wait_s:g}: expected seconds, 0 or more")
    if experiment is not None and code is not None:
        raise UsageError("--code: --experiment shows an earlier request; leave one of them out")
    if experiment is None:
        custom = study_folder.attach(file, code, (), None) if code else None
        statistics.check(organiser.Organiser(file, code=custom).settings)
        (request,) = organiser.submit(file, log, code=code, kind=STATS)
    elif (request := organiser.submission(file, experiment)).kind != STATS:
        raise UsageError(
            f"--experiment {experiment}: this is a training experiment; leave the option out for new statistics"
        )
    settings = organiser.settings_of(file, request.number)

    with degan_wording(is_leader=True):
        states = _wait_for_sites(file, request.number, wait_s, log)
        answers = _read_answers(file, settings, request.seats)
        summary = Statistics.of(request.name, request.seats, answers, states)
    if lost := [seat for seat in request.seats if seat not in answers and states[seat] == LOST]:
        experiments.ask_again(file, {request.number: lost}, log)
    retry_hint = f"degan stats {file} --experiment {request.number} adds later answers"
    if not summary.columns:
        reasons = "; ".join(f"{seat}: {reason}" for seat, reason in summary.missing.items())
        raise UsageError(f"no site has sent statistics ({reasons}); {retry_hint}")

    folder = run_folder(out, f"{settings.name}-study")
    with os_errors(f"cannot create {folder}", "choose another --out"):
        folder.mkdir(parents=True, exist_ok=True)
    write_page(folder / JSON_FILE, msgspec.json.format(msgspec.json.encode(summary)).decode())
    write_page(folder / PAGE, statistics_page.page(summary))
    log.show(statistics_page.text(summary))
    log.show(f"page: {folder / PAGE}" + (f"; {retry_hint}" if summary.missing else ""))
    return console.USAGE_ERROR if lost else 0


def _wait_for_sites(file: str, number: int, wait_s: float, log: Log) -> dict[str, str]:
    """Wait for the sites that are online; returns each seat's state in words."""
    deadline_s = time.monotonic() + wait_s
    awaited: list[str] = []
    pacer = Pacer()
    while True:
        overview = organiser.overview(file)
        sites = overview.of(number).sites
        # While the relay restarts, the same sites are awaited.
        if not overview.why:
            pending = [seat for seat, site in sites.items() if site.state in PENDING and seat in overview.online]
            if pending and pacer.is_due(pending):
                log.log(f"waiting for {', '.join(pending)}")
            awaited = pending
        if not awaited or time.monotonic() >= deadline_s:
            return {seat: _describe_state(site, seat in overview.online) for seat, site in sites.items()}
        time.sleep(POLL_S)


def _describe_state(site: SiteState, is_online: bool) -> str:
    if site.state in PENDING:
        return "it has not answered yet" if is_online else "its service is not online"
    if site.state == "finished":
        return LOST
    if site.reason.startswith(FOR_APPROVAL):
        return f"it waits for its operator's approval of {site.reason.removeprefix(FOR_APPROVAL)}"
    descriptions = {
        "waiting": "it waits for its operator",
        "declined": "it has declined",
        "failed": "it has failed",
    }
    return descriptions.get(site.state, site.state) + (f" ({site.reason})" if site.reason else "")


def _read_answers(file: str, settings: Experiment, seats: Sequence[str]) -> dict[str, StatsAnswer]:
    """Read the sites' answers, by seat. Raises UsageError: the relay does not answer."""
    assert isinstance(settings.peers, list), "a study has a relay"
    access, run_key = study_folder.organiser_login(file)
    with contextlib.closing(RunObserver(settings.name, settings.peers, access, run_key)) as observer:
        statuses = observer.look()
    if all(status.why for status in statuses):
        raise UsageError(f"the relay does not answer: {statuses[0].why}")
    answers = {seat: statistics.decode(status.mark) for seat, status in zip(seats, statuses, strict=True)}
    return {seat: answer for seat, answer in answers.items() if answer is not None}
