"""`degan hosts`: start a run, or attach to it; watch it and back it up; fetch it and clean up.

The user's run folder is the run. A resume first brings it up to date from the old hosts, and then gives the new ones
what they lack (`launch.placement`).

Invariants: the workers do not depend on the launcher, and it saves healthy workers before it replaces them. When the
run ends, none of its servers or workers is left on a reachable host. A host's folder is removed once the run has
finished or left it, except for what is not copied: real images, personal models and a script's own files.
"""

import contextlib
import os
import shutil
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError
from degan.settings import newcomers, script
from degan.settings.loading import FILE as SETTINGS
from degan.storage.runs import lock, run_id
from degan.utils.console import ISOLATED
from degan.utils.logs import LOG, Log
from degan.utils.paths import run_folder
from launch import processes
from launch.hosts import adding, encryption, places, starting
from launch.hosts.control import RemoteRun
from launch.hosts.copies import RunCopy
from launch.hosts.fleet import HostFleet
from launch.hosts.listing import check_options, parse_hosts
from launch.hosts.plan import HostsPlan, make
from launch.hosts.reach import on_all
from launch.hosts.ssh import ConnectionLostError, Host
from launch.interrupts import Interrupted, Interrupts
from launch.local import pages
from launch.local import run as local
from launch.local.folder import RunFolder
from launch.local.plan import (
    format_plan,
    load_experiment,
    needs_of,
)
from launch.local.supervise import RunOutcome, Supervisor
from launch.output import Output
from launch.status.display import open_display
from launch.status.progress import ProgressBoard

# In the run folder, while another launcher asks for it.
TAKEOVER = ".takeover"
TAKEOVER_TIMEOUT_S = 45.0


class TakenOverError(Exception):
    """Another launcher will watch the run."""


def command(
    file: str | None,
    hosts: str,
    out: str | None,
    python: str,
    ssh: str,
    sync: bool,
    overrides: Sequence[str],
    code: str | None,
    resume: bool,
    is_dry: bool,
    log: Output,
    real_images: bool = False,
    encryption: str = "auto",
    minutes: float | None = None,
) -> int:
    """The `hosts` command. See `parse_hosts`, `make` and `Host.gives_real_images` for the options."""
    parsed_hosts = parse_hosts(hosts, python, ssh, sync)
    for host in parsed_hosts:
        host.gives_real_images = real_images
    out = out or (file if resume and file and os.path.isdir(file) else None)
    options = ["--hosts", hosts, "--python", python, "--ssh", ssh, *(["--sync"] if sync else [])]
    options += ["--real-images"] if real_images else []
    options += ["--encryption", encryption] if encryption != "auto" else []
    planned = partial(make, file, parsed_hosts, out, overrides, resume, code, options, encryption, minutes)
    folder = run_folder(out, load_experiment(file, len(parsed_hosts), overrides, code, resume, out).name)
    run_id.check(folder)
    check_options(parsed_hosts, python, overrides)
    if is_dry:
        if not resume:
            lock.check_free(folder)
        log.show("\n".join(_dry_lines(planned())))
        return 0
    if resume and lock.is_held(folder) and places.read(folder):
        _take_over(planned())
    with lock.held(folder, log.warn):
        return run(planned(), log)


def _dry_lines(plan: HostsPlan) -> list[str]:
    lines = [*plan.packed.plan, *plan.notes]
    if plan.resume:
        plan, placement = plan.extended(lines.append).placed()
        lines += placement.lines()
        if any(place.is_active for place in places.read(plan.out)):
            lines.append("no host was asked: they may have newer checkpoints, and workers that still train are kept")
    return [format_plan(plan.tasks), *lines]


