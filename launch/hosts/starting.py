"""Starts all workers of a run on hosts.

compare the hosts' versions -> give each its workers' folders, the initial model and its secrets -> start a Redis on
each, and check that all can reach it -> send the settings with all URLs, and start the workers
"""

import importlib.metadata
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError, without_passwords
from degan.outgoing import initial_model
from degan.project import remote_copy
from degan.reports.text import byte_size
from degan.settings import Experiment
from degan.settings.loading import FILE as SETTINGS
from degan.settings.security import NEWCOMER
from degan.storage.runs.initial_weights import copy_in
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log
from launch.hosts import encryption
from launch.hosts.control import RemoteRun
from launch.hosts.copies import upload_initial_model
from launch.hosts.nodes import new_password, secrets_in
from launch.hosts.places import Place
from launch.hosts.plan import HostsPlan
from launch.hosts.reach import find_addresses, on_all
from launch.hosts.ssh import Host
from launch.interrupts import Interrupts
from launch.local.plan import (
    needs_of,
)
from launch.placement import Placement

MIN_FREE_BYTES = 400_000_000


def check_hosts(hosts: Sequence[Host], log: Log, interrupts: Interrupts) -> dict[str, dict[str, Any]]:
    """Return each host's information, by target. Raises LostError, or UsageError for an unsuitable host."""
    host_info = {}
    installed = importlib.metadata.version("degan")
    answers = on_all(hosts, lambda host: host.ask("describe"), lambda: interrupts.count > 0)
    for host, answer in zip(hosts, answers, strict=True):
        if answer["degan"] != installed:
            raise UsageError(
                f"{host.target} has degan {answer['degan']}, but this machine has {installed}; install the same version"
            )
        if host.has_redis and answer["redis"] is None:
            raise UsageError(f"{host.target} has no redis-server; install it there")
        free = answer["free_bytes"]
        if free < MIN_FREE_BYTES:
            raise UsageError(
                f"{host.target} has only {byte_size(free)} of free memory, and needs at least "
                f"{byte_size(MIN_FREE_BYTES)}; free some memory there"
            )
        log.write("stage", f"{host.target}: Python {answer['python']}, {byte_size(free)} free")
        host_info[host.target] = answer
    return host_info


def prepare_folders(plan: HostsPlan, remote: RemoteRun, placement: Placement | None) -> None:
    """Create or find the run's folder on each host, and upload the saved workers that it lacks."""
    known = {place.host.target: place for place in remote.places}
    current = {
        (target, place.folder, f"w{number}")
        for target, place in known.items()
        for number in place.workers
        if remote.copy.is_current(place, plan.out / f"w{number}")
    }
    if placement is not None and (placement.moved or not placement.has_same_workers):
        # Until a host is arranged like this folder, its files must not be fetched.
        remote.disown()
        placement.apply()

    def prepare(host: Host) -> None:
        before = known.get(host.target)
        folder = host.ask("prepare", name=plan.experiment.name, folder=before and before.folder)["folder"]
        place = Place(host, folder, [number for number, one in enumerate(plan.hosts) if one is host])
        if placement is not None:
            saved = {one.home: number for number, one in placement.saved.items() if number in place.workers}
            kept = {home: number for home, number in saved.items() if (host.target, folder, home) in current}
            if kept != saved or not placement.has_same_workers:
                place.ask("arrange", numbers=kept, is_regrouped=placement.is_regrouped)
            for home in saved.keys() - kept.keys():
                remote.copy.upload(place, saved[home])
        known[host.target] = place

    try:
        on_all(plan.unique_hosts, prepare)
    finally:
        remote.places = sorted(known.values(), key=lambda place: place.workers)
    remote.save()


