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
    of_marks = {slot: mark.provenance for slot, mark in marks.items() if mark.provenance}
    named = {"mark": of_marks, "report": dict[int, Provenance](), "news": dict[int, Provenance]()}
    for slot, sight in enumerate(sights):
        for kind, record in (("report", sight.report), ("news", sight.news)):
            if record and (origin := provenance.from_plain(record.get("provenance")) or of_marks.get(slot)):
                named[kind][slot] = origin

    ours = provenance.of(settings, 0)
    slots = {kind: _newest(settings, ours, found) for kind, found in named.items()}
    seated = []
    for number, (seat, sight) in enumerate(zip(provenance.seats_of(settings), sights, strict=True)):
        found = {kind: slots[kind][seat] for kind in named if seat in slots[kind]}
        best = max((_rank(ours, named[kind][slot]) for kind, slot in found.items()), default=None)
        found = {kind: slot for kind, slot in found.items() if _rank(ours, named[kind][slot]) == best}
        origin = next((named[kind][slot] for kind, slot in found.items()), None)

        lease = sight.lease
        is_signed = lease is not None and sight.news.get("incarnation") == lease.incarnation
        holder = named["news"].get(number) if is_signed else None
        if holder is not None and holder.seat != seat:
            lease = None
        elif lease is not None and best != _rank(ours, holder or ours):
            # The site has reconnected, and its earlier records belong to another experiment.
            found = {"news": number} if holder else {}
            origin = holder

        report = sights[found["report"]].report if "report" in found else {}
        news = sights[found["news"]].news if "news" in found else {}
        # A mismatching mark of degan 0.2.0 shows that the study has changed since these records were written.
        is_unnamed = number not in marks and len(of_marks) == len(marks)
        if is_unnamed:
            report = report or ({} if number in named["report"] or origin else sight.report)
        if is_unnamed or lease is not None:
            news = news or ({} if number in named["news"] else sight.news)
        mark = sights[found["mark"]].mark if "mark" in found else b""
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
