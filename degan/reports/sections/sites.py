"""The sites of a study, on the pages of its leader."""

from __future__ import annotations

from collections import Counter

from degan.reports import study_table
from degan.reports.blocks import Block, Cell, Files, Table
from degan.reports.sections.verdict import TONES
from degan.storage.runs import sites
from degan.storage.runs.folder import Run


def table(run: Run) -> list[Block]:
    """Who is there, how far, and with which result."""
    if run.study is None or run.experiment is None:
        return []
    found = study_table.of(run.study, run, run.experiment)
    rows = [[Cell(text, css=TONES.get(text, "")) for text in row] for row in found.texts()]
    states = Counter(site.state for site in run.study.sites)
    title = "Sites: " + ", ".join(f"{number} {state}" for state, number in states.most_common())
    return [Table(found.head, rows, title, found.caption)]


def provenance(run: Run) -> list[Block]:
    """What a paper cites beside the table: the study's identity, and the digests of what it started from."""
    if run.study is None or run.experiment is None:
        return []
    model = f"w0/checkpoints/{sites.final_step(run.study.sites, run.experiment):06d}"
    rows = [
        ["identity", run.experiment.security.study or ""],
        *([["digest of the settings and the code", run.study.experiment]] if run.study.experiment else []),
        *([f"SHA-256 of {name}", digest] for name, digest in run.study.digests.items()),
        ["final model", model if (run.folder / model).is_dir() else "not in this folder"],
        *(
            [f"digest of the weights at {', '.join(seats)}", one.weights]
            for (one, _), seats in sites.vote(run.study.sites).seats.items()
        ),
    ]
    return [Table((), rows, "The study"), Files(study_table.FILES)]