def _start_redis(
    plan: HostsPlan, settings: Experiment, host_info: Mapping[str, Any], folders: Mapping[str, str], has_tls: bool
) -> list[str]:
    """Start the servers, and return each worker's URL. Raises UsageError if a host cannot reach one."""
    servers = [host for host in plan.unique_hosts if host.has_redis]
    # Each server has its own certificate or password, so that another Redis at its address is not mistaken for it.
    # But a newcomer has one password for all.
    shared = new_password() if settings.bus.max_workers else None
    nodes: dict[str, dict[str, Any]] = {
        host.target: {"worker": plan.hosts.index(host)} if has_tls else {"password": shared or new_password()}
        for host in servers
    }

    def start(host: Host) -> None:
        node = nodes[host.target]
        program = host_info[host.target]["redis_with_tls" if has_tls else "redis"]
        node |= host.ask("start_redis", folder=folders[host.target], program=program, port=host.port, **node)

    on_all(servers, start)
    secrets = {target: secrets_in(folder) for target, folder in folders.items() if has_tls}
    urls = {}
    for target, address in find_addresses(plan.hosts, host_info, nodes, secrets).items():
        node = nodes[target]
        urls[target] = url_of(address, node["port"], has_tls, node.get("password", ""))
    return [urls[host.redis_host] for host in plan.hosts]


def url_of(address: str, port: int, has_tls: bool, password: str = "") -> str:
    place = f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
    return f"rediss://{place}" if has_tls else f"redis://{f':{password}@' if password else ''}{place}"


def start(
    plan: HostsPlan,
    settings: Experiment,
    remote: RemoteRun,
    host_info: Mapping[str, Any],
    layers: encryption.Encryption,
) -> list[str]:
    """Start the servers, and the workers with `settings`. Returns the lines on adding a machine by hand."""
    by_target = {place.host.target: place for place in remote.active}
    folders = {target: place.folder for target, place in by_target.items()}
    paths = on_all(plan.unique_hosts, lambda host: _send_initial_model(plan, by_target[host.target]))
    initial = {host.target: path for host, path in zip(plan.unique_hosts, paths, strict=True)}
    newcomer = {}
    if layers.has_key:
        newcomer = encryption.send_secrets(settings, plan.hosts, host_info, folders, layers.has_tls)
    urls = _start_redis(plan, settings, host_info, folders, layers.has_tls)
    stored = degan.settings.changed(plan.experiment, peers=urls)
    write_atomically(plan.out / SETTINGS, without_passwords(degan.settings.dump(stored)))
    instructions = []
    if settings.bus.max_workers:
        first = plan.hosts[0]
        folder, words = folders[first.target], plan.packed.words(f"{NEWCOMER}/{remote_copy.FOLDER}")
        instructions = encryption.invite(settings, first, folder, urls, newcomer, plan.code_files, words)
    for place in remote.active:
        place.url = encryption.without_login(urls[place.workers[0]])
        record(plan, remote, place)
    remote.save()

    def start_host(host: Host) -> None:
        place = by_target[host.target]
        # The launcher has its own secrets, and does not copy the file of a run by hand.
        secrets = secrets_in(place.folder) if layers.has_key else None
        security = replace(settings.security, folder=secrets, secret=None)
        text = degan.settings.dump(replace(stored, bus=settings.bus, security=security, init_from=initial[host.target]))
        place.ask("write_run", settings=text, code=plan.code_files)
        start_workers(plan, place)

    on_all(plan.unique_hosts, start_host)
    return instructions


def _send_initial_model(plan: HostsPlan, place: Place) -> str | None:
    """Returns the host's `init_from`. A path that this machine lacks stays, because a host may have it."""
    has_copies = all(copy_in(plan.out / f"w{number}") for number in place.workers)
    model = None if has_copies else initial_model.pack(plan.experiment, plan.out, place.workers)
    return plan.experiment.init_from if model is None else upload_initial_model(place, model)


def record(plan: HostsPlan, remote: RemoteRun, place: Place, words: Sequence[str] = ()) -> None:
    """Note how the workers of a place are started; `words` are further arguments."""
    place.words = ["--out", f"{place.folder}/run", *words, *plan.packed.words(f"{place.folder}/{remote_copy.FOLDER}")]
    place.code = plan.code_digest
    for number in place.workers:
        remote.copy.note_machine(f"w{number}", place)


def start_workers(plan: HostsPlan, place: Place) -> None:
    words = [*place.words, *(["--resume", "latest"] if plan.resume else [])]
    for number in place.workers:
        place.ask("start_worker", number=number, words=words, is_script=needs_of(plan.experiment).runs_alone)
