"""One run on this machine from start to end: folder, servers, data, workers, summary, report."""

import dataclasses
import functools
import shlex
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO, Any

import degan.settings
from degan.errors import UsageError, os_errors
from degan.features.script import refused
from degan.features.script.files import summary
from degan.reports.headline import headline
from degan.settings import Experiment, exchange_wording, fitting, relative_paths
from degan.settings.script import with_steps
from degan.storage.runs import environment, events, extension, final_weights, lock, next_command, run_id
from degan.storage.runs.folder import DATA, ENVIRONMENT, read_shards
from degan.utils.console import ISOLATED, USAGE_ERROR
from degan.utils.logs import EVENTS, LOG, WARNING_PREFIX, Log, strip_timestamp
from degan.utils.option_checks import check_not_overridden, no_effect
from launch import processes
from launch.hosts.control import resume_here
from launch.interrupts import Interrupted, Interrupts
from launch.local import pages
from launch.local.dry_run import check_data
from launch.local.fleet import Fleet
from launch.local.folder import RunFolder
from launch.local.plan import LocalPlan, check_folder, format_plan, make, needs_of
from launch.local.servers import Servers
from launch.local.supervise import RunOutcome, Supervisor
from launch.output import Output
from launch.placement import place
from launch.status import table
from launch.status.display import open_display
from launch.status.progress import ProgressBoard


def command(
    servers: str, resume: str | None, is_dry: bool, log: Output, command_line: list[str], **options: Any
) -> int:
    """The `local` command. The remaining options are passed to `launch.local.plan.make`."""
    plan = make(one_server=servers == "one", resume=resume is not None, **options)
    run_id.check(plan.out)
    check_not_overridden(options["overrides"], "peers", "--workers", options["workers"])
    for key, _, value in (override.partition("=") for override in options["overrides"]):
        if key.strip().startswith("security") or (key.strip() == "peers" and "://" in value):
            what = "a URL in --set peers" if key.strip() == "peers" else f"--set {key}"
            raise no_effect(what, "degan local starts its own Redis servers", "use degan worker for yours")
    if is_dry:
        plan = dataclasses.replace(plan, experiment=extension.extend(plan.out, plan.experiment, plan.minutes, log.show))
        check_data(plan.experiment, plan.code, plan.commands, log, plan.out if plan.resume else None)
        log.show(
            "\n".join([format_plan(plan.tasks), *(place(plan.out, plan.experiment).lines() if plan.resume else ())])
        )
        return 0
    return run(plan, log, command_line)


def run(plan: LocalPlan, log: Output, command_line: list[str]) -> int:
    """Start the run, watch it, and log how it ended. No started process is left running.

    Args:
        command_line: the command that the user typed, for the record.

    Returns:
        The exit code: 0, the failed worker's, 3 if a worker ended without its peers, 1 if a worker died, or 128 + n
        after signal n.

    Raises:
        UsageError: the run could not start, or another launcher has locked its folder. The folder is unchanged.
    """
    with lock.held(plan.out, log.warn):
        if plan.experiment.is_script and not plan.resume and refused.starts_again(plan.out):
            log.log(f"the run starts again; the refused one is now in {refused.set_aside(plan.out)}")
        # Another run may have ended there since the plan was made.
        check_folder(plan.out, plan.experiment, plan.resume, plan.minutes)
        if plan.resume:
            plan = dataclasses.replace(plan, experiment=resume_here(plan.out, plan.experiment, log, plan.minutes))
        return _run(plan, log, command_line)


