"""The HTML report of a run: its state and results at the top, and the details in the sections below.

A section is a function from a run to blocks, and is empty if the records lack its keys. A new mode or metric thus
gets its section through its keys; no page checks a mode's name.
"""

import dataclasses
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from markupsafe import Markup

from degan.assemble_outgoing import outgoing_of
from degan.features.attack import report_section as attacks
from degan.features.cellular import report_section as cells
from degan.features.one_shot import report_section as students
from degan.features.privacy import report_section as privacy
from degan.features.study.reports import page as study
from degan.features.study.reports.results import Results
from degan.features.verdict import report_section as verdict
from degan.outgoing import site_files
from degan.outgoing.vocabulary import Vocabulary
from degan.reports.blocks import Block
from degan.reports.labels import Labels
from degan.reports.page import render, render_blocks, write_page
from degan.reports.sections import (
    classes,
    curves,
    data,
    exchange,
    faults,
    network,
    realism,
    samples,
    settings,
    status,
    workers,
)
from degan.reports.text import join_dotted, many
from degan.storage.runs import state
from degan.storage.runs.folder import Run, last_write_s, read_run
from degan.utils.atomic import PRIVATE


def _study_section(section: Callable[[Results], list[Block]]) -> Callable[[Run], list[Block]]:
    """Wrap a section so that it appears only for the folder of a study's organiser."""
    return lambda run: [] if (results := Results.of(run)) is None else section(results)


SECTIONS: dict[str, Callable[[Run], list[Block]]] = {
    # The top of the page.
    "state": status.line,
    **{name: _study_section(section) for name, section in study.SECTIONS.items()},
    "samples": samples.sample_slider,
    "verdict": lambda run: [*verdict.advice(run), *verdict.summary(run), *verdict.across_sites(run)],
    "confusion": classes.confusion,
    "classes": classes.accuracies,
    "quality": lambda run: [*realism.section(run), *exchange.diagram(run), *curves.quality(run), *realism.command(run)],
    # The rest.
    "by-class": lambda run: [*classes.utilities(run), *classes.other_confusions(run), *verdict.by_class(run)],
    "workers": workers.section,
    "bytes": network.traffic,
    "faults": faults.section,
    "network": network.charts,
    "training": curves.training,
    "pictures": samples.worker_samples,
    "nearest": samples.nearest,
    "cells": cells.section,
    "students": students.section,
    "attacks": attacks.section,
    "privacy": lambda run: privacy.section(run, outgoing_of),
    "data": data.section,
    "settings": settings.section,
    "log": status.log,
}


def study_page(run: Run) -> str:
    """Render the organiser's report. It omits the statistics sections, because this folder has only the last record."""
    parts = render_sections(run, [*study.SECTIONS, "privacy", "settings"])
    return render_report(run, parts, last_write_s(run.folder))


def run_page(run: Run, shows_reals: bool = False) -> str:
    """Render the page. The user's real images are included only on request, because the file is meant to be shared."""
    if shows_reals or not samples.has_private_reals(run):
        parts = render_sections(run) | {"state": render_blocks(status.line(run, is_stored=True))}
    else:
        parts = render_sections(samples.without_reals(run)) | {"nearest": render_blocks(samples.left_out(run))}
        parts |= _without_names(run)
    parts = {name: html for name, html in parts.items() if html}
    run_state = state.run_state(run)
    # The file is not updated while the run continues.
    return render_report(run, parts, run_state.changed_s if run_state.name == "running" else None)


def _without_names(run: Run) -> dict[str, Markup]:
    """The sections that quote the workers, with counts instead of the names of files and patients."""
    words = Vocabulary(run.settings, [str(run.folder), *map(run.name_of, run.workers)])
    summaries = {worker: site_files.without_names(record, words) for worker, record in run.data.items()}
    shared = dataclasses.replace(run, data=summaries, log=words.censor_log("\n".join(run.log)).splitlines())
    sections = {"state": status.line(run, words.censor, is_stored=True), "data": data.section(shared)}
    sections["log"] = status.log(shared)
    sections["faults"] = faults.section(run, words.censor)
    return {name: render_blocks(blocks) for name, blocks in sections.items()}


def render_report(run: Run, parts: dict[str, Markup], as_of_s: float | None = None) -> str:
    as_of = "" if as_of_s is None else time.strftime("as of %Y-%m-%d %H:%M", time.localtime(as_of_s))
    dated = join_dotted(subtitle(run), as_of)
    return render("report.html", title=title(run), command="degan report", subtitle=dated, parts=parts)


def render_sections(run: Run, names: Iterable[str] = SECTIONS) -> dict[str, Markup]:
    """Render the sections by name; "" for those that this run does not have."""
    return {name: render_blocks(SECTIONS[name](run)) for name in names}


def title(run: Run) -> str:
    """The name of the folder, because several runs share an experiment. A study has one run of each."""
    is_study = run.polled is not None or (run.experiment is not None and run.experiment.security.study is not None)
    return run.name if is_study else run.folder.resolve().name


def subtitle(run: Run) -> str:
    """The experiment if the title is another name, and what it trains."""
    return join_dotted("" if run.name == title(run) else run.name, _description(run))


def _description(run: Run) -> str:
    """The mode, the networks, the data, the loss, the workers and the seed."""
    experiment = run.experiment
    size = many(run.size, Labels.of(experiment).worker) + (f" ({run.seen} in this folder)" if run.absent else "")
    if run.polled is not None:
        size = many(run.size, "site")
    if experiment is None:
        return size
    if experiment.is_script:
        return join_dotted(run.mode, "script", size)
    network = experiment.model or experiment.classifier
    name = str(network.__struct_config__.tag) if network else ""
    if experiment.model is not None:
        loss = str(experiment.loss)
    elif name in ("own", "task"):
        # Custom code may have its own loss.
        loss = ""
    else:
        loss = "mean square error" if name == "matrix_factorisation" else "cross entropy"
    return join_dotted(run.mode, name, experiment.data.name, loss, size, f"seed {experiment.seed}")


def write_report(run: Path, shows_reals: bool = False) -> Path:
    """Write `run`/report.html from the files of the folder, and return its path.

    The run may still be in progress or have died; missing parts are left out. The organiser's folder of a study also
    gets the files for a paper. For `shows_reals`, see `run_page`.

    Raises:
        UsageError: `run` is not a run folder, or cannot be written to.
    """
    path = Path(run) / "report.html"
    loaded = read_run(Path(run))
    if (results := Results.of(loaded)) is None:
        write_page(path, run_page(loaded, shows_reals), PRIVATE if shows_reals else None)
    else:
        study.write_files(results)
        write_page(path, study_page(loaded))
    return path
