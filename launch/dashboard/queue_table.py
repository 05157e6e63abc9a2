"""A study's queue as a part of the dashboard's first page; the table is that of `degan status`."""

from __future__ import annotations

from markupsafe import Markup

from degan.features.study.organiser.commands import Overview
from degan.features.study.relay.relay_queue import DROPPED_OUT
from degan.reports.blocks import Cell, Row, Table
from degan.reports.page import render_blocks
from launch.status import queue

TONES = {"finished": "good", "blocked": "bad", queue.STATE_LABELS["waiting"]: "doubt", "-": "none"} | dict.fromkeys(
    DROPPED_OUT, "bad"
)


def html_of_queue(study: str, overview: Overview) -> Markup:
    """Render the newest experiment first, and the notes below."""
    (head, *texts), notes = queue.table_of(overview)
    rows: list[Row] = [
        [number, *(Cell(word, css=TONES.get(word, "")) for word in states), Cell(settings, css="none" * (not settings))]
        for number, *states, settings in reversed(texts)
    ]
    table = Table([*head[:-1], Cell(head[-1], css="left")], rows, f"The queue of {study}", css="stacked")
    return render_blocks([table, Table((), [[note] for note in notes], css="notes") if notes else None])
