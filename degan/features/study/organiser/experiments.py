"""Snapshots of a study's submitted experiments, for `status`, `report`, `compare` and the dashboard."""

import shutil
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from degan.assemble_outgoing import outgoing_of
from degan.errors import UsageError
from degan.features.study import invitation
from degan.features.study.kinds import TRAIN
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import study_folder
from degan.features.study.organiser.commands import ExperimentProgress
from degan.features.study.organiser.study_mirror import StudyMirror
from degan.features.study.reports.comparison import StudyComparison, SubmittedExperiment
from degan.features.study.reports.results import Results
from degan.features.study.status.study_run import StudyRun, run_of
from degan.features.study.submission import Submission
from degan.settings import Experiment
from degan.storage.runs import polled
from degan.storage.runs.folder import SETTINGS, read_run
from degan.utils.logs import Log
from degan.utils.paths import run_folder

# In the folder of a submitted experiment's report: the digest of its request.
REQUEST = "request.txt"


def has_begun(progress: ExperimentProgress) -> bool:
    """Whether any site may have published records. An offline site is listed as accepted, even during training."""
    has_run = any(site.has_begun or site.state in ("running", "finished", "failed") for site in progress.sites.values())
    return has_run or any(site.state == "accepted" and site.reason for site in progress.sites.values())


def snapshot(file: str, progress: ExperimentProgress, settings: Experiment) -> dict[str, Any]:
    """Take a snapshot of the relay, and add each site's `service`: fields of its `SiteState`."""
    (result,) = StudyRun(file, settings).looks()
    for worker in result["workers"]:
        site = progress.sites[worker["site"]]
        worker["service"] = {"state": site.state, "reason": site.reason}
        if site.is_lost:
            worker["service"]["is_lost"] = True
        if site.contributors and site.state in ("running", "finished"):
            worker["service"]["contributors"] = list(site.contributors)
    return result


def has_records(look: Mapping[str, Any]) -> bool:
    return any(one["state"] not in ("missing", "no answer") for one in look["workers"])


def digests_of(file: str, number: int) -> dict[str, str]:
    return study_folder.digests(organiser.inputs_of(file, number))


def is_report_of(folder: Path, settings: Experiment) -> bool:
    """Whether a folder holds a report of the study with these settings."""
    return (folder / polled.FILE).is_file() and invitation.study_of(folder / SETTINGS) == settings.security.study


def is_of_another_request(folder: Path, submission: Submission) -> bool:
    """Whether a folder holds the report of an experiment that has had the same number."""
    return (folder / REQUEST).is_file() and (folder / REQUEST).read_text() != submission.digest


def awaited_sites(progress: ExperimentProgress, results: Results) -> list[str]:
    """The sites that have finished, and whose results are not among these."""
    has_reports = outgoing_of(results.settings).sends("report")
    ended = [site for site in results.study.sites if site.state in ("finished", polled.OTHER_MODEL)]
    arrived = {site.name for site in ended if site.report or not has_reports}
    finished = {seat: site for seat, site in progress.sites.items() if site.state == "finished" and seat not in arrived}
    # A site that has lost its folder sends nothing until its backup is restored.
    return [seat for seat, site in finished.items() if not (site.is_lost and arrived)]


def ask_again(file: str, awaited: Mapping[int, Sequence[str]], log: Log) -> None:
    """Ask for the results of these experiments, and name the sites that must send them. Raises UsageError."""
    organiser.request_results(file, awaited)
    online = organiser.overview(file).online
    for number, seats in awaited.items():
        names = ", ".join(seat if seat in online else f"{seat} (offline)" for seat in seats)
        log.warn(
            f"experiment {number}: waiting for {names} to send results that the relay no longer has; a site does that "
            "when it is idle, so repeat this command then"
        )


def read_results(progress: ExperimentProgress, folder: Path) -> SubmittedExperiment:
    results = Results.of(read_run(folder, with_images=False))
    if results is None:
        raise UsageError(f"{folder} has no readable {SETTINGS} or {polled.FILE}; remove the folder and repeat")
    return SubmittedExperiment(progress.submission.number, progress.state, results)


def comparison(file: str, numbers: list[int]) -> StudyComparison:
    """The current results of these experiments, or of all, without writing into the organiser's folders.

    Raises:
        UsageError: there is no such experiment, or the relay does not answer.
    """
    if not organiser.has_queue(file):
        raise UsageError(
            f"{file}: expected run folders, or the file of a study with submitted experiments; see degan submit"
        )
    matching = selected(file, numbers)
    experiments = []
    awaited = {}
    with tempfile.TemporaryDirectory(prefix="degan-") as home:
        for progress in matching:
            number = progress.submission.number
            settings = organiser.settings_of(file, number)
            folder = Path(home) / settings.name
            mirror = StudyMirror(folder, settings, digests_of(file, number))
            restore_site_reports(progress.submission, settings, folder)
            mirror.note(snapshot(file, progress, settings))
            experiments.append(read_results(progress, folder))
            if seats := awaited_sites(progress, experiments[-1].results):
                awaited[number] = seats
    if awaited:
        ask_again(file, awaited, Log())
    return StudyComparison(run_of(file).settings.name, experiments)


def selected(file: str, numbers: list[int]) -> list[ExperimentProgress]:
    """Return the training experiments with these numbers, or all if `numbers` is empty.

    Raises:
        UsageError: a number is not that of a training experiment, there is none, or the relay does not answer.
    """
    for number in numbers:
        if (kind := organiser.submission(file, number).kind) != TRAIN:
            raise UsageError(
                f"--experiment {number}: expected a training, but it is a degan {kind} request; choose another"
            )
    overview = organiser.overview(file)
    if overview.why:
        raise UsageError(overview.why)
    trainings = [one for one in overview.experiments if one.submission.kind == TRAIN]
    matching = [one for one in trainings if not numbers or one.submission.number in numbers]
    if not matching:
        raise UsageError(f"{file}: no training has been submitted yet; see degan submit")
    return matching


def restore_site_reports(submission: Submission, settings: Experiment, folder: Path) -> None:
    """Seed a temporary folder with the site reports stored by the organiser, which the relay may have lost."""
    stored = run_folder(None, f"{settings.name}-study")
    if is_report_of(stored, settings) and not is_of_another_request(stored, submission):
        shutil.copyfile(stored / polled.FILE, folder / polled.FILE)
