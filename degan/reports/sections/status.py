"""The status line and symptoms at the top of a run's page, and the launcher's log at the end."""

from __future__ import annotations

from dataclasses import replace

from degan.reports.assessment import status_of
from degan.reports.blocks import Alert, Block, Code, Fold
from degan.reports.sections import attendance, faults
from degan.reports.text import many
from degan.storage.runs import state, symptoms
from degan.storage.runs.folder import Run


def line(run: Run) -> list[Block]:
    """The status line, advice for each symptom, and each site's attendance."""
    sentences = [symptom.sentence for symptom in symptoms.of_run(run, run.experiment)]
    status = status_of(run, state.of_run(run))
    if number := len(list(faults.of_the_workers(run))):
        status = replace(status, faults=many(number, "fault"))
    return [status, Alert(sentences) if sentences else None, *attendance.sentences(run)]


def log(run: Run) -> list[Block]:
    """The end of the launcher's log."""
    return [Fold("The end of the log", [Code("\n".join(run.log))])] if run.log else []
