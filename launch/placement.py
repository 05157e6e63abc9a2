"""Which saved worker continues under which number, and on which machine, when a run is resumed.

A machine keeps its worker, and if possible that worker's number. A new machine takes the place and the folder of a
worker whose machine is gone. Whoever lacks the newest checkpoint joins the others, and takes their model.

Invariants: some worker has the checkpoint with the most work. No worker's folder is deleted, or given to two workers.
"""

import contextlib
import itertools
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import degan.settings
from degan.errors import UsageError, os_errors
from degan.outgoing.site_files import local_patterns
from degan.settings import Experiment, extending, newcomers, resuming
from degan.storage.runs.folder import (
    DIRECTORY,
    FORKED_KEY,
    FORMER,
    INTERIM_KEY,
    MOVED,
    REGROUPED,
    RUINED_KEY,
    SETTINGS,
    SHARDS,
    worker_folders,
)
from degan.storage.runs.lines import read_object

# In a worker's folder: the SSH target on which it has last run. Without that file it has run `HERE`, in this folder.
MACHINE, HERE = "machine.txt", ""
CHECKPOINTS, MANIFEST = "checkpoints", "manifest.json"


def is_complete(checkpoint: Path) -> bool:
    files = read_object(checkpoint / MANIFEST).get("files")
    return isinstance(files, dict) and bool(files) and all((checkpoint / name).is_file() for name in files)


def checkpoints_of(home: Path) -> dict[int, Path]:
    """A worker's complete checkpoints by step, oldest first."""
    folders = (one for one in home.glob(f"{CHECKPOINTS}/*") if one.name.isdecimal() and is_complete(one))
    return dict(sorted((int(one.name), one) for one in folders))


class SavedWorker(NamedTuple):
    """A worker's folder, relative to the run. `steps` are those from which it can resume, or only 0."""

    home: str
    machine: str
    steps: tuple[int, ...]
    work: float

    @classmethod
    def read(cls, run: Path, home: Path) -> SavedWorker:
        saved = {step: read_object(one / MANIFEST).get("values", {}) for step, one in checkpoints_of(home).items()}
        saved = {step: values for step, values in saved.items() if RUINED_KEY not in values}
        # A final model that was fetched from a peer lacks the mode's state.
        steps = tuple(step for step, values in saved.items() if not values.get("is_taken")) or (0,)
        if INTERIM_KEY in saved.get(steps[-1], {}):
            steps = steps[-1:]
        machine = (home / MACHINE).read_text(encoding="utf-8") if (home / MACHINE).exists() else HERE
        work = saved.get(steps[-1], {}).get("history", {}).get("work", 0.0)
        return cls(str(home.relative_to(run)), machine, steps, work)

    @property
    def number(self) -> int:
        return int(self.home.rpartition("w")[2])