def _run(plan: LocalPlan, log: Output, command_line: list[str]) -> int:
    folder, servers = RunFolder(plan.out), Servers(plan.program)
    fleet = Fleet(plan, folder)
    starts_before, began_s = _last_starts(plan.out), time.time()
    with Interrupts() as interrupts:
        try:
            try:
                _start(plan, folder, servers, fleet, log, interrupts, command_line)
                fleet.start()
            except BaseException:
                fleet.kill()
                servers.stop()
                log.close_log()
                folder.discard()
                raise
            board = ProgressBoard(folder, fleet.workers, plan.experiment.run.steps, plan.experiment)
            with open_display(board, log, plan.limits.plain_every_s) as display:
                outcome = Supervisor(
                    fleet,
                    servers,
                    interrupts,
                    log,
                    plan.limits,
                    display.update,
                    needs_of(plan.experiment).survives_errors,
                    plan.experiment,
                ).run()
        except Interrupted as interrupted:
            log.error(f"{interrupted}; no worker was started")
            return interrupted.exit_code
        finally:
            fleet.kill()
            servers.stop()
        if plan.resume and outcome.exit_code == USAGE_ERROR and _last_starts(plan.out) == starts_before:
            # The workers have refused the resume, so the earlier settings still describe the checkpoints.
            folder.restore(folder.settings.name, relative_paths.FILE)
        report = functools.partial(pages.report, folder.path, log)
        file_lines = summary.of_files(folder.path, plan.experiment, Path.cwd(), began_s)
        return conclude(plan.resume_command, folder.path, board, log, outcome, report, plan.code, file_lines)


def _last_starts(run: Path) -> dict[Path, int]:
    """When each worker last began to train: it then writes the summary of its data."""
    return {path: path.stat().st_mtime_ns for path in run.glob(f"w[0-9]*/{DATA}")}


def _start(
    plan: LocalPlan,
    folder: RunFolder,
    servers: Servers,
    fleet: Fleet,
    log: Log,
    interrupts: Interrupts,
    command_line: list[str],
) -> None:
    folder.open()
    with os_errors(f"cannot write to {folder.path}"):
        folder.track(EVENTS)
        log.log_to(folder.track(LOG))
        log.note(shlex.join(command_line))
        log.record("starting")
        urls = servers.start(folder, plan.servers, plan.port, interrupts)
        log.write("stage", f"{plan.program.kind} {servers.version or ''} at {', '.join(servers.addresses)}")
        folder.write(folder.settings.name, degan.settings.dump(plan.settings_with_urls(urls)))
        if paths := relative_paths.record(plan.experiment, plan.out):
            folder.write(relative_paths.FILE, paths)
        redis = {"kind": plan.program.kind, "path": plan.program.path, "version": servers.version, "urls": urls}
        folder.write(ENVIRONMENT, environment.describe(command_line, redis))
    needs = needs_of(plan.experiment)
    if not needs.why_unchecked:
        _prepare_data(plan, fleet, log, interrupts)
    for line in needs.data_notices:
        log.log(line)
    log_start(log, plan.experiment, plan.resume, folder.path)
    log.record_resume(plan.resume_command, folder.path)


def log_start(log: Log, settings: Experiment, resume: bool, folder: Path) -> None:
    workers = settings.places
    if settings.recipe:
        log.note(fitting.describe(settings, resume))
        log.log(exchange_wording.describe(settings))
    if resume and settings.init_from:
        log.log("the run continues from its own checkpoints; init_from gave only its initial weights")
    verb = "resume" if resume else "start"
    log.log(f"1 worker {verb}s in {folder}" if workers == 1 else f"{workers} workers {verb} in {folder}")
    log.log(next_command.to_watch(folder))
    log.record("started")


def _prepare_data(plan: LocalPlan, fleet: Fleet, log: Log, interrupts: Interrupts) -> None:
    """Prepare the data and the metrics' classifier, once for all workers, before the first worker starts."""
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        process = fleet.prepare(output, errors)
        offset = 0

        def tick() -> bool:
            nonlocal offset
            offset = _log_new_lines(output, offset, log)
            return interrupts.count > 0

        ended = processes.wait(process, plan.limits.prepare_s, tick)
        tick()
        interrupts.check()
        if not ended:
            raise UsageError(f"preparing the data took longer than {plan.limits.prepare_s:.0f} s and was stopped")
        lines = processes.output_lines(errors)
    if process.returncode != 0:
        raise processes.failure("preparing the data", process.returncode, lines)
    if lines:
        log.note("\n".join(lines))