def _take_over(plan: HostsPlan) -> None:
    """Ask the launcher that watches the run to leave it to this one."""
    if any(place.is_active for place in places.read(plan.out)):
        deadline = time.monotonic() + TAKEOVER_TIMEOUT_S
        (plan.out / TAKEOVER).touch()
        try:
            while lock.is_held(plan.out) and time.monotonic() < deadline:
                time.sleep(processes.POLL_S)
        finally:
            (plan.out / TAKEOVER).unlink(missing_ok=True)


def run(plan: HostsPlan, log: Output) -> int:
    """Run to the end, and return the same exit code as `degan local`.

    Raises:
        UsageError: a host cannot take part. Nothing new is left running.
    """
    with Interrupts() as interrupts, contextlib.closing(RemoteRun(plan.out, log)) as remote:
        try:
            (plan.out / TAKEOVER).unlink(missing_ok=True)
            plan = _begin(plan, remote, interrupts, log)
            for place in remote.places:
                place.resume = os.getcwd(), *plan.resume_words
            remote.save()
            log.record_resume(remote.resume_command, plan.out)
            return _conclude(plan, remote, *_watch(plan, remote, interrupts, log), log)
        except TakenOverError:
            log.log("another launcher watches the run from now on; the workers train on")
            return 0
        except (Interrupted, ConnectionLostError, UsageError) as error:
            others = "; the run's workers train on" if remote.is_training else ""
            if not interrupts.count or isinstance(error, UsageError):
                raise UsageError(f"{error}{others}") from None
            log.error(f"{interrupts.name}; no worker was started{others}")
            return interrupts.exit_code
        finally:
            on_all(plan.unique_hosts, Host.close)


def _begin(plan: HostsPlan, remote: RemoteRun, interrupts: Interrupts, log: Output) -> HostsPlan:
    """Attach to the workers, or start them; returns the plan that they follow."""
    listed = {host.target: host for host in plan.hosts}
    for place in remote.places:
        place.host = listed.get(place.host.target, place.host)
        place.host.gives_real_images = plan.hosts[0].gives_real_images
    for line in plan.packed.plan:
        log.log(line)
    remote.poll()
    silent = {place.host.target: place.problem for place in remote.places if place.problem}
    host_info = starting.check_hosts([listed[one] for one in listed if one not in silent], log, interrupts)
    if plan.resume:
        log.log_to(plan.out / LOG)
    why = _why_restart(plan, remote) or _add_hosts(plan, remote, host_info, log)
    if not why:
        log.log(f"watching the workers of {plan.out}")
        return plan

    for target in silent.keys() & listed.keys():
        raise UsageError(f"{silent[target]}; to resume without {target}, remove it from --hosts or replace it")
    layers = encryption.choose(plan.encryption, plan.experiment, plan.unique_hosts, host_info)
    if plan.resume:
        # A run that may not move is refused before it is stopped.
        if all(place.code for place in remote.places):
            plan.placed()
        if remote.is_training:
            log.log(f"{why}, so the workers save, and start again")
        remote.stop(interrupts.check)
        remote.fetch_to_resume()
        for place in remote.places:
            if place.problem and place.host.target in listed:
                raise UsageError(place.problem)
        remote.end(lambda place: place.host.target not in listed)
        plan = plan.extended(log.log)
        log.record("starting")
    _start(plan, remote, host_info, layers, interrupts, log)
    return plan


def _why_restart(plan: HostsPlan, remote: RemoteRun) -> str:
    """Why the workers on the hosts cannot simply be watched; empty if they can."""
    counts = Counter(host.target for host in plan.hosts)
    reached = [place for place in remote.active if not place.problem and (place.live or place.host.target in counts)]
    if not plan.resume or not reached:
        return "no worker runs"
    if remote.has_finished_elsewhere():
        return "the others have finished the run"
    if plan.minutes is not None:
        return "the length changes"
    finished = remote.finished_workers()
    for place in reached:
        if place.code != plan.code_digest:
            return "the code or the encryption has changed"
        if counts[place.host.target] != len(place.workers):
            return f"the workers of {place.host.target} have changed"
        for number in set(place.workers) - set(place.live):
            if number not in finished or place.states[number]["code"] not in (0, ISOLATED):
                return f"worker {number} has ended"

    before = degan.settings.load(plan.out / SETTINGS)
    now = script.with_clock_of(plan.experiment, before)
    most = max(now.bus.max_workers or 0, before.bus.max_workers or 0) or None
    bus = replace(now.bus, max_workers=most, begin_with=before.bus.begin_with)
    own_script = replace(now.script, sets_steps=before.script.sets_steps, defaulted=before.script.defaulted)
    now = replace(now, peers=before.peers, bus=bus, script=own_script)
    return "" if degan.settings.dump(now) == degan.settings.dump(before) else "the settings have changed"


