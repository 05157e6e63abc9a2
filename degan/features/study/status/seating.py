"""Assigns the records in the slots of a study's relay to the seat and the experiment that they belong to.

A slot is keyed by worker number. That number passes to another site when the seats change, and the records remain when
the settings change. So only a record's provenance says whose it is, and one without a provenance is ignored.
"""

import dataclasses
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from degan.migrations import relay_records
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

    status: NodeStatus
    provenance: Provenance | None


def by_seat(settings: Experiment, statuses: Sequence[NodeStatus]) -> list[SeatRecords]:
    """The records of each current seat, given one `NodeStatus` for each slot."""
    relay = _Relay(settings, [relay_records.upgraded(settings, slot, one) for slot, one in enumerate(statuses)])
    return [relay.records_of(number, seat) for number, seat in enumerate(provenance.seats_of(settings))]


class _Relay:
    """The records in all slots. `_marks`, `_reports` and `_news` have the known provenances by slot."""

    def __init__(self, settings: Experiment, statuses: Sequence[NodeStatus]) -> None:
        self._settings = settings
        self._statuses = statuses
        self._current = provenance.of(settings, 0)

        marks = provenance.read_marks(settings, {slot: one.mark for slot, one in enumerate(statuses) if one.mark})
        self._marks = {slot: mark.provenance for slot, mark in marks.items()}
        self._reports = self._provenances(status.report for status in statuses)
        self._news = self._provenances(status.news for status in statuses)

    def records_of(self, number: int, seat: str) -> SeatRecords:
        slot = self._statuses[number]
        records, origin = self._closest_records(seat)

        lease = slot.lease
        is_news_live = lease is not None and slot.news.get("incarnation") == lease.incarnation
        holder = self._news.get(number) if is_news_live else None
        if holder is not None and holder.seat != seat:
            lease = None
        elif lease is not None and (origin is None or self._rank(origin) != self._rank(holder or self._current)):
            # The site has reconnected, and its earlier records belong to another experiment.
            records = NodeStatus(news=slot.news if holder else {})
            origin = holder

        status = dataclasses.replace(slot, lease=lease, news=records.news, report=records.report, mark=records.mark)
        return SeatRecords(status, origin)

    def _closest_records(self, seat: str) -> SeatRecords:
        """The seat's records, from any slots, of the experiment that is closest to the current one."""
        kinds = self._marks, self._reports, self._news
        best = max((self._rank(one) for kind in kinds for one in kind.values() if one.seat == seat), default=None)

        def find(origins: Mapping[int, Provenance]) -> SeatRecords:
            closest = {slot: one for slot, one in origins.items() if one.seat == seat and self._rank(one) == best}
            slot = provenance.slots_by_seat(self._settings, closest).get(seat)
            return SeatRecords(NodeStatus(), None) if slot is None else SeatRecords(self._statuses[slot], origins[slot])

        mark, report, news = map(find, kinds)
        status = NodeStatus(mark=mark.status.mark, report=report.status.report, news=news.status.news)
        return SeatRecords(status, mark.provenance or report.provenance or news.provenance)

    def _provenances(self, records: Iterable[Mapping[str, Any]]) -> dict[int, Provenance]:
        return {
            slot: origin
            for slot, record in enumerate(records)
            if (origin := convert_or_none(record.get("provenance"), Provenance))
        }

    def _rank(self, origin: Provenance) -> tuple[bool, bool]:
        """How closely a record matches the current experiment; higher is closer."""
        is_current = origin.is_of(self._current)
        return is_current, is_current and origin.terms == self._current.terms
