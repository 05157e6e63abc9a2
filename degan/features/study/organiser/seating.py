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
from degan.utils.structs import convert_or_none
from peers.bus.redis.observer import NodeStatus


class SeatRecords(NamedTuple):
    """The records of one seat, all from one experiment.

    Attributes:
        provenance: None if the seat has published no record that identifies its experiment.
    """

    sight: NodeStatus
    provenance: Provenance | None


def by_seat(settings: Experiment, statuses: Sequence[NodeStatus]) -> list[SeatRecords]:
    """The records of each current seat, given one `NodeStatus` for each slot."""
    marks = provenance.read_marks(settings, {slot: status.mark for slot, status in enumerate(statuses) if status.mark})
    mark_origins = {slot: mark.provenance for slot, mark in marks.items() if mark.provenance}
    origins = {"mark": mark_origins, "report": dict[int, Provenance](), "news": dict[int, Provenance]()}
    for slot, status in enumerate(statuses):
        for kind, record in (("report", status.report), ("news", status.news)):
            if record and (origin := convert_or_none(record.get("provenance"), Provenance) or mark_origins.get(slot)):
                origins[kind][slot] = origin

    current = provenance.of(settings, 0)
    slots = {kind: _best_slots(settings, current, by_kind) for kind, by_kind in origins.items()}
    seated = []
    for number, (seat, status) in enumerate(zip(provenance.seats_of(settings), statuses, strict=True)):
        by_kind = {kind: slots[kind][seat] for kind in origins if seat in slots[kind]}
        best = max((_match_rank(current, origins[kind][slot]) for kind, slot in by_kind.items()), default=None)
        by_kind = {kind: slot for kind, slot in by_kind.items() if _match_rank(current, origins[kind][slot]) == best}
        origin = next((origins[kind][slot] for kind, slot in by_kind.items()), None)

        lease = status.lease
        is_signed = lease is not None and status.news.get("incarnation") == lease.incarnation
        holder = origins["news"].get(number) if is_signed else None
        if holder is not None and holder.seat != seat:
            lease = None
        elif lease is not None and best != _match_rank(current, holder or current):
            # The site has reconnected, and its earlier records belong to another experiment.
            by_kind = {"news": number} if holder else {}
            origin = holder

        report = statuses[by_kind["report"]].report if "report" in by_kind else {}
        live = statuses[by_kind["news"]].news if "news" in by_kind else {}
        # A mismatching mark of degan 0.2.0 shows that the study has changed since these records were written.
        is_unnamed = number not in marks and len(mark_origins) == len(marks)
        if is_unnamed:
            report = report or ({} if number in origins["report"] or origin else status.report)
        if is_unnamed or lease is not None:
            live = live or ({} if number in origins["news"] else status.news)
        mark = statuses[by_kind["mark"]].mark if "mark" in by_kind else b""
        seated.append(
            SeatRecords(dataclasses.replace(status, lease=lease, news=live, report=report, mark=mark), origin)
        )
    return seated


def _match_rank(current: Provenance, origin: Provenance) -> tuple[bool, bool]:
    """How closely a record matches the current experiment; higher is closer."""
    return origin.is_of(current), origin.is_of(current) and origin.terms == current.terms


def _best_slots(settings: Experiment, current: Provenance, origins: Mapping[int, Provenance]) -> dict[str, int]:
    """For each seat, the slot of the record that matches the current experiment best."""
    slots: dict[str, int] = {}
    for rank in sorted({_match_rank(current, one) for one in origins.values()}):
        slots |= provenance.slots_by_seat(
            settings, {slot: one for slot, one in origins.items() if _match_rank(current, one) == rank}
        )
    return slots
