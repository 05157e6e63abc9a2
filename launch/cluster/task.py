"""One rank of any launcher: it starts a Redis, finds the other ranks, and runs a worker as its child.

    meet -> share a secret -> prepare each disk's run folder -> exchange addresses -> train -> wait for all -> report

A run folder that holds a run is resumed, so a launcher only has to repeat its command. The exit code is the worker's,
or `EXIT_UNFINISHED` if a signal or a lost rank has interrupted the run.

Invariants: the worker and its Redis do not outlive this process. Any signal asks all workers to save and stop.
"""

import contextlib
import math
import os
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType

from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError, os_errors
from degan.settings import Experiment, code_option, newcomers
from degan.settings.resuming import lacks_leader, with_any_leader
from degan.settings.security import MIN_SECRET_LENGTH, new_secret, read_secret
from degan.storage.runs import events, next_command
from degan.storage.runs.folder import SETTINGS, worker_folders
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.logs import Log
from degan.utils.rank import IN_TASK, Rank
from launch import placement, processes
from launch.cluster import resuming, task_redis
from launch.cluster.rendezvous import SECRET, Rendezvous, Store
from launch.cluster.task_redis import ENDED, FAILED, GONE, INTERRUPTED, RUNNING, STOPPING
from launch.hosts.control import resume_here
from launch.local import pages
from launch.local.plan import check_folder, check_none_running, needs_of
from launch.placement import SavedWorker
from peers.bus.parallel import ask_all
from peers.bus.redis.secret import RunSecret
from peers.bus.redis.url import RedisUrl

ADDRESS = "DEGAN_ADDRESS"
SECRET_FIX = f"set it to the same {MIN_SECRET_LENGTH} or more random characters on all nodes (openssl rand -hex 32)"
EXIT_UNFINISHED = 75
STOP_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
POLL_S, PEER_POLL_S = 0.1, 1.0
# How long the others may still read this task's Redis after its worker has ended.
PEERS_EXIT_TIMEOUT_S = 120.0
# How long a worker may save when all ranks must start again.
RESTART_GRACE_S = 60.0


def _given_secret() -> str | None:
    """Raises UsageError."""
    if SECRET not in os.environ:
        return None
    secret = os.environ[SECRET].strip()
    if len(secret) < MIN_SECRET_LENGTH:
        raise UsageError(f"{SECRET} is empty, or short enough to guess; {SECRET_FIX}")
    return secret


