"""Who draws from which shard of a split dataset while workers come and go, and which data nobody draws.

A planned worker has the shard of its number. The newcomers, in their order, take the shards of the absent ones; a
newcomer for which none is left shares that of worker `number mod shards`. If shards are random, the workers divide
those that stay vacant for an epoch. Each worker derives this from the members that it sees. In rounds it may follow
only the leaders, who then name the others.
"""

import contextlib
from collections.abc import Collection
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from degan.core.job.console import Console
from degan.core.job.workload import Workload
from degan.core.runtime.mode import AnnouncesMembers, Mode
from degan.settings import newcomers
from degan.settings.schema.data import Iid
from degan.settings.schema.experiment import Experiment
from degan.storage.runs import undrawn
from degan.storage.runs.undrawn import Gap
from peers.types import MembershipView
from peers.wording import names


def assign(shards: int, present: Collection[int]) -> dict[int, int]:
    """The shard of each of these workers."""
    vacant = [shard for shard in range(shards) if shard not in present]
    unplanned = sorted(worker for worker in present if worker >= shards)
    return {worker: worker % shards for worker in present} | dict(zip(unplanned, vacant, strict=False))


class Coverage:
    """One incarnation's side. Not thread-safe."""

    def __init__(self, workload: Workload, mode: Mode, home: Path, console: Console):
        self._workload = workload
        self._settings = workload.settings
        self._mode = mode
        self._home = home
        self._console = console
        self._shards = len(workload.parts)
        self._is_tracked = mode.bus is not None and self._shards > 1 and _draws_together(self._settings)
        # A worker knows only of the peers that it follows, such as its neighbours or the leaders.
        self._followed = {peer for group in mode.bus.servers for peer in group} if mode.bus is not None else set()
        self._unseen = set(range(self._shards)) - self._followed - {workload.worker}
        self._rounds = mode if isinstance(mode, AnnouncesMembers) else None
        self._gaps = undrawn.read(home)
        self._missing: tuple[int, ...] = ()
        self._shares: dict[tuple[int, ...], float] = {(): 0.0}
        self._shard = workload.worker % max(1, self._shards)
        # Other splits stand for sites. On a graph, the workers do not see the same members.
        traits = self._settings.mode.traits
        sees_all = self._rounds is not None or not (self._unseen or traits.gossips or traits.evolves)
        self._may_divide = isinstance(self._settings.data.split, Iid) and sees_all
        # The samples that this worker had drawn when a shard became vacant, and what it has divided among whom.
        self._vacant_since: int | None = None
        self._division: tuple[int, tuple[int, ...], list[int]] | None = None

    def begin(self, step: int) -> None:
        """Start after `step`; the run repeats the later ones."""
        if self._gaps:
            self._gaps = [replace(gap, last=min(gap.last, step)) for gap in self._gaps if gap.first <= step]
            self._write()

    def update(self, step: int) -> None:
        """Before a step, choose this worker's shard, and note those that nobody has."""
        if not self._is_tracked:
            return
        view = self._mode.company()
        if view.has_finished or self._mode.is_stopping(self._mode.length.last):
            # The peers leave because the run ends.
            missing = self._missing
        else:
            holders = assign(self._shards, self._present(view))
            vacant = tuple(shard for shard in range(self._shards) if shard not in holders.values())
            divided = vacant if self._is_time_to_divide(vacant) else ()
            self._draw_from(holders, divided, step)
            missing = () if divided else vacant

        if missing != self._missing:
            self._note_change(missing, step)
        elif missing:
            self._gaps[-1] = replace(self._gaps[-1], last=step)

    def save(self) -> None:
        """Record how long the present gap has lasted."""
        if self._missing:
            self._write()

    def discard(self) -> None:
        """This worker was the one that was cut off, and its steps without the others do not enter the model."""
        if self._missing:
            self._gaps.pop()
            self._missing = ()
            self._write()

    def end(self) -> None:
        """At a stop or the end, repeat which data is still missing."""
        if self._missing:
            gap = self._gaps[-1]
            since = f"since {self._settings.unit} {gap.first:,}"
            self._console.warn_launcher(f"warning: nobody has drawn {gap.what} {since}")
            self._write()

    def _present(self, view: MembershipView) -> set[int]:
        """The workers that are not known to be absent."""
        announced = None if self._rounds is None or not self._unseen else self._rounds.announced_members()
        unseen = self._unseen if announced is None else set(announced) - self._followed
        present = {self._workload.worker, *view.live, *view.returning, *unseen}
        traits = self._settings.mode.traits
        if traits.gossips or traits.evolves:
            # On a graph only the neighbours of this round are members, also where the bus follows other workers.
            present |= set(range(self._shards)) - set(view.lost)
        return present

    def _is_time_to_divide(self, vacant: tuple[int, ...]) -> bool:
        """A worker that returns within an epoch has missed each sample at most once, and changes nobody's batches."""
        if not vacant or not self._may_divide:
            self._vacant_since = None
            return False
        if self._idle_worker() == self._workload.worker:
            # It has no epochs; the others report the gap.
            return True
        if self._vacant_since is None:
            self._vacant_since = self._workload.drawn
        return self._workload.drawn - self._vacant_since >= len(self._workload.parts[self._shard])

    def _idle_worker(self) -> int | None:
        return None if self._rounds is None else self._rounds.idle_leader()

    def _draw_from(self, holders: dict[int, int], divided: tuple[int, ...], step: int) -> None:
        """Draw from this worker's shard, and from its share of the `divided` ones."""
        me = self._workload.worker
        shard = holders[me]
        idle = self._idle_worker()
        divided = () if me == idle else divided
        workers = sorted(holders.keys() - {idle}) if divided else []
        if (shard, divided, workers) == self._division:
            return
        self._division = shard, divided, workers
        more = [self._workload.parts[one][workers.index(me) :: len(workers)] for one in divided]
        self._workload.use_part(shard, more)

        since = f"from {self._settings.unit} {step:,} on"
        if shard != self._shard:
            self._shard = shard
            self._console.log(f"{since}, this worker draws the shard of worker {shard}")
        if divided:
            self._console.log(f"{since}, this worker also draws a part of the shards of workers {names(divided)}")

    def _note_change(self, missing: tuple[int, ...], step: int) -> None:
        unit = self._settings.unit
        had_gap = bool(self._missing)
        share = self._share_of(missing)
        self._missing = missing if share else ()
        if share:
            gap = Gap(missing, self._shards, share, step, step)
            if self._gaps and self._gaps[-1].continues_in(gap):
                gap = replace(self._gaps.pop(), last=step)
            self._gaps.append(gap)
            self._console.announce_for_now(
                f"warning: since {unit} {gap.first:,}, nobody draws {gap.what}; {_remedy(self._settings)}"
            )
        elif had_gap:
            self._console.log(f"from {unit} {step:,} on, all training data is drawn again")
        if share or had_gap:
            self._write()

    def _share_of(self, missing: tuple[int, ...]) -> float:
        """Shards may overlap."""
        if missing not in self._shares:
            parts = self._workload.parts
            drawn = [part for shard, part in enumerate(parts) if shard not in missing]
            self._shares[missing] = 1 - len(np.unique(np.concatenate(drawn))) / len(np.unique(np.concatenate(parts)))
        return self._shares[missing]

    def _write(self) -> None:
        with contextlib.suppress(OSError):
            undrawn.write(self._home, self._gaps)


def _draws_together(settings: Experiment) -> bool:
    """Whether the workers meet in every step. A study has `degan.storage.runs.attendance` instead."""
    if settings.seats or settings.security.study is not None:
        return False
    traits = settings.mode.traits
    return not (traits.trains_alone or traits.exchanges_at_end)


def _remedy(settings: Experiment) -> str:
    if newcomers.why_fixed(settings):
        return "start its worker again, on any host"
    if settings.bus.max_workers is not None:
        return "start its worker again, add a machine, or resume without its host"
    return "start its worker again, or resume with other hosts"