def _add_hosts(plan: HostsPlan, remote: RemoteRun, host_info: Mapping[str, Any], log: Log) -> str:
    """Let the new hosts join; returns why they cannot."""
    new = [host for host in plan.unique_hosts if all(place.host is not host for place in remote.active)]
    files = adding.invitation(plan, remote, new, host_info) if new else {}
    if new and not files:
        return f"{new[0].target} cannot join this run while it trains"
    for host in sorted(new, key=lambda host: not host.has_redis):
        adding.add(plan, remote, host, host_info, files, log)
    return ""


def _start(
    plan: HostsPlan,
    remote: RemoteRun,
    host_info: Mapping[str, Any],
    layers: encryption.Encryption,
    interrupts: Interrupts,
    log: Output,
) -> None:
    """A new run that fails to start leaves no folder, either here or on the hosts."""
    is_new = not plan.out.exists()
    settings, placement = newcomers.with_room(plan.experiment), None
    if plan.resume:
        plan, placement = plan.placed()
        for line in placement.lines():
            log.log(line)
        if settings.bus.max_workers is None:
            settings = placement.settings
    try:
        starting.prepare_folders(plan, remote, placement)
        interrupts.check()
        instructions = starting.start(plan, settings, remote, host_info, layers)
    except BaseException:
        remote.end(lambda place: not plan.resume)
        if is_new:
            shutil.rmtree(plan.out, ignore_errors=True)
        raise
    if not plan.resume:
        log.log_to(plan.out / LOG)
    for line in (layers.line, *instructions, *plan.notes):
        log.log(line)
    local.log_start(log, plan.experiment, plan.resume, plan.out)


def _watch(plan: HostsPlan, remote: RemoteRun, interrupts: Interrupts, log: Output) -> tuple[RunOutcome, ProgressBoard]:
    """Follow the workers until none is left. Raises TakenOverError."""
    settings = plan.experiment
    fleet = HostFleet([place for place in remote.active if place.host in plan.hosts], RunCopy(plan.out, log), log)
    remote.copy = fleet.copy
    board = ProgressBoard(RunFolder(plan.out), fleet.workers, settings.run.steps, settings)
    fleet.start()
    with contextlib.closing(fleet), open_display(board, log, plan.limits.plain_every_s) as display:

        def update() -> None:
            if (plan.out / TAKEOVER).exists() and not interrupts.count:
                raise TakenOverError
            display.update()

        rules = needs_of(settings).survives_errors, settings
        return Supervisor(fleet, None, interrupts, log, plan.limits, update, *rules).run(), board


def _conclude(plan: HostsPlan, remote: RemoteRun, outcome: RunOutcome, board: ProgressBoard, log: Log) -> int:
    """Fetch the run, clean up the hosts, and log its end. Returns the exit code."""

    def gather() -> None:
        remote.settle()
        if any(row.record.lines for row in board.rows):
            pages.report(plan.out, log)
        elif not plan.resume:
            remote.end(lambda place: True)

    # The command now leaves out the hosts that were lost.
    log.record_resume(remote.resume_command, plan.out)
    return local.conclude(remote.resume_command, plan.out, board, log, outcome, gather, plan.code)