class Task:
    """Call `run` on the main thread.

    Args:
        settings: with the launcher's number of workers.
        code, options: the worker's `--code`, and its further options.

    Attributes:
        environment: that of the worker.
        signals: those that have arrived.
    """

    resume_hint = "to resume, run the same command again"
    # Known once the ranks have met: the secret of this start, and the workers' block `security`.
    _secret: RunSecret
    _security: dict[str, str]

    def __init__(
        self, rank: Rank, settings: Experiment, folder: Path, code: str | None, options: Sequence[str], log: Log
    ):
        self.rank, self.settings, self.folder, self.code, self.log = rank, settings, folder, code, log
        self._options = options
        self.environment = {name: value for name, value in os.environ.items() if name != SECRET} | {IN_TASK: "1"}
        if "SLURM_PROCID" in os.environ:
            self.environment |= {"SLURM_NTASKS": str(rank.size), **needs_of(settings).slurm_environment}
        self.signals: list[int] = []
        self._worker: processes.Child | None = None
        # An agent of torchrun restarts its ranks only when one of them fails, so all must end if one is lost.
        self._agent_pid = os.getppid() if "TORCHELASTIC_RUN_ID" in os.environ else None
        # By rank.
        self._disks: list[int] = []
        self._numbers = list(range(rank.size))
        self._urls: list[str] = []
        self._states = [RUNNING] * rank.size
        self._seen_at_s = self._polled_at_s = 0.0

    def run(self, open_store: Callable[[], Store]) -> int:
        """Returns the exit code. Raises UsageError."""
        with contextlib.ExitStack() as stack:
            # Rank 0 may serve the store, so it stays open.
            store = open_store()
            for number in STOP_SIGNALS:
                if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
                    stack.callback(signal.signal, number, signal.signal(number, self._note_signal))
            local = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="degan-")))
            try:
                self._meet(store, local, stack)
                code = self._work(local)
            except KeyboardInterrupt:
                return self.conclude(EXIT_UNFINISHED)
            return self.conclude(self._end(code))

    def _note_signal(self, number: int, frame: FrameType | None) -> None:
        self.signals.append(number)
        if self._worker is None and len(self.signals) == 1:
            raise KeyboardInterrupt

    # --- what a subclass may extend -----------------------------------------------------------

    def prepare(self) -> None:
        """Called on one rank for each disk, before any worker starts. Raises UsageError."""
        if not (self.folder / SETTINGS).exists():
            check_folder(self.folder, self.settings, resume=False)
            return
        # An earlier start may have set this.
        bus = self.settings.bus
        bus = replace(bus, begin_with=bus.begin_with or degan.settings.load(self.folder / SETTINGS).bus.begin_with)
        try:
            check_folder(self.folder, replace(self.settings, bus=bus), resume=True)
        except UsageError as error:
            raise UsageError(f"{error}; for a new run, choose another --out") from None

    def tick(self) -> None:
        """Called several times a second, from the worker's start until the other workers have ended."""

    def note_exit(self, code: int) -> None:
        """Called when the worker has ended, with the argument of `conclude`."""

    def report(self, is_finished: bool) -> None:
        """Called on one rank for each disk, after the workers have ended."""
        pages.report(self.folder, self.log)
        if len(set(self._disks)) > 1:
            self.log.log("this report has only this node's workers; degan collect merges the nodes' run folders")
        if (
            line := next_command.after_finish(self.folder, self.settings, self.code)
            if is_finished
            else self.resume_hint
        ):
            self.log.log(line)

    def conclude(self, code: int) -> int:
        """Returns the exit code of the process; `code` is negative if a signal has killed the worker."""
        return 128 - code if code < 0 else code

    # --- before the training ------------------------------------------------------------------

    def _meet(self, store: Store, local: Path, stack: contextlib.ExitStack) -> None:
        """The secret's file and the Redis last until the stack closes."""
        given = _given_secret()
        ranks = Rendezvous(store, self.rank, given, self.log.log)
        # A file store is in the run folder, which the nodes therefore share.
        self._disks = self._find_disks(ranks) if store.address else [0] * self.rank.size
        stack.callback(self._remove_secret, ranks)
        self._share_secret(ranks, store, given is not None)
        found = ranks.gather(self._read_disk)
        if any(ranks.gather(lambda: self._arrange(found))):
            self.settings = with_any_leader(self.settings)

        address = os.environ.get(ADDRESS) or store.own_address
        is_one_node = len(set(ranks.gather(lambda: address))) == 1
        serving = task_redis.serving(local, self._secret, is_one_node, STOP_SIGNALS)
        self._urls = task_redis.urls_of(ranks.gather(lambda: (address, store.address, stack.enter_context(serving))))
        if not self.rank.number:
            what = "resuming the run" if any(found) else "beginning a run"
            self.log.log(
                f"{what} in {self.folder}, with one worker for each rank of {self.rank.launcher} ({self.rank.size})"
            )

    def _share_secret(self, ranks: Rendezvous, store: Store, is_encrypted: bool) -> None:
        """Give all ranks a new secret of the first one: through an encrypted store, or else through their one disk."""
        if not is_encrypted and any(self._disks):
            raise UsageError(
                f"{SECRET} is not set, so anyone who reaches {store.name} could read and change the model; {SECRET_FIX}"
            )

        def write(text: str) -> None:
            with os_errors(f"cannot write to {self.folder}", "choose another --out"):
                self.folder.mkdir(parents=True, exist_ok=True)
                write_atomically(self._secret_file(ranks, self.rank.number), text, mode=PRIVATE)

        if is_encrypted:
            text = ranks.gather(new_secret)[0]
        else:
            ranks.gather(lambda: write(new_secret()))
            text = read_secret(str(self._secret_file(ranks, 0)))
        self._secret = RunSecret(text)
        ranks.encrypt(self._secret)
        ranks.gather(lambda: write(text))
        self._security = {"secret": str(self._secret_file(ranks, self.rank.number).absolute())}

    def _secret_file(self, ranks: Rendezvous, rank: int) -> Path:
        """In the run folder, so that `degan stop` with the stored settings works on a login node."""
        return self.folder / f".secret-{ranks.start}-{rank}"

    def _remove_secret(self, ranks: Rendezvous) -> None:
        with contextlib.suppress(OSError):
            self._secret_file(ranks, self.rank.number).unlink()

    def _find_disks(self, ranks: Rendezvous) -> list[int]:
        """For each rank, the first one that has the same run folder."""
        marks = [self.folder / f".start-{ranks.start}-{rank}" for rank in range(self.rank.size)]

        def leave_mark() -> None:
            with os_errors(f"cannot write to {self.folder}", "choose another --out"):
                self.folder.mkdir(parents=True, exist_ok=True)
                marks[self.rank.number].touch()

        try:
            ranks.gather(leave_mark)
            return ranks.gather(lambda: [mark.exists() for mark in marks].index(True))
        finally:
            with contextlib.suppress(OSError):
                marks[self.rank.number].unlink()

    def _read_disk(self) -> list[SavedWorker]:
        if self.rank.number not in self._disks:
            return []
        # The workers of a killed agent may still be saving.
        check_none_running(self.folder, RESTART_GRACE_S if self._agent_pid else 0.0)
        self.prepare()
        return [SavedWorker.read(self.folder, home) for home in worker_folders(self.folder).values()]

    def _arrange(self, found: Sequence[Sequence[SavedWorker]]) -> bool:
        """Give the saved workers their numbers. Returns whether the run needs `bus.begin_with`."""
        settings, rank = self.settings, self.rank.number
        holds_run = rank in self._disks and (self.folder / SETTINGS).exists()
        if len(set(self._disks)) == 1:
            return holds_run and resume_here(self.folder, settings, self.log).bus.begin_with is not None

        saved = {disk: [SavedWorker(*one) for one in found[disk]] for disk in self._disks}
        seats = resuming.assign(
            self._disks, saved, bool(settings.data.site_roots) or isinstance(settings.bus.share, tuple)
        )
        self._numbers = [seat.number for seat in seats]
        numbers = [(seat.saved.number, seat.number) for seat in seats if seat.saved]
        is_renumbered = any(old != new for old, new in numbers)
        if is_renumbered and (why := newcomers.why_fixed(settings)):
            raise UsageError(
                f"the workers of {self.folder} must keep their numbers: {why}; give each node its earlier rank"
            )
        if holds_run:
            before = degan.settings.load(self.folder / SETTINGS).places
            here = {
                one.home: number for (number, one), disk in zip(seats, self._disks, strict=True) if one and disk == rank
            }
            if is_renumbered or before != settings.places or len(here) < len(saved[rank]):
                with os_errors(f"cannot write to {self.folder}"):
                    placement.arrange(self.folder, here, placement.regroups(before, settings.places, numbers))
        newest = {seat.number: seat.saved.steps[-1] for seat in seats if seat.saved}
        return lacks_leader(settings, [newest.get(number, 0) for number in range(settings.workers)])

    # --- the training -------------------------------------------------------------------------

    def _work(self, local: Path) -> int:
        urls = [url for _, url in sorted(zip(self._numbers, self._urls, strict=True))]
        settings = degan.settings.changed(self.settings, peers=urls, security=self._security)
        write_atomically(local / SETTINGS, degan.settings.dump(settings), mode=PRIVATE)
        command = [sys.executable, "-m", "degan.worker", str(self._numbers[self.rank.number])]
        command += [
            "--config",
            str(local / SETTINGS),
            "--out",
            str(self.folder),
            *code_option.to_args(self.code),
            *self._options,
        ]
        command += ["--resume", "latest"] if any(self.folder.glob("w*/checkpoints/[0-9]*")) else []
        # A scheduler may signal the worker too, which would then leave without agreeing on a step.
        command = processes.ignore_signals([signal.SIGUSR1, signal.SIGTERM], command)
        worker = self._worker = processes.start(command, None, None, environment=self.environment)

        self._seen_at_s, ends_at_s = time.monotonic(), math.inf
        while worker.poll() is None:
            if ends_at_s == math.inf and (loss := self._find_loss()):
                self.log.warn(f"{loss}; saving and stopping, so that torchrun can restart all ranks")
                ends_at_s = time.monotonic() + RESTART_GRACE_S
            if (self.signals or ends_at_s < math.inf) and self._states[self.rank.number] == RUNNING:
                self._show(STOPPING)
                worker.send_signal(signal.SIGUSR2)
            if time.monotonic() > ends_at_s:
                processes.kill(worker)
            self.tick()
            time.sleep(POLL_S)
        return worker.returncode

    def _show(self, state: str) -> None:
        self._states[self.rank.number] = state
        task_redis.show(self._urls[self.rank.number], self._secret, state)

    def _poll(self, ranks: Sequence[int]) -> None:
        """Update the states of these ranks. A final state stays, although its Redis ends."""
        ranks = [one for one in ranks if one != self.rank.number and self._states[one] in (RUNNING, STOPPING, GONE)]
        states = ask_all(lambda one: task_redis.state_at(self._urls[one], self._secret), ranks)
        for rank, state in zip(ranks, states, strict=True):
            self._states[rank] = state

    def _find_loss(self) -> str:
        """Under torchrun, why all ranks must end. Each rank watches the next one."""
        if self._agent_pid is None or time.monotonic() < self._polled_at_s + PEER_POLL_S:
            return ""
        if os.getppid() != self._agent_pid:
            return "torchrun has ended"
        peer = (self.rank.number + 1) % self.rank.size
        self._poll([peer])
        self._polled_at_s = time.monotonic()
        if self._states[peer] != GONE:
            self._seen_at_s = self._polled_at_s
        elif self._polled_at_s - self._seen_at_s > self.settings.bus.lease_s:
            address = RedisUrl.of(self._urls[peer])
            return f"rank {peer} does not answer at {address} (if it runs, check its firewall and its {ADDRESS})"
        return "" if self._states[peer] in (RUNNING, ENDED, GONE) or self.signals else f"rank {peer} is ending"

    # --- after the training -------------------------------------------------------------------

    def _end(self, code: int) -> int:
        everyone, rank = range(self.rank.size), self.rank.number
        end = events.worker_end_event(self.folder / f"w{self._numbers[rank]}")
        is_finished = code == 0 and end is not None and end.name == "finished"
        # A peer that sees this task's final state may exit, so read first.
        self._poll(everyone)
        is_interrupted = bool(self.signals) or not {STOPPING, INTERRUPTED}.isdisjoint(self._states)
        # A worker that is still starting has no handler for the signal, and nothing to save.
        if code in (0, -signal.SIGUSR2) and is_interrupted and not is_finished:
            code = EXIT_UNFINISHED
        elif code < 0:
            self.log.warn(f"worker {self._numbers[rank]} was {processes.describe_exit(code)}")
        self._show({0: ENDED, EXIT_UNFINISHED: INTERRUPTED}.get(code, FAILED))
        self.note_exit(code)

        # Whoever has asked a task to stop also sets its deadline.
        is_urgent = self._agent_pid is not None and self._states[rank] == FAILED
        deadline_s = time.monotonic() + (2 * PEER_POLL_S if is_urgent else PEERS_EXIT_TIMEOUT_S)
        while (STOPPING in self._states and not is_urgent) or (
            RUNNING in self._states and time.monotonic() < deadline_s
        ):
            self.tick()
            time.sleep(2 * POLL_S)
            self._poll(everyone)

        sound = [
            one
            for one in everyone
            if self._states[one] in (ENDED, INTERRUPTED) and self._disks[one] == self._disks[rank]
        ]
        if sound[:1] == [rank]:
            self.report(is_finished)
        return code
