"""What every command does with the hosts of a run: ask, stop, fetch and clean up. A silent host hinders no other."""

import contextlib
import math
import os
import shlex
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from degan.errors import DiskFullError, UsageError
from degan.settings import Experiment, load, newcomers
from degan.storage.runs import extension, lock
from degan.storage.runs.events import ActivityTracker
from degan.storage.runs.folder import METRICS, SETTINGS, STATS, read_latest, worker_folders
from degan.storage.runs.next_command import fork_command
from degan.utils.command_names import program
from degan.utils.logs import EVENTS, Log
from launch import placement
from launch.hosts import places
from launch.hosts.copies import RunCopy
from launch.hosts.places import Place
from launch.hosts.reach import on_all
from launch.hosts.ssh import ConnectionLostError
from launch.local.stopping import StopWatch
from launch.placement import checkpoints_of

POLL_S = 0.5


class RemoteRun:
    """The places of the run in a local folder. Only the holder of that folder's lock may change it. Call `close`."""

    def __init__(self, run: Path, log: Log, owner: Path | None = None) -> None:
        """`owner` is the run folder, if `run` is a temporary view of it."""
        self.run = run
        self._owner = owner or run
        self.places = places.read(self._owner)
        if notice := places.copy_notice(self._owner):
            log.warn(notice)
        self.copy = RunCopy(run, log)
        self._log = log

    @property
    def active(self) -> list[Place]:
        return [place for place in self.places if place.is_active]

    @property
    def is_training(self) -> bool:
        return any(place.live for place in self.active)

    @property
    def resume_command(self) -> str:
        """For the current working directory."""
        if not (resume := self._resume_without_lost()):
            return "the command that has started the run, with --resume"
        return ("" if resume[0] == os.getcwd() else f"cd {shlex.quote(resume[0])} && ") + shlex.join(resume[1:])

    def _resume_without_lost(self) -> Sequence[str]:
        """`Place.resume`, without the hosts that are lost if the run can do without them."""
        present = [place for place in self.places if place.workers]
        lost = {place.host.target for place in present if place.problem}
        lines = [
            at.host.line for at in present if lost.isdisjoint((at.host.target, at.host.redis_host)) for _ in at.workers
        ]
        for directory, *words in filter(None, (place.resume for place in present)):
            index = words.index("hosts") + 1
            if Path(directory, words[index]).resolve() != self._owner.resolve():
                # The run folder was moved.
                words[index] = str(self._owner.resolve())
            if lost and lines and not newcomers.why_fixed(load(self.run / SETTINGS)):
                words[words.index("--hosts") + 1] = ",".join(lines)
            return directory, *words
        return ()

    def save(self) -> None:
        places.write(self.run, self.places)

    def close(self) -> None:
        for place in self.places:
            place.host.close()

    def _on_each(
        self, some: Sequence[Place], do: Callable[[Place], object], is_over: Callable[[], bool] = bool
    ) -> None:
        by_target = {place.host.target: place for place in some if not place.problem}

        def attempt(place: Place) -> None:
            try:
                do(place)
            except DiskFullError:
                raise
            except (ConnectionLostError, UsageError) as error:
                # A connection that was cut on purpose says nothing about its host.
                place.problem = "" if is_over() else str(error)

        on_all([place.host for place in by_target.values()], lambda host: attempt(by_target[host.target]), is_over)

    def poll(self) -> None:
        """Get the workers' states, and their records up to now."""

        def catch_up(place: Place) -> None:
            while self.copy.poll(place).get("has_more"):
                pass

        self._on_each(self.active, catch_up)

    def find_newcomers(self) -> list[dict[str, Any]]:
        """After `poll`; see `launch.status.newcomers.records`."""
        for place in (place for place in self.active if place.live):
            with contextlib.suppress(ConnectionLostError, UsageError):
                return list(place.ask("newcomers")["newcomers"])
        return []

    def ask_to_stop(self) -> bool:
        """Ask the workers of the first host that answers to save and stop; they inform the others. False if none runs.

        Raises:
            UsageError: no worker was asked, and a host is unreachable.
        """
        turn, asked = threading.Lock(), threading.Event()

        def ask(place: Place) -> None:
            # Connect before taking the lock, so that a silent host holds up nobody.
            place.host.ask("describe")
            with turn:
                if not asked.is_set() and any([_ask_to_stop(place, number) for number in place.workers]):
                    asked.set()

        self._on_each(self.active, ask, asked.is_set)
        for place in self.active:
            if place.problem and not asked.is_set():
                raise UsageError(place.problem)
        return asked.is_set()

    def stop(self, check: Callable[[], None] = lambda: None) -> None:
        """After `poll`: wait until all workers have saved, or hang. That may take hours; `check` may raise."""
        asked: set[int] = set()

        def ask(place: Place) -> None:
            for number in set(place.live) - asked:
                if _ask_to_stop(place, number):
                    asked.add(number)

        def awaited() -> list[str]:
            return [f"w{one} on {at.host.target}" for at in self.active for one in at.live if not self._hangs(one)]

        if names := awaited():
            self._log.log(f"waiting for {', '.join(names)} to agree on a last step, and to save")
        watch = StopWatch(["saving", "stopping"], math.inf, self._log)
        while awaited():
            check()
            watch.is_overdue({one: self._tracker(one) for at in self.active for one in at.live})
            self._on_each(self.active, ask)
            time.sleep(POLL_S)
            self.poll()

    def _hangs(self, worker: int) -> bool:
        return self._tracker(worker).name == "hang"

    def _tracker(self, worker: int) -> ActivityTracker:
        tracker = ActivityTracker(self.run / f"w{worker}")
        tracker.update()
        return tracker

    def fetch(self) -> None:
        """Copy the hosts' files, and log what is missing."""
        for leftover in self.run.glob(".fetch-*"):
            shutil.rmtree(leftover, ignore_errors=True)
        some = [place for place in self.places if place.workers]
        self._on_each(some, self.copy.fetch)
        for place in some:
            if place.problem and not place.is_ended:
                steps = {number: max(checkpoints_of(self.run / f"w{number}"), default=0) for number in place.workers}
                have = (
                    f"checkpoint {step} of w{one}" if step else f"no checkpoint of w{one}"
                    for one, step in steps.items()
                )
                self._log.warn(
                    f"missing: the newest files of {place.host.target}; the run folder has {', '.join(have)}. Its "
                    f"processes and secrets may remain in {place.folder} ({place.problem})"
                )
            elif place.host.kept_images:
                self._log.log(
                    f"full logs, private files and real images stay on {place.host.target}, in "
                    f"{place.folder}/run; --real-images fetches them"
                )

    def fetch_to_resume(self) -> None:
        """Like `fetch`. The user may have deleted the newer checkpoints here, in the hope of going back."""

        def newest() -> int:
            return max((step for home in worker_folders(self.run).values() for step in checkpoints_of(home)), default=0)

        before = newest()
        self.fetch()
        if 0 < before < newest():
            self._log.warn(
                f"the run continues from the hosts' checkpoint {newest()}, which is newer than {before} in {self.run}; "
                f"to go back, use: {fork_command(self.run, before)}"
            )

    def finished_workers(self) -> set[int]:
        run = read_latest(self.run)
        saved = {number: checkpoints_of(self.run / f"w{number}") for number in run.workers}
        steps = {number: max([one.step or 0, *saved[number]]) for number, one in run.workers.items()}
        return {number for number, step in steps.items() if step >= (run.planned_steps or 1)}

    def has_finished_elsewhere(self) -> bool:
        """Whether the run has finished on hosts that are cleaned up, while the remaining ones were lost."""
        return bool(self.finished_workers().difference(*(place.workers for place in self.active)))

    def end(self, is_done: Callable[[Place], bool], keeps_sites: bool = False) -> None:
        """Kill what still runs, and delete the secrets. Remove the folders that are done, which must be fetched.

        Args:
            keeps_sites: whether a host that has withheld files remains a place, so that an extension finds them.
        """

        def end(place: Place) -> None:
            kept = {"kept": place.host.kept_images} if place.host.kept_images else {}
            for what, where in place.ask("end", is_done=is_done(place), **kept).get("left", {}).items():
                self._log.log(f"{what} stay on {place.host.target}, in {where}")
            place.is_ended = True
            if is_done(place) and not (keeps_sites and kept):
                place.host.close()
                self.places.remove(place)

        self._on_each([place for place in self.places if place.workers], end)
        self.save()

    def settle(self) -> bool:
        """Once no worker trains: fetch all and clean up. Returns whether all workers within reach have finished."""
        try:
            self.fetch()
        except DiskFullError:
            # Their folders stay, but not their servers and secrets.
            self._on_each(self.active, lambda place: place.ask("end", is_done=False))
            raise
        reached = {number for place in self.places if not place.problem for number in place.workers}
        is_finished = bool(reached) and (reached <= self.finished_workers() or self.has_finished_elsewhere())
        for place in self.places if is_finished else ():
            place.resume = self._resume_without_lost()
        self.end(lambda place: is_finished, keeps_sites=True)
        return is_finished

    def disown(self) -> None:
        """From now on only the local folder is the run, and no host's files are taken for it."""
        for place in self.places:
            place.workers = []
        self.save()


