"""The status line and symptoms at the top of a run's page, and the launcher's log at the end."""

from collections.abc import Callable
from dataclasses import replace

from degan.reports.assessment import status_of
from degan.reports.blocks import Alert, Block, Code, Fold
from degan.reports.headline import headline
from degan.reports.sections import attendance, exchange, faults
from degan.reports.text import many
from degan.storage.runs import events, losses, resume_command, state
from degan.storage.runs.folder import Run
from degan.utils.spelling import short_list

MAX_WARNINGS = 5


def line(run: Run, censor: Callable[[str], str] = str, is_stored: bool = False) -> list[Block]:
    """The status line, the workers' warnings, advice for each symptom, and each site's attendance; see `hints` too."""
    lost = losses.lost_workers(run)
    sentences = _warnings(run, censor) + [symptom.sentence for symptom in losses.current_symptoms(run, lost)]
    now = state.run_state(run)
    status = status_of(run, now, censor)
    if number := faults.fault_count(run):
        status = replace(status, faults=many(number, "fault"))
    return [
        status,
        headline(run, run.experiment, run.shards) or None,
        exchange.sentence(run),
        Alert(sentences) if sentences else None,
        *attendance.sentences(run),
        *map(_as_note, resume_command.hints(run, now, lost, is_stored)),
    ]


def _as_note(hint: str) -> str:
    purpose, _, command = hint.partition(": ")
    return f"{purpose[:1].upper()}{purpose[1:]}: `{command}`"


def _warnings(run: Run, censor: Callable[[str], str]) -> list[str]:
    """Each recorded warning once, with the workers that issued it."""
    warnings = events.run_warnings(run.folder, run.workers).items()
    lines = [f"Warning of {short_list([*map(run.name_of, workers)])}: {censor(text)}" for text, workers in warnings]
    more = len(lines) - MAX_WARNINGS
    return lines[:MAX_WARNINGS] + ([f"The workers' logs have {many(more, 'more warning')}."] if more > 0 else [])


def log(run: Run) -> list[Block]:
    return [Fold("The end of the log", [Code("\n".join(run.log))])] if run.log else []
