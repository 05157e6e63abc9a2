"""`degan report study.yaml`: writes the organiser's folder of a study, with its page, tables and final model."""

import functools
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from degan.assemble_outgoing import outgoing_of
from degan.errors import UsageError
from degan.features.study.kinds import TRAIN
from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import earlier, experiments, study_folder
from degan.features.study.organiser.commands import ExperimentProgress
from degan.features.study.organiser.study_mirror import StudyMirror
from degan.features.study.records import sites
from degan.features.study.reports import study_table
from degan.features.study.reports.comparison import StudyComparison, number_ranges
from degan.features.study.service.run_keys import MAX_KEPT_MODELS
from degan.features.study.status.study_run import StudyRun
from degan.features.study.study_code import StudyCode
from degan.features.study.submission import Submission
from degan.reports.pages.run_page import write_report
from degan.settings import Experiment
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.one_shot import OneShot
from degan.storage.runs import choice, polled, provenance
from degan.storage.runs.folder import SETTINGS, read_run
from degan.utils import console
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log
from degan.utils.paths import run_folder
from launch import processes
from launch.status import remote


def write(file: str, out: str | None, log: Log, numbers: Sequence[int] = ()) -> int:
    """Write or update the folders from the sites' records at the relay; returns the exit code.

    Args:
        out: the output folder of a single experiment; for several experiments, the parent of their folders.
        numbers: the submitted experiments to report; by default all.

    Raises:
        UsageError: the study's folder is not next to the file, the relay does not answer, `out` holds something else,
            or the sites disagree on the final model.
    """
    study = study_folder.folder_of(file, None)
    settings = study_folder.organiser_settings(file)
    if settings is None:
        raise UsageError(
            f"{file}: expected a run folder, or the file of a study with its folder {study.name} beside it"
        )
    if len(numbers) == 1:
        return _write_one(file, numbers[0], out, log)
    if numbers or (organiser.has_queue(file) and any(one.kind == TRAIN for one in organiser.submissions(file))):
        return _write_many(file, settings, numbers, out, log)
    return _write_joined(file, settings, run_folder(out, f"{settings.name}-study"), log)


def _write_joined(file: str, settings: Experiment, folder: Path, log: Log) -> int:
    """Report on the experiment in the study's file, which sites train with `degan join`."""
    _check_folder(folder, settings)
    (snapshot,) = StudyRun(file, settings).looks()
    inputs = study_folder.inputs_of(study_folder.folder_of(file, None), file)
    fetch = functools.partial(_fetch_model, file, inputs.code, folder)
    return update(folder, settings, study_folder.digests(inputs), _require_reachable(snapshot), fetch, log)


def _write_one(file: str, number: int, out: str | None, log: Log) -> int:
    (progress,) = experiments.selected(file, [number])
    folder = run_folder(out, f"{progress.submission.name}-study")
    lacks_model = _write_submitted(file, progress, folder, log)
    holders = [seat for seat, site in progress.sites.items() if site.state == "finished" and lacks_model]
    if awaited := experiments.awaited_sites(progress, experiments.read_results(progress, folder).results) or holders:
        experiments.ask_again(file, {number: awaited}, log)
    return console.USAGE_ERROR if awaited or lacks_model else 0


def _write_many(file: str, settings: Experiment, numbers: Sequence[int], out: str | None, log: Log) -> int:
    """Write a folder for each experiment that has begun, and a folder with their comparison."""
    parent = run_folder(None, settings.name).parent if out is None else run_folder(out, settings.name)
    if (parent / SETTINGS).exists():
        raise UsageError(f"{parent} holds one run, but the study has several experiments; choose another --out")
    selected = experiments.selected(file, list(numbers))
    code = 0
    if not numbers and experiments.has_records(next(StudyRun(file, settings).looks())):
        log.show("the experiment that sites have trained with degan join:")
        try:
            code = _write_joined(file, settings, parent / f"{settings.name}-study", log)
        except UsageError as error:
            log.error(f"error: {error}")
            code = console.USAGE_ERROR

    begun = [one for one in selected if experiments.has_begun(one)]
    # Each attempt to fetch a model starts a process, and the relay keeps only the newest models.
    evicted = [one for one in begun if one.state == "finished"][:-MAX_KEPT_MODELS]
    reported = []
    lacking = []
    awaited = {}
    for progress in begun:
        number = progress.submission.number
        folder = parent / f"{progress.submission.name}-study"
        try:
            if _write_submitted(file, progress, folder, log, is_brief=True, may_fetch=progress not in evicted):
                lacking.append(number)
        except UsageError as error:
            log.error(f"error: experiment {number}: {error}")
            code = console.USAGE_ERROR
        else:
            reported.append(experiments.read_results(progress, folder))
            if seats := experiments.awaited_sites(progress, reported[-1].results):
                awaited[number] = seats

    if reported:
        comparison = StudyComparison(settings.name, reported)
        page = comparison.write(parent / f"{settings.name}-experiments")
        log.show(f"\n{comparison.markdown()}\n\ncomparison: {page}, with its tables beside it")
    if waiting := [one.submission.number for one in selected if one not in begun]:
        names = ", ".join(dict.fromkeys(seat for one in selected if one not in begun for seat in one.waits))
        why = f"waiting for {names}; " if names else ""
        log.show(f"no site has reported a start of {number_ranges(waiting)}; {why}degan status {file} says why")
    if lacking:
        log.show(
            f"no final model was fetched for {number_ranges(lacking)}; add --experiment N to ask the sites for one"
        )
    if awaited:
        experiments.ask_again(file, awaited, log)
    return console.USAGE_ERROR if awaited else code