def _ask_to_stop(place: Place, worker: int) -> bool:
    return bool(place.ask("send", number=worker, signal_number=int(signal.SIGUSR2))["was_there"])


def resume_here(run: Path, settings: Experiment, log: Log, minutes: float | None = None) -> Experiment:
    """Prepare a run for workers that share its folder; returns their settings. Raises UsageError: its hosts train."""
    with contextlib.closing(RemoteRun(run, log)) as remote:
        remote.poll()
        if remote.is_training:
            raise UsageError(f"{run} still trains on its hosts; stop it: {shlex.join([*program(), 'stop', str(run)])}")
        remote.fetch_to_resume()
        remote.end(lambda place: True)
        remote.disown()
    placed = placement.place(run, extension.extend(run, settings, minutes, log.log))
    for line in placed.lines():
        log.log(line)
    placed.apply()
    return placed.settings


def stop(run: Path, log: Log) -> bool:
    """`degan stop`; False if no host may have a worker. Without a launcher, it also does what that would do."""
    with contextlib.closing(RemoteRun(run, log)) as remote:
        if lock.is_held(run) or not remote.active:
            if is_asked := remote.ask_to_stop():
                log.show(
                    f"all workers are asked to agree on a last step, and to save; to resume: {remote.resume_command}"
                )
            return is_asked
        with lock.held(run, log.warn):
            remote.poll()
            if all(place.problem for place in remote.active):
                raise UsageError(f"{remote.active[0].problem}; try again, or resume the run on other hosts")
            remote.stop()
            command = remote.resume_command
            log.show(f"{run} has finished" if remote.settle() else f"{run} is stopped and saved; to resume: {command}")
        return True