@dataclass(frozen=True)
class Placement:
    """The workers of a resumed run.

    Attributes:
        before, now: the stored settings, and the new ones.
        machines, saved: by number, each worker's machine, and the saved worker that it continues, if any.
        leaving: the workers that nobody continues.
        steps: the checkpoints of the worker with the most work.
    """

    run: Path
    before: Experiment
    now: Experiment
    machines: list[str]
    saved: dict[int, SavedWorker]
    leaving: list[SavedWorker]
    steps: tuple[int, ...]

    @property
    def is_regrouped(self) -> bool:
        if self.leaving or any(one.home.startswith(FORMER) for one in self.saved.values()):
            return True
        return regroups(self.before.places, self.now.places, [(one.number, new) for new, one in self.saved.items()])

    @property
    def has_same_workers(self) -> bool:
        return not self.is_regrouped and self.before.places == self.now.places

    @property
    def moved(self) -> list[int]:
        return [number for number, one in self.saved.items() if one.machine != self.machines[number]]

    def _steps_of(self, number: int) -> tuple[int, ...]:
        return self.saved[number].steps if number in self.saved else (0,)

    @property
    def step(self) -> int:
        """After which step the run continues."""
        if resuming.takes_newest(self.now) or resuming.allows_absence(self.now):
            return self.steps[-1]
        return max(set(self.steps).intersection(*map(self._steps_of, range(self.now.places))), default=self.steps[-1])

    @property
    def joiners(self) -> list[int]:
        """The workers that take the shared model from a peer."""
        if newcomers.why_fixed(self.now):
            return []
        return [number for number in range(self.now.places) if self.step not in self._steps_of(number)]

    @property
    def settings(self) -> Experiment:
        newest = [self._steps_of(number)[-1] for number in range(self.now.workers)]
        return (
            resuming.with_any_leader(self.now) if self.joiners and resuming.lacks_leader(self.now, newest) else self.now
        )

    def lines(self) -> Iterator[str]:
        """What differs from a plain resume, for the plan."""
        now, joiners, unit = self.now, self.joiners, self.now.unit
        for number, machine in enumerate(self.machines):
            one, facts = self.saved.get(number), []
            if one is None or not any(one.steps):
                facts += ["starts without its own state (optimiser, data position)"] if self.step else []
            elif number in self.moved or one.home != f"w{number}":
                origin = f"{one.home} on {one.machine}" if one.machine else one.home
                facts += [f"has the state of {origin} after {unit} {one.steps[-1]:,}"]
                if now.keep_local and number in self.moved and machine and not now.splits_one_dataset:
                    facts.append("begins its keep_local tensors again")
            facts += [f"takes a peer's model of {unit} {self.step:,} or later"] if number in joiners else []
            if facts:
                yield f"w{number}{f' on {machine}' if machine else ''} {', and '.join(facts)}"
        for one in self.leaving:
            yield f"the former {one.home}{f' on {one.machine}' if one.machine else ''} is kept in {self.run / FORMER}"
        if not self.has_same_workers and now.splits_one_dataset:
            yield f"data: the whole dataset is split again, into {now.workers}; each worker begins a new epoch"
        elif not self.has_same_workers:
            yield f"data: nothing is split again; each worker reads its own, as one of {now.workers}"
        if not self.has_same_workers or self.moved or now.run.limits != self.before.run.limits:
            yield f"schedule: the run continues after {unit} {self.step:,}; {self._schedule()}"

    def _schedule(self) -> str:
        if self.now.is_script:
            manifests = self.run.glob(f"w*/{CHECKPOINTS}/{self.step:06d}/{MANIFEST}")
            if any(FORKED_KEY in read_object(one).get("values", {}) for one in manifests):
                return "all workers follow the script's rates and schedule"
            return (
                "a scheduler in keep continues from its saved state, while a new worker builds the script's; after "
                "degan fork, all follow the script"
            )
        run = self.now.run
        if extending.restarts_stages(self.now) and run.limits != self.before.run.limits:
            return "both stages run in the steps that remain, from the weights so far"
        if self.now.optimiser.schedule and run.limits != self.before.run.limits:
            length = f"the new {run.budget}" if run.budget else f"{run.steps:,} {self.now.unit}s"
            return f"the decay is stretched to {length}, so the learning rates may rise"
        return "the learning rates continue as planned"

    def apply(self) -> None:
        """Arrange the run folder. Raises UsageError."""
        with os_errors(f"cannot write to {self.run}"):
            if not self.has_same_workers:
                arrange(self.run, {one.home: number for number, one in self.saved.items()}, self.is_regrouped)
            for number in self.moved:
                mark(self.run / f"w{number}", MOVED)
                for name in (MACHINE, "pid"):
                    (self.run / f"w{number}" / name).unlink(missing_ok=True)


def place(run: Path, now: Experiment, machines: Sequence[str] = ()) -> Placement:
    """Place a run's workers on SSH targets, one for each; by default `HERE`. Raises UsageError: one may not move."""
    before = degan.settings.load(run / SETTINGS)
    current = [SavedWorker.read(run, home) for home in worker_folders(run).values()]
    former = [SavedWorker.read(run, home) for home in sorted(run.glob(f"{FORMER}/*/w[0-9]*"))]
    former.sort(key=lambda one: -one.steps[-1])
    has_work = all(one.work for one in (*current, *former) if any(one.steps))
    best = max((*current, *former), key=lambda one: (one.work if has_work else 0, one.steps[-1]), default=None)
    numbered = _numbered(machines or [HERE] * now.places, current, now)
    saved = _successors(numbered, current, former, now)
    if best and any(best.steps) and not any(best.steps[-1] in one.steps for one in saved.values()):
        at_home = {number: one.steps[-1] for number, one in saved.items() if one.machine == numbered[number]}
        saved[min(range(now.places), key=lambda number: at_home.get(number, -1))] = best

    leaving = [one for one in current if one not in saved.values()]
    if before.places == now.places and all(
        not one.machine and now.places <= one.number < now.max_places for one in leaving
    ):
        # They have joined by hand, and may return.
        leaving = []
    placement = Placement(run, before, now, numbered, saved, leaving, best.steps if best else (0,))
    is_bound = now.security.study is not None or now.has_epsilon or now.privacy.has_secure_sum
    if machines and is_bound and placement.moved:
        raise UsageError(f"{run} cannot move: {newcomers.why_fixed(now)}; resume it on the machines where it ran")
    for number in placement.moved if machines and not now.splits_one_dataset else ():
        if any(saved[number].steps) and local_patterns(run / saved[number].home, now.keep_local, now.is_script) is None:
            raise UsageError(
                f"keep_local: the checkpoints of {saved[number].home} do not say which tensors must stay; resume "
                f"{run} once on the machines where it ran, and move it then"
            )
    return placement