def _write_submitted(
    file: str, progress: ExperimentProgress, folder: Path, log: Log, is_brief: bool = False, may_fetch: bool = True
) -> int:
    number = progress.submission.number
    settings = organiser.settings_of(file, number)
    inputs = organiser.inputs_of(file, number)
    _check_folder(folder, settings)
    snapshot = _require_reachable(experiments.snapshot(file, progress, settings))
    if experiments.is_of_another_request(folder, progress.submission):
        log.log(f"another experiment has had the number {number}; its results are in {earlier.archive_all(folder)}")
    fetch = functools.partial(_fetch_model, file, inputs.code, folder) if may_fetch else lambda: None
    code = update(folder, settings, study_folder.digests(inputs), snapshot, fetch, log, is_brief)
    write_atomically(folder / experiments.REQUEST, progress.submission.digest)
    if progress.state == "stopped" and experiments.has_begun(progress):
        _fetch_stopped(file, progress.submission, settings, inputs.code, folder, log)
    return code


def _fetch_stopped(
    file: str, submitted: Submission, settings: Experiment, code: StudyCode | None, folder: Path, log: Log
) -> None:
    """Fetch the newest model that a site offers of a stopped training, or else ask for one."""
    run = folder / provenance.STOPPED
    offer = organiser.stopped_model(file, submitted)
    if offer and offer[0] not in [int(model.name) for model in earlier.models_in(run)]:
        _fetch_model(file, code, folder, ["--stopped", *map(str, offer)])
    if models := earlier.models_in(run):
        log.show(f"model at the stop: {models[-1]}; degan export {run} and similar commands use it")
    elif provenance.has_one_model(settings) and not settings.has_epsilon and settings.bus.keep_result_h:
        organiser.request_results(file, [submitted.number])
        log.show(f"experiment {submitted.number}: its sites offer their checkpoints when idle; repeat this then")


def _check_folder(folder: Path, settings: Experiment) -> None:
    is_used = folder.exists() and (not folder.is_dir() or any(folder.iterdir()))
    if is_used and not experiments.is_report_of(folder, settings):
        raise UsageError(f"{folder} holds something other than the report of this study; choose another --out")


def _require_reachable(snapshot: dict[str, Any]) -> dict[str, Any]:
    if remote.is_unreachable(snapshot):
        raise UsageError(f"the relay does not answer: {snapshot['workers'][0]['why']}; check that it runs")
    return snapshot


def update(
    folder: Path,
    settings: Experiment,
    digests: Mapping[str, str],
    look: Mapping[str, Any],
    fetch_model: Callable[[], object],
    log: Log,
    is_brief: bool = False,
) -> int:
    """Bring the folder up to date with a snapshot of the relay; returns the exit code.

    Afterwards the folder has no result and no model of another experiment, and no model that the sites do not agree on.

    Args:
        digests: see `degan.features.study.records.sites.Study`.
        fetch_model: runs `degan.features.study.organiser.fetch_result.fetch`, and prints the cause if that fails.
        is_brief: print only the page's path and warnings.

    Raises:
        UsageError: the sites' final models differ, and none has a majority. The page is written first.
    """
    if earlier.has_other_experiment(folder, settings, digests):
        log.log(f"the settings or the code have changed; the earlier results are in {earlier.archive_all(folder)}")
    StudyMirror(folder, settings, digests).note(look)
    study = sites.read(folder) or sites.Study([])

    outcome = _Outcome.of(folder, settings, study)
    _archive_outdated_models(folder, settings, outcome, log)
    if outcome.expects_model and not outcome.is_disputed and not _is_settled(outcome):
        fetch_model()

    page = write_report(folder)
    if is_brief:
        log.show(f"report: {page}")
    else:
        log.show(study_table.build_table(study, read_run(folder), settings).markdown())
        log.show(f"report: {page}, with its methods, figures and table ({', '.join(study_table.FILES)}) beside it")

    _check_agreement(settings, outcome, log)
    if not is_brief and not settings.run.evaluate_only:
        _show_models(folder, settings, study, outcome, log)
    return console.USAGE_ERROR if outcome.expects_model and not outcome.model.exists() else 0


