"""Assigns the records in the slots of a study's relay to the seat and the experiment that they belong to.

A slot is keyed by worker number. That number passes to another site when the seats change, and the records remain when
the settings change. Reports and statistics of degan 0.2.0 name neither their seat nor their experiment, so they are
attributed by the finish mark in their slot: the record that a site publishes when it finishes a run.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from degan.settings import Experiment
from degan.storage.runs import provenance
from degan.storage.runs.provenance import Provenance
from peers.bus.redis.observer import NodeStatus


class Seated(NamedTuple):
    """The records of one seat, all from one experiment.

    Attributes:
        provenance: None if the seat has published no record that identifies its experiment.
    """

    sight: NodeStatus
    provenance: Provenance | None


def by_seat(settings: Experiment, sights: Sequence[NodeStatus]) -> list[Seated]:
    """The records of each current seat, given one `NodeStatus` for each slot."""
    marks = provenance.read_marks(settings, {slot: sight.mark for slot, sight in enumerate(sights) if sight.mark})
    mark_origins = {slot: mark.provenance for slot, mark in marks.items() if mark.provenance}
    origins = {"mark": mark_origins, "report": dict[int, Provenance](), "news": dict[int, Provenance]()}
    for slot, sight in enumerate(sights):
        for kind, record in (("report", sight.report), ("news", sight.news)):
            if record and (origin := provenance.from_plain(record.get("provenance")) or mark_origins.get(slot)):
                origins[kind][slot] = origin

    ours = provenance.of(settings, 0)
    slots = {kind: _newest(settings, ours, by_kind) for kind, by_kind in origins.items()}
    seated = []
    for number, (seat, sight) in enumerate(zip(provenance.seats_of(settings), sights, strict=True)):
        by_kind = {kind: slots[kind][seat] for kind in origins if seat in slots[kind]}
        best = max((_rank(ours, origins[kind][slot]) for kind, slot in by_kind.items()), default=None)
        by_kind = {kind: slot for kind, slot in by_kind.items() if _rank(ours, origins[kind][slot]) == best}
        origin = next((origins[kind][slot] for kind, slot in by_kind.items()), None)

        lease = sight.lease
        is_signed = lease is not None and sight.news.get("incarnation") == lease.incarnation
        holder = origins["news"].get(number) if is_signed else None
        if holder is not None and holder.seat != seat:
            lease = None
        elif lease is not None and best != _rank(ours, holder or ours):
            # The site has reconnected, and its earlier records belong to another experiment.
            by_kind = {"news": number} if holder else {}
            origin = holder

        report = sights[by_kind["report"]].report if "report" in by_kind else {}
        news = sights[by_kind["news"]].news if "news" in by_kind else {}
        # A mismatching mark of degan 0.2.0 shows that the study has changed since these records were written.
        is_unnamed = number not in marks and len(mark_origins) == len(marks)
        if is_unnamed:
            report = report or ({} if number in origins["report"] or origin else sight.report)
        if is_unnamed or lease is not None:
            news = news or ({} if number in origins["news"] else sight.news)
        mark = sights[by_kind["mark"]].mark if "mark" in by_kind else b""
        seated.append(Seated(dataclasses.replace(sight, lease=lease, news=news, report=report, mark=mark), origin))
    return seated


def _rank(ours: Provenance, one: Provenance) -> tuple[bool, bool]:
    """How closely a record matches the current experiment; higher is closer."""
    return one.experiment == ours.experiment, one.experiment == ours.experiment and one.terms == ours.terms


def _newest(settings: Experiment, ours: Provenance, found: Mapping[int, Provenance]) -> dict[str, int]:
    """For each seat, the slot of the record that matches the current experiment best."""
    slots: dict[str, int] = {}
    for rank in sorted({_rank(ours, one) for one in found.values()}):
        slots |= provenance.by_seat(settings, {slot: one for slot, one in found.items() if _rank(ours, one) == rank})
    return slots