@contextlib.contextmanager
def viewed(run: Path, log: Log, with_all_files: bool = False) -> Iterator[RemoteRun]:
    """The run in a temporary copy of its folder, which needs no lock."""
    names = [SETTINGS, METRICS, EVENTS, f"w*/{STATS}", f"w*/{EVENTS}"]
    with tempfile.TemporaryDirectory(prefix="degan-") as folder:
        for file in [one for name in (["*", "w[0-9]*/**/*"] if with_all_files else names) for one in run.glob(name)]:
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                (copy := folder / file.relative_to(run)).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(file, copy)
        with contextlib.closing(RemoteRun(Path(folder), log, owner=run)) as remote:
            yield remote


@contextlib.contextmanager
def fetched(run: Path, real_images: bool, log: Log) -> Iterator[Path]:
    """Yield a folder with the newest files of a run, which may be on hosts. These are cleaned up if none trains."""
    if not places.read(run):
        if notice := places.copy_notice(run):
            log.warn(notice)
        yield run
        return
    with contextlib.ExitStack() as stack:
        if has_launcher := lock.is_held(run):
            remote = stack.enter_context(viewed(run, log, with_all_files=True))
        else:
            stack.enter_context(lock.held(run, log.warn))
            remote = stack.enter_context(contextlib.closing(RemoteRun(run, log)))
        for place in remote.places:
            place.host.gives_real_images = real_images
        remote.poll()
        if has_launcher or (remote.is_training and not remote.has_finished_elsewhere()):
            remote.fetch()
        else:
            remote.stop()
            remote.settle()
        yield remote.run