def _log_new_lines(output: IO[bytes], offset: int, log: Log) -> int:
    """Log the complete lines from byte `offset` on, and return the offset for the next call."""
    data = processes.read_output(output, offset)
    complete = data[: data.rfind(b"\n") + 1]
    for text in complete.decode("utf-8", "replace").splitlines():
        log.write("warning" if text.startswith(WARNING_PREFIX) else "stage", text.removeprefix(WARNING_PREFIX))
    return offset + len(complete)


def _log_warnings(folder: Path, workers: list[int], log: Log, max_warnings: int = 20) -> None:
    """Show each recorded warning once, with the workers that issued it."""
    workers_by_warning = events.run_warnings(folder, workers)
    for text, numbers in list(workers_by_warning.items())[:max_warnings]:
        log.warn(f"warning of {', '.join(f'w{number}' for number in numbers)}: {text}")
    if len(workers_by_warning) > max_warnings:
        log.warn(f"{len(workers_by_warning) - max_warnings} more warnings are in {folder}/w*/{LOG}")


def conclude(
    resume_command: str,
    folder: Path,
    board: ProgressBoard,
    log: Log,
    outcome: RunOutcome,
    report: Callable[[], None],
    code: str | None = None,
    file_lines: Sequence[str] = (),
) -> int:
    """Log the summary, the report and the next command, then the isolated workers and the error; returns the exit code.

    Args:
        report: writes and logs the report.
        code: the run's `--code`.
        file_lines: the warnings on a script's files.
    """
    board.update()
    settings = board.rows[0].settings
    if sentence := headline(board.records, settings, read_shards(folder, {})):
        log.log(sentence)
    log.log(table.format_table(board.rows))
    if settings is not None and (ended := max(row.ended or 0 for row in board.rows)):
        rules = settings.run.stopping_rules
        log.log(
            f"the run has ended early, at step {ended:,} ({rules}); to train further, start a new run with init_from"
        )
    elif (
        settings is not None
        and settings.run.budget
        and board.rows[0].record.step == board.rows[0].total < settings.run.steps
    ):
        log.log(f"the budget is spent ({settings.run.stopping_rules})")
    if cost := table.traffic_summary(board):
        log.log(cost)
    if devices := environment.add_devices(folder):
        log.log(f"device: {devices}")
    report()
    _log_warnings(folder, [row.worker for row in board.rows], log)
    if settings is not None and settings.is_script:
        for text in file_lines:
            log.warn(text)
        for text in summary.of_models(folder, with_steps(settings, board.rows[0].total)):
            log.log(text)
    # After `degan stop` all workers end with exit code 0, before the last step.
    ends = {end.name for row in board.rows if (end := events.worker_end_event(folder / f"w{row.worker}"))}
    is_stopped = outcome.failed is None and "stopped" in ends
    rows = [row for row in board.rows if any(worker.number == row.worker for worker in outcome.alone)]
    has_result = outcome.exit_code == 0 or (
        outcome.failed is None and any(row.record.step == row.total for row in board.rows)
    )
    have_all_died = outcome.failed is None and not has_result and "finished" not in ends
    if (
        outcome.exit_code > 128
        or is_stopped
        or have_all_died
        or any((row.record.step or 0) < row.total for row in rows)
    ):
        log.log(next_command.to_resume(folder, resume_command))
    elif has_result and settings:
        longer = next_command.to_extend(folder, settings, resume_command.removesuffix(" latest"))
        for line in filter(None, [longer, next_command.after_finish(folder, settings, code)]):
            log.log(line)
    for worker in outcome.alone:
        end = events.worker_end_event(worker.log.parent)
        reason = end.why if end and end.why else strip_timestamp("".join(worker.last_lines()[-1:]))
        log.error(f"worker {worker.number} ended without its peers (exit code {outcome.exit_code}): {reason}")
    failed = outcome.failed
    if failed is not None:
        reason = "".join(f"\n  {text}" for text in failed.last_lines())
        how = failed.describe_exit()
        log.error(f"worker {failed.number} failed ({how}); the end of its log {failed.log}:{reason}")
    if difference := final_weights.disagreement(folder):
        log.error(difference)
    return outcome.exit_code or (ISOLATED if difference else 0)