def _successors(
    numbered: Sequence[str], current: Sequence[SavedWorker], former: Sequence[SavedWorker], now: Experiment
) -> dict[int, SavedWorker]:
    """By number, the saved worker of the same machine, or else of the same number."""
    # With its own data, a worker moves without its `keep_local` tensors, so only if the run needs its checkpoint.
    is_private = bool(now.keep_local) and not now.splits_one_dataset and not newcomers.why_fixed(now)
    saved: dict[int, SavedWorker] = {}
    for (same_machine, same_number), (number, machine) in itertools.product(
        [(True, True), (True, False), (False, True)], enumerate(numbered)
    ):
        for one in (*current, *(former if same_machine and (machine or same_number) else ())):
            fits = (one.machine == machine, one.number == number) == (same_machine, same_number)
            must_stay = is_private and not same_machine and machine and one.machine
            if fits and not must_stay and number not in saved and one not in saved.values():
                saved[number] = one
    return saved


def _numbered(machines: Sequence[str], workers: Sequence[SavedWorker], settings: Experiment) -> list[str]:
    """The machines by worker number. If a setting has a value for each worker, the user's order decides."""
    if settings.data.site_roots or isinstance(settings.bus.share, tuple):
        return list(machines)
    free, kept = list(machines), {}
    for one in workers:
        if one.number < len(machines) and one.machine in free:
            kept[one.number] = free.pop(free.index(one.machine))
    return [kept[number] if number in kept else free.pop(0) for number in range(len(machines))]


# --- renumbering, for launchers and for workers that are started by hand ---------------------------


def regroups(before: int, now: int, numbers: Iterable[tuple[int, int]]) -> bool:
    """Whether workers have left or changed their numbers, so that the updates in flight fit no more.

    Args:
        before, now: the numbers of workers.
        numbers: the old and the new number of each worker that is known to continue.
    """
    return now < before or any(old != new for old, new in numbers)


def renumber_folders(
    run: Path, numbers: Mapping[str, int], is_regrouped: bool, leaving: Collection[int] = ()
) -> list[Path]:
    """Give these workers' folders their new numbers; returns the folders that have moved to `FORMER`.

    Those are the `leaving` workers, and any whose number another one takes. All other folders stay as they are.
    """
    moves = {name: number for name, number in numbers.items() if name != f"w{number}"}
    aside = next(one for count in itertools.count(1) if not (one := run / FORMER / str(count)).exists())
    for number, home in worker_folders(run).items():
        if number in leaving or number in moves.values() or home.name in moves:
            aside.mkdir(parents=True, exist_ok=True)
            home.rename(aside / home.name)
    for name, number in moves.items():
        (run / name if name.startswith(FORMER) else aside / name).rename(run / f"w{number}")
    with contextlib.suppress(OSError):  # Either may hold workers.
        aside.rmdir()
        aside.parent.rmdir()

    if moves:
        (run / SHARDS).unlink(missing_ok=True)
    if is_regrouped:
        for number in numbers.values():
            mark(run / f"w{number}", REGROUPED)
            (run / f"w{number}" / DIRECTORY).unlink(missing_ok=True)
    return list(worker_folders(aside).values())


def arrange(run: Path, numbers: Mapping[str, int], is_regrouped: bool) -> None:
    """Renumber for a launcher, which knows all workers: the others move to `FORMER`. Also runs on the hosts."""
    leaving = [number for number, home in worker_folders(run).items() if home.name not in numbers]
    renumber_folders(run, numbers, is_regrouped, leaving)
    (run / SHARDS).unlink(missing_ok=True)
    for number in numbers.values():
        (run / f"w{number}" / DIRECTORY).unlink(missing_ok=True)
        if is_regrouped:
            # A launcher chooses a worker's data by its number.
            mark(run / f"w{number}", MOVED)


def mark(home: Path, name: str) -> None:
    for checkpoint in checkpoints_of(home).values():
        (checkpoint / name).touch()