class _Outcome(NamedTuple):
    """What the sites' records say about an experiment's models.

    Attributes:
        votes, best_votes: the sites' votes on the final model, and on that of the best round.
        model, best: where these models are stored once they are fetched; `best` is None without a best round.
        is_finished: whether any site has finished.
        has_restarted: whether sites have begun and none has finished, so that any stored model is outdated.
        has_model: whether these settings give the organiser a final model.
        is_disputed: whether the sites should have the same model, and none has a majority.
    """

    votes: provenance.Vote
    best_votes: provenance.Vote
    model: Path
    best: Path | None
    is_finished: bool
    has_restarted: bool
    has_model: bool
    is_disputed: bool

    @classmethod
    def of(cls, folder: Path, settings: Experiment, study: sites.Study) -> _Outcome:
        votes = sites.vote(study.sites)
        best_votes = sites.vote(study.sites, provenance.BEST)
        model = folder / "w0" / "checkpoints" / f"{sites.final_step(study.sites, settings):06d}"
        is_finished = any(site.state in ("finished", polled.OTHER_MODEL) for site in study.sites)
        return cls(
            votes=votes,
            best_votes=best_votes,
            model=model,
            best=model.with_name(f"{best_votes.step:06d}") if best_votes.step else None,
            is_finished=is_finished,
            has_restarted=not is_finished and any(site.provenance for site in study.sites),
            has_model=sites.is_mixed_by_organiser(settings) or outgoing_of(settings).sends("final"),
            is_disputed=provenance.has_one_model(settings) and bool(votes.seats) and votes.agreed is None,
        )

    @property
    def expects_model(self) -> bool:
        return self.is_finished and self.has_model


def _archive_outdated_models(folder: Path, settings: Experiment, outcome: _Outcome, log: Log) -> None:
    for stored in earlier.models_in(folder):
        weights = _weights_digest(stored)
        votes = outcome.votes if stored == outcome.model else outcome.best_votes
        is_of_other_step = stored not in (outcome.model, outcome.best)
        is_rejected = is_of_other_step or (bool(weights) and not votes.accepts(settings, weights))
        if outcome.has_restarted or (outcome.votes.seats and is_rejected):
            archived = earlier.archive_model(folder, stored)
            log.log(f"the stored model is no longer the sites' result; it is in {archived}")


def _is_settled(outcome: _Outcome) -> bool:
    """Whether the folder already has the majority's final model, and its best one."""
    agreed = outcome.votes.agreed
    # Without a majority, fetch again: each site that finishes may change the chosen model, or extend a mixture.
    if agreed is None or _weights_digest(outcome.model) != agreed[0].weights:
        return False
    stored_best_step = choice.from_checkpoint(earlier.manifest_of(outcome.model).get("values", {})).best
    return stored_best_step == outcome.best_votes.step and (outcome.best is None or outcome.best.exists())


def _check_agreement(settings: Experiment, outcome: _Outcome, log: Log) -> None:
    """Warn if the sites' final models differ. Raises UsageError: none of them has a majority."""
    votes = outcome.votes
    if outcome.is_disputed:
        raise UsageError(
            f"the sites' final models differ, and none has a majority ({votes}); ask a site with a wrong model to "
            "move its last checkpoint away and repeat its command, or remove it from peers.seats"
        )
    if provenance.has_one_model(settings) and len(votes.seats) > 1:
        log.warn(f"warning: the sites' final models differ ({votes}); the majority's model counts")


def _show_models(folder: Path, settings: Experiment, study: sites.Study, outcome: _Outcome, log: Log) -> None:
    """Say where the models are, or why there is none."""
    if outcome.model.exists():
        log.show(f"final model: {outcome.model}; degan export {folder} and similar commands use it")
        if outcome.best is not None and outcome.best.exists():
            which = f"{settings.unit} {outcome.best_votes.step:,}"
            log.show(f"best model on the sites' validation data: that of {which}; add --best to use it")
    elif not outcome.has_model:
        log.show(f"no final model: {_why_no_model(settings)}; ask a site for its run folder, or take a seat")
    elif not outcome.is_finished:
        seats = ", ".join(site.name for site in study.sites)
        log.show(f"the relay has no final model; waiting for {seats} to finish, or to send their results again")


def _weights_digest(model: Path) -> str:
    """The digest of a fetched model; "" if its manifest has none, as for a mixture."""
    return str(earlier.manifest_of(model).get("values", {}).get(provenance.WEIGHTS_KEY, ""))


def _why_no_model(settings: Experiment) -> str:
    if isinstance(settings.mode, Cellular) and settings.mode.neighbourhood == "none":
        return "with mode.neighbourhood: none no network leaves a site"
    if isinstance(settings.mode, OneShot) and settings.mode.student.own_data:
        return "with mode.student.own_data each site ends with its own student"
    if not settings.bus.keep_result_h:
        return "with bus.keep_result_h: 0 the sites leave none at the relay"
    return "in this mode the sites leave none at the relay"


def _fetch_model(file: str, code: StudyCode | None, folder: Path, more: Sequence[str] = ()) -> None:
    """Fetch the model in a subprocess, which prints the cause if it fails."""
    with tempfile.TemporaryDirectory(prefix="degan-") as secrets:
        study_folder.write_reader_secrets(file, Path(secrets))
        words = [str(folder), "--set", f"security.folder={secrets}", *more]
        if code is not None:
            words += ["--code", code.unpack(folder, "code")]
        processes.start(
            [sys.executable, "-m", "degan.features.study.organiser.fetch_result", *words], None, None
        ).wait()
