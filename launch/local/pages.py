"""Writes the report page after a run or sweep. This may be slow or fail, without affecting the results."""

import traceback
from collections.abc import Callable, Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.features.verdict.report_section import log_verdicts
from degan.reports.pages import compare_page, run_page
from degan.storage.runs import next_command
from degan.storage.runs.folder import METRICS, STATS
from degan.utils.logs import Log
from launch.interrupts import Interrupted, raise_on_signal


def report(folder: Path, log: Log) -> None:
    """Write the report of a run that has results, and log its path, the newest samples and the verdict."""
    results = [folder / METRICS, *folder.glob(f"w*/{STATS}")]
    if any(file.is_file() and file.stat().st_size for file in results):
        if line := next_command.newest_samples(folder):
            log.log(line)
        why = _try_write(lambda: run_page.write_report(folder), log)
        log.log(f"cannot write the report: {why}" if why else f"report: {folder / 'report.html'}")
        log_verdicts(folder, log)


def compare(folders: Sequence[Path], page: Path, log: Log) -> None:
    log.write("stage", f"comparing {len(folders)} runs; Ctrl-C skips the comparison")
    why = _try_write(lambda: compare_page.write_comparison(folders, page), log)
    retry_hint = "the same command with --resume tries again"
    log.log(f"cannot write the comparison: {why}; {retry_hint}" if why else f"compared on {page}")


def _try_write(write: Callable[[], object], log: Log) -> str:
    """Write a page, and return the reason if that fails; else ""."""
    try:
        with raise_on_signal():
            write()
    except (Interrupted, UsageError, OSError) as error:
        return str(error)
    except Exception as error:
        log.note(traceback.format_exc())
        return traceback.format_exception_only(error)[0].splitlines()[0]
    return ""
